//! The errors of an HTTP exchange. Each variant tells the caller whether a retry is safe.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use crate::api::Problem;

/// A failed HTTP exchange.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HttpError {
    /// The address is not `host:port` or a header cannot be sent. Nothing was sent; a retry
    /// cannot help.
    #[error("{field} is `{value}`, must be {limit}")]
    Invalid {
        /// The refused field.
        field: &'static str,
        /// The value of the field.
        value: String,
        /// The allowed values.
        limit: &'static str,
    },
    /// No connection was possible. Nothing was sent; a retry to any address is safe.
    #[error("{address} cannot be reached")]
    Unreachable {
        /// The address of the server.
        address: String,
        /// The reason.
        source: Box<dyn Error + Send + Sync>,
    },
    /// No response arrived before the deadline. Unknown outcome: the server may have acted.
    #[error("{address} did not respond within {after:?}, the outcome is unknown")]
    Timeout {
        /// The address of the server.
        address: String,
        /// The timeout.
        after: Duration,
    },
    /// The connection broke after the request was sent. Unknown outcome: the server may have acted.
    #[error("the connection to {address} broke before its response, the outcome is unknown")]
    Interrupted {
        /// The address of the server.
        address: String,
        /// The reason.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The response is larger than the limit. The server has acted; a retry cannot help.
    #[error("the response from {address} is larger than {limit_bytes} bytes")]
    BodyTooLarge {
        /// The address of the server.
        address: String,
        /// The limit.
        limit_bytes: usize,
    },
    /// The client cannot read the response. The server has acted; a retry rarely helps.
    #[error("cannot read the response from {address}: {message}")]
    Protocol {
        /// The address of the server.
        address: String,
        /// The error of the decoder.
        message: String,
    },
    /// The server responded with an error status.
    #[error("{address} responded with {status}{}", Explained(.problem.as_deref()))]
    Status {
        /// The address of the server.
        address: String,
        /// The HTTP status.
        status: u16,
        /// The error document in the response. If the response has none but is marked with
        /// [`NO_EFFECT`](crate::headers::NO_EFFECT), the client builds a document from the body.
        problem: Option<Box<Problem>>,
    },
}

impl HttpError {
    pub(crate) fn unreachable(
        address: &str,
        source: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self::Unreachable {
            address: address.to_owned(),
            source: source.into(),
        }
    }

    pub(crate) fn interrupted(
        address: &str,
        source: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self::Interrupted {
            address: address.to_owned(),
            source: source.into(),
        }
    }

    pub(crate) fn protocol(address: &str, message: impl fmt::Display) -> Self {
        Self::Protocol {
            address: address.to_owned(),
            message: message.to_string(),
        }
    }

    /// Returns whether the server may have acted on the request, although no response arrived or
    /// the response may have come from a proxy.
    #[must_use]
    pub const fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Timeout { .. }
            | Self::Interrupted { .. }
            | Self::Status {
                status: 502 | 504,
                problem: None,
                ..
            } => true,
            Self::Status {
                status: 429 | 503, ..
            } => !self.is_retryable(),
            _ => false,
        }
    }

    /// Returns whether it is safe to send the same request again, later or to another address. This
    /// is so if the request never reached the server, or if the server rejected it only
    /// temporarily. A proxy can respond with 429 or 503 after it has delivered the request, so
    /// these statuses are retryable only with an error document whose code also maps to 429 or 503.
    #[must_use]
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Status { status: 421, .. } => true,
            Self::Status {
                status: 429 | 503,
                problem: Some(problem),
                ..
            } => matches!(problem.code.status(), 429 | 503),
            _ => false,
        }
    }

    /// Returns the error document of the server, if there is one.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Status { problem, .. } => problem.as_deref(),
            _ => None,
        }
    }
}

struct Explained<'a>(Option<&'a Problem>);

impl fmt::Display for Explained<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(problem) => write!(f, " {}: {}", problem.code, problem.message),
            None => Ok(()),
        }
    }
}
