//! [`EtcdError`]: a failed request, classified by what the caller can do about it.

use clusterkit_core::text::{describe, escaped};
use clusterkit_http::http2::Http2Error;
use tonic::{Code, Status};

use super::messages::EtcdId;

/// A failed request to one endpoint. Unless the kind says that nothing was sent, a write has an
/// unknown outcome: a full etcd even applies some writes that it refuses.
#[derive(Clone, Debug, thiserror::Error)]
#[error("etcd at {endpoint} {}: {cause}", .kind.phrase())]
pub(crate) struct EtcdError {
    pub(crate) kind: ErrorKind,
    endpoint: String,
    cause: String,
}

/// The class of an [`EtcdError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    /// No connection was possible, and nothing was sent. Another endpoint may work.
    Unreachable,
    /// A timeout, a broken connection, or a member without a leader. Another endpoint may work.
    Unavailable,
    /// The login is still in progress. Nothing was sent.
    LoggingIn,
    /// The endpoint belongs to this other etcd cluster. Nothing was sent to the expected one.
    OtherCluster(EtcdId),
    /// The user or the password is wrong or missing.
    Authentication,
    /// No role of the user allows the request.
    Permission,
    /// etcd has raised the alarm `NOSPACE`.
    NoSpace,
    /// The revision has been compacted.
    Compacted,
    /// The request exceeds a limit of etcd.
    TooLarge,
    Other,
}

impl ErrorKind {
    /// Returns whether the request may succeed on another member of etcd.
    pub(crate) const fn is_of_member(self) -> bool {
        matches!(
            self,
            Self::Unreachable | Self::Unavailable | Self::OtherCluster(_) | Self::Other
        )
    }

    const fn phrase(self) -> &'static str {
        match self {
            Self::Unreachable => "is unreachable",
            Self::Unavailable => "is unavailable",
            Self::LoggingIn => "is still checking the password",
            Self::OtherCluster(_) => "belongs to another etcd cluster",
            Self::Authentication => "rejected the credentials",
            Self::Permission => "denied access",
            Self::NoSpace => "is full (NOSPACE)",
            Self::Compacted => "has compacted the revision",
            Self::TooLarge => "rejected a request as too large",
            Self::Other => "returned an error",
        }
    }

    /// Classifies by the message, as etcd's own client does: many errors share a status code, and a
    /// cancelled watch has none.
    fn of_message(message: &str) -> Option<Self> {
        const MESSAGES: &[(&str, ErrorKind)] = &[
            ("authentication failed", ErrorKind::Authentication),
            ("invalid auth token", ErrorKind::Authentication),
            ("user name is empty", ErrorKind::Authentication),
            // The token contains an outdated revision of etcd's users and roles. The wording
            // depends on etcd's version.
            (" is old", ErrorKind::Authentication),
            ("permission denied", ErrorKind::Permission),
            ("database space exceeded", ErrorKind::NoSpace),
            ("has been compacted", ErrorKind::Compacted),
            ("request is too large", ErrorKind::TooLarge),
            ("larger than max", ErrorKind::TooLarge),
            ("too many operations", ErrorKind::TooLarge),
            ("too many requests", ErrorKind::Unavailable),
        ];
        let found = MESSAGES.iter().find(|(part, _)| message.contains(part));
        found.map(|&(_, kind)| kind)
    }
}

impl EtcdError {
    pub(super) fn new(kind: ErrorKind, endpoint: &str, cause: &str) -> Self {
        Self {
            kind,
            endpoint: endpoint.to_owned(),
            cause: escaped(cause),
        }
    }

    pub(super) fn of_connection(endpoint: &str, error: &Http2Error) -> Self {
        let (kind, cause) = match error {
            Http2Error::Unreachable(cause) => (ErrorKind::Unreachable, describe(&**cause)),
            Http2Error::Unsupported(_) => {
                let hint = "check the port, the scheme and the client certificate";
                let cause = format!("{}; {hint}", describe(error));
                (ErrorKind::Unreachable, cause)
            }
            _ => (ErrorKind::Unavailable, describe(error)),
        };
        Self::new(kind, endpoint, &cause)
    }

    pub(super) fn of_status(endpoint: &str, status: &Status) -> Self {
        if let Some(error) = Http2Error::find(status) {
            return Self::of_connection(endpoint, error);
        }
        let by_code = match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => ErrorKind::Unavailable,
            Code::Unauthenticated => ErrorKind::Authentication,
            Code::PermissionDenied => ErrorKind::Permission,
            _ => ErrorKind::Other,
        };
        let kind = ErrorKind::of_message(status.message()).unwrap_or(by_code);
        match status.message() {
            "" => Self::new(kind, endpoint, status.code().description()),
            message => Self::new(kind, endpoint, message),
        }
    }

    /// Returns the error for a watch that etcd has cancelled with `reason`.
    pub(super) fn of_cancelled_watch(endpoint: &str, reason: &str) -> Self {
        let kind = ErrorKind::of_message(reason).unwrap_or(ErrorKind::Other);
        Self::new(kind, endpoint, &format!("it cancelled a watch: {reason}"))
    }
}
