//! [`Problem`]: an error response of the agent, in the same format as a node's error responses (see
//! the manual's page "HTTP API").

use std::fmt::Display;
use std::future::ready;

use axum::http::header::RETRY_AFTER;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use clusterkit::error::{NodeError, ProposeError};
use clusterkit::internal::is_grpc;
use clusterkit::internal::rules::FromNode;
use futures_util::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// Tells a forwarding node, and the clients of ClusterKit, that the request can be sent again.
const UNSEEN: (&str, &str) = ("x-clusterkit-unseen", "1");

#[derive(Debug, serde::Serialize)]
pub(crate) struct Problem {
    #[serde(skip)]
    status: StatusCode,
    code: &'static str,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, code: &'static str, message: impl Display) -> Self {
        Self {
            status,
            code,
            message: message.to_string(),
        }
    }

    pub(crate) fn invalid(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_argument", message)
    }

    pub(crate) fn forbidden(message: impl Display) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    /// The request had no effect, and a retry can help.
    pub(crate) fn unavailable(message: impl Display) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "not_ready", message)
    }

    /// The request may have had an effect.
    pub(crate) fn unknown(message: impl Display) -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", message)
    }

    pub(crate) fn is_unknown(&self) -> bool {
        self.status == StatusCode::GATEWAY_TIMEOUT
    }

    /// Returns this error as the future of a service, in the protocol of a request with `headers`.
    pub(crate) fn refuse(self, headers: &HeaderMap) -> BoxFuture<'static, Result<Response, !>> {
        Box::pin(ready(Ok(self.respond(is_grpc(headers)))))
    }

    /// Returns the response in the protocol of the request.
    pub(crate) fn respond(self, is_grpc: bool) -> Response {
        if !is_grpc {
            return self.into_response();
        }
        let status = match self.status {
            StatusCode::BAD_REQUEST => "3",
            StatusCode::FORBIDDEN => "7",
            StatusCode::NOT_FOUND => "12",
            StatusCode::SERVICE_UNAVAILABLE => "14",
            _ => "2",
        };
        let message = utf8_percent_encode(&self.message, NON_ALPHANUMERIC).to_string();
        let headers = [
            ("content-type", "application/grpc"),
            ("grpc-status", status),
            ("grpc-message", &message),
        ];
        (
            (status == "14").then_some([UNSEEN]),
            Extension(FromNode),
            headers,
            (),
        )
            .into_response()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let is_retryable = self.status == StatusCode::SERVICE_UNAVAILABLE;
        let retry = is_retryable.then_some(([UNSEEN], [(RETRY_AFTER, "1")]));
        (self.status, retry, Extension(FromNode), Json(self)).into_response()
    }
}

impl From<NodeError> for Problem {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Propose(ProposeError::NoLeader { .. }) => Self::unavailable(error),
            NodeError::Propose(ProposeError::Unknown { .. } | ProposeError::Stopped { .. }) => {
                Self::unknown(error)
            }
            _ => Self::invalid(error),
        }
    }
}
