//! [`TypedCallError`], and the [`Failure`] of one attempt.

use std::fmt;

use clusterkit_core::id::Epoch;
use clusterkit_core::text::describe;
use clusterkit_http::api::ProblemCode;
use clusterkit_http::calls::CallRefusal;
use clusterkit_http::client::HttpError;

use crate::{CallFailure, CallOutcome};

/// Why a typed call has no answer. Only after [`Self::Unknown`] may a command have been applied.
///
/// Its `Debug` text is the message, because a `main` that returns the error prints the `Debug`
/// text.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TypedCallError {
    /// The call had no effect, and a retry does not help until its cause has ended.
    #[error("`{call}` was refused: {reason}")]
    #[non_exhaustive]
    Refused {
        /// The name of the call.
        call: &'static str,
        /// The cause as an HTTP status: 400 for an invalid input, 401 and 403 for the token, 404
        /// for an unknown call, 409 for a rejection by the application, 413 for an input that is
        /// too large, 422 for a reused request id, 500 for a query that has failed, and 507 for a
        /// full disk.
        status: u16,
        /// A human-readable explanation.
        reason: String,
    },
    /// The call had no effect, and could not be served before its deadline. A later one may
    /// succeed.
    #[error("`{call}` was not served, and had no effect: {reason}")]
    #[non_exhaustive]
    Unavailable {
        /// The name of the call.
        call: &'static str,
        /// A human-readable explanation.
        reason: String,
    },
    /// The command may have been applied, or may still be. Only a retry with the same
    /// [request id](super::TypedCall::request_id) is safe.
    #[error("it is not known whether `{call}` was applied: {reason}")]
    #[non_exhaustive]
    Unknown {
        /// The name of the call.
        call: &'static str,
        /// A human-readable explanation.
        reason: String,
    },
}

impl fmt::Debug for TypedCallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl TypedCallError {
    /// Returns whether the call certainly had no effect.
    #[must_use]
    pub const fn is_without_effect(&self) -> bool {
        !matches!(self, Self::Unknown { .. })
    }

    pub(super) fn new(call: &'static str, refusal: CallRefusal, may_be_applied: bool) -> Self {
        let CallRefusal { status, reason } = refusal;
        match status {
            _ if may_be_applied => Self::Unknown { call, reason },
            421 | 429 | 503 | 504 => Self::Unavailable { call, reason },
            _ => Self::Refused {
                call,
                status,
                reason,
            },
        }
    }
}

/// Why one attempt of a request has no reply.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{}", .refusal.reason)]
pub(super) struct Failure {
    pub(super) refusal: CallRefusal,
    /// The epoch that the node knows, or 0.
    pub(super) epoch: Epoch,
    /// Whether the node has not responded at all.
    pub(super) is_unreachable: bool,
}

impl Failure {
    /// Returns the failure of a request that the node has not received.
    pub(super) fn unsent(reason: impl fmt::Display) -> Self {
        Self::of(CallRefusal::new(503, reason), Epoch::default())
    }

    /// Returns the failure of a request that the node may have received.
    pub(super) fn unknown(reason: impl fmt::Display) -> Self {
        Self::of(CallRefusal::new(504, reason), Epoch::default())
    }

    pub(super) const fn of(refusal: CallRefusal, epoch: Epoch) -> Self {
        Self {
            refusal,
            epoch,
            is_unreachable: false,
        }
    }

    /// Returns the failure of a request for which no connection could be opened.
    pub(super) fn unopened(error: &HttpError) -> Self {
        let mut failure = Self::unsent(describe(error));
        failure.is_unreachable = error.is_unreachable();
        // Another cluster may have reused the address of a node. That is not fatal, because the
        // next topology no longer has the address.
        let is_foreign = error
            .problem()
            .is_some_and(|problem| problem.code == ProblemCode::WrongCluster);
        if let HttpError::Status {
            status, address, ..
        } = error
            && error.outcome() == CallOutcome::Fatal
            && !is_foreign
        {
            failure.refusal.status = *status;
            if *status == 404 {
                failure.refusal.reason = format!(
                    "the node at {address} has no typed calls: its application may have another \
                     build"
                );
            }
        }
        failure
    }

    pub(super) const fn may_be_applied(&self) -> bool {
        matches!(self.refusal.status, 500 | 504)
    }
}

impl CallFailure for Failure {
    fn outcome(&self) -> CallOutcome {
        match self.refusal.status {
            421 => CallOutcome::Moved {
                epoch: Some(self.epoch).filter(|epoch| *epoch != Epoch::default()),
            },
            429 | 503 => CallOutcome::Unavailable,
            504 => CallOutcome::Unknown,
            _ => CallOutcome::Fatal,
        }
    }

    fn is_unreachable(&self) -> bool {
        self.is_unreachable
    }
}
