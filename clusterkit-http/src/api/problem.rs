//! The error document of all endpoints.

use std::fmt;

use clusterkit_core::command::Rejected;
use clusterkit_core::config::ConfigError;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{Epoch, NodeId};
use clusterkit_core::member::message::Refusal;
use serde::{Deserialize, Serialize};

/// The kind of an error. On the wire it is a stable string.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemCode {
    /// 400: the request is not valid HTTP.
    BadRequest,
    /// 400: the body is not the expected JSON document; the message names the position.
    BadJson,
    /// 400: a parameter or field is out of bounds; the message names field, value and limit.
    InvalidArgument,
    /// 401: the caller is not authenticated.
    Unauthorized,
    /// 403: the caller has no permission.
    Forbidden,
    /// 404: the path does not exist.
    NotFound,
    /// 404: the node does not exist.
    UnknownNode,
    /// 404: the key of custom data does not exist.
    UnknownKey,
    /// 404: no operation with this id is running.
    UnknownOperation,
    /// 405: the path does not support the method; see the `Allow` header.
    MethodNotAllowed,
    /// 408: the request took too long to arrive.
    RequestTimeout,
    /// 409: the cluster refuses the command in its current state; the message gives the reason.
    Rejected,
    /// 409: a live node has this id already.
    NodeIdTaken,
    /// 409: the joining node is configured differently; the message names the field.
    ConfigMismatch,
    /// 409: the sender belongs to another cluster.
    WrongCluster,
    /// 409: the sender uses another version of the peer wire format.
    WireMismatch,
    /// 409: the change would break the replication factor; it can be forced.
    Unsafe,
    /// 409: the topology has changed since the epoch on which the request is based.
    StaleEpoch,
    /// 410: the requested events were deleted; start again from the topology.
    CursorExpired,
    /// 412: the value does not have the revision in `If-Match`.
    PreconditionFailed,
    /// 413: the body is larger than the limit.
    BodyTooLarge,
    /// 421: another node owns the partition; the response has the route.
    StaleRoute,
    /// 422: the joining node could not be verified at the address it announced.
    AddressUnverified,
    /// 429: a limit is reached; try later.
    TooMany,
    /// 500: a bug in ClusterKit.
    Internal,
    /// 503: no leader is known.
    NoLeader,
    /// 503: this node is not the leader; the response names the leader.
    NotLeader,
    /// 503: this node has not joined or has not caught up yet.
    NotReady,
    /// 503: this node is shutting down.
    ShuttingDown,
    /// 504: timed out; the change may or may not have been applied.
    OutcomeUnknown,
    /// 409: a peer refused the sender and did nothing.
    PeerRefused,
    /// 400: a peer could not read the request.
    PeerMalformed,
    /// 503: a peer is starting or stopping.
    PeerUnavailable,
    /// 415: a gRPC method does not support the content type or the compression.
    UnsupportedMediaType,
    /// 422: an earlier command has the same request id, but a different input.
    RequestIdReused,
    /// 507: a disk is full, so only deletes are written.
    DiskFull,
    /// A code that this build does not know.
    #[serde(other)]
    Unrecognized,
}

impl ProblemCode {
    /// Returns the HTTP status of responses with this code.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::BadRequest | Self::BadJson | Self::InvalidArgument | Self::PeerMalformed => 400,
            Self::Unauthorized => 401,
            Self::Forbidden => 403,
            Self::NotFound | Self::UnknownNode | Self::UnknownKey | Self::UnknownOperation => 404,
            Self::MethodNotAllowed => 405,
            Self::RequestTimeout => 408,
            Self::Rejected
            | Self::NodeIdTaken
            | Self::ConfigMismatch
            | Self::WrongCluster
            | Self::WireMismatch
            | Self::Unsafe
            | Self::StaleEpoch
            | Self::PeerRefused => 409,
            Self::CursorExpired => 410,
            Self::PreconditionFailed => 412,
            Self::BodyTooLarge => 413,
            Self::UnsupportedMediaType => 415,
            Self::StaleRoute => 421,
            Self::AddressUnverified | Self::RequestIdReused => 422,
            Self::TooMany => 429,
            Self::Internal | Self::Unrecognized => 500,
            Self::NoLeader
            | Self::NotLeader
            | Self::NotReady
            | Self::ShuttingDown
            | Self::PeerUnavailable => 503,
            Self::OutcomeUnknown => 504,
            Self::DiskFull => 507,
        }
    }

    /// Returns the text of the code on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::BadRequest => "bad_request",
            Self::BadJson => "bad_json",
            Self::InvalidArgument => "invalid_argument",
            Self::Unauthorized => "unauthorized",
            Self::Forbidden => "forbidden",
            Self::NotFound => "not_found",
            Self::UnknownNode => "unknown_node",
            Self::UnknownKey => "unknown_key",
            Self::UnknownOperation => "unknown_operation",
            Self::MethodNotAllowed => "method_not_allowed",
            Self::RequestTimeout => "request_timeout",
            Self::Rejected => "rejected",
            Self::NodeIdTaken => "node_id_taken",
            Self::ConfigMismatch => "config_mismatch",
            Self::WrongCluster => "wrong_cluster",
            Self::WireMismatch => "wire_mismatch",
            Self::Unsafe => "unsafe",
            Self::StaleEpoch => "stale_epoch",
            Self::CursorExpired => "cursor_expired",
            Self::PreconditionFailed => "precondition_failed",
            Self::BodyTooLarge => "body_too_large",
            Self::UnsupportedMediaType => "unsupported_media_type",
            Self::StaleRoute => "stale_route",
            Self::AddressUnverified => "address_unverified",
            Self::TooMany => "too_many",
            Self::Internal => "internal",
            Self::NoLeader => "no_leader",
            Self::NotLeader => "not_leader",
            Self::NotReady => "not_ready",
            Self::ShuttingDown => "shutting_down",
            Self::OutcomeUnknown => "outcome_unknown",
            Self::PeerRefused => "peer_refused",
            Self::PeerMalformed => "peer_malformed",
            Self::PeerUnavailable => "peer_unavailable",
            Self::RequestIdReused => "request_id_reused",
            Self::DiskFull => "disk_full",
            Self::Unrecognized => "unrecognized",
        }
    }

    /// Returns whether the same request may succeed a little later.
    #[must_use]
    pub const fn is_retryable(self) -> bool {
        matches!(
            self,
            Self::TooMany
                | Self::NoLeader
                | Self::NotLeader
                | Self::NotReady
                | Self::ShuttingDown
                | Self::StaleRoute
        )
    }
}

impl fmt::Display for ProblemCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The leader, for requests that only the leader accepts.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaderHint {
    /// The id of the leader.
    pub id: NodeId,
    /// The address of the leader.
    pub address: String,
}

impl LeaderHint {
    /// Creates a hint for the leader `id` at `address`.
    #[must_use]
    pub fn new(id: NodeId, address: impl Into<String>) -> Self {
        Self {
            id,
            address: address.into(),
        }
    }
}

/// The error document of all endpoints.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{code}: {message}")]
#[non_exhaustive]
pub struct Problem {
    /// The kind of error.
    pub code: ProblemCode,
    /// A human-readable description: lowercase, with the values.
    pub message: String,
    /// The leader that the responding node knows.
    #[serde(default)]
    pub leader: Option<LeaderHint>,
    /// The epoch of the topology that the responding node knows; 0 if it knows none.
    #[serde(default)]
    pub epoch: Epoch,
}

impl Problem {
    /// Returns the problem for a request that the server refuses with `status`.
    #[must_use]
    pub fn of_status(status: u16, message: &str) -> Self {
        let code = match status {
            400 => ProblemCode::BadRequest,
            408 => ProblemCode::RequestTimeout,
            413 => ProblemCode::BodyTooLarge,
            429 => ProblemCode::TooMany,
            _ => ProblemCode::Internal,
        };
        Self::new(code, message)
    }

    /// Creates a problem without leader and epoch. The endpoints add them to their responses.
    #[must_use]
    pub fn new(code: ProblemCode, message: impl fmt::Display) -> Self {
        Self {
            code,
            message: message.to_string(),
            leader: None,
            epoch: Epoch::default(),
        }
    }

    /// Creates the problem for a `field` with a `value` outside of `limit`.
    #[must_use]
    pub fn invalid(field: &str, value: impl fmt::Display, limit: impl fmt::Display) -> Self {
        let refused = ConfigError::new(field, value, limit);
        Self::new(ProblemCode::InvalidArgument, refused)
    }

    /// Sets the leader.
    #[must_use]
    pub fn with_leader(mut self, leader: Option<LeaderHint>) -> Self {
        self.leader = leader;
        self
    }

    /// Sets the epoch.
    #[must_use]
    pub const fn with_epoch(mut self, epoch: Epoch) -> Self {
        self.epoch = epoch;
        self
    }

    /// Returns the HTTP status of the response.
    #[must_use]
    pub const fn status(&self) -> u16 {
        self.code.status()
    }
}

impl From<&ProposeError> for ProblemCode {
    fn from(error: &ProposeError) -> Self {
        match error {
            ProposeError::Rejected(rejected) => rejected.into(),
            ProposeError::NoLeader { .. } | ProposeError::NotLeading { .. } => Self::NoLeader,
            ProposeError::NeedsLevel { .. } => Self::Rejected,
            ProposeError::Stopped { .. } => Self::ShuttingDown,
            ProposeError::TooLarge { .. } => Self::BodyTooLarge,
            // `Unknown`, and variants that may be added later: their effect is not known here.
            _ => Self::OutcomeUnknown,
        }
    }
}

impl From<ProposeError> for Problem {
    fn from(error: ProposeError) -> Self {
        Self::new((&error).into(), error)
    }
}

impl From<Rejected> for Problem {
    fn from(rejected: Rejected) -> Self {
        Self::new((&rejected).into(), rejected)
    }
}

impl From<ConfigError> for Problem {
    fn from(error: ConfigError) -> Self {
        Self::new(ProblemCode::InvalidArgument, error)
    }
}

impl From<&Rejected> for ProblemCode {
    fn from(rejected: &Rejected) -> Self {
        match rejected {
            Rejected::NotFormed => Self::NotReady,
            Rejected::Invalid(_) => Self::InvalidArgument,
            Rejected::NodeIdInUse { .. } => Self::NodeIdTaken,
            Rejected::UnknownNode { .. } => Self::UnknownNode,
            Rejected::HoldsPartitions { .. }
            | Rejected::LastNode { .. }
            | Rejected::NoSuccessor { .. }
            | Rejected::StopNotReserved { .. }
            | Rejected::MayNotStop { .. } => Self::Unsafe,
            Rejected::StaleEpoch { .. } | Rejected::StaleRoles { .. } => Self::StaleEpoch,
            Rejected::DataMismatch { .. } => Self::PreconditionFailed,
            // Use the same code that a joining node would get.
            _ => Refusal::of(rejected).map_or(Self::Rejected, Self::from),
        }
    }
}

impl From<Refusal> for ProblemCode {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NodeIdInUse => Self::NodeIdTaken,
            Refusal::Mismatch | Refusal::OlderApplication => Self::ConfigMismatch,
            Refusal::Unverified => Self::AddressUnverified,
            Refusal::Token => Self::Unauthorized,
            Refusal::AddressInUse
            | Refusal::Removed
            | Refusal::Dismissed
            | Refusal::OlderFeatureLevel
            | Refusal::Other => Self::Rejected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_one_text_and_unknown_codes_can_be_read() {
        for code in [
            ProblemCode::BadJson,
            ProblemCode::NodeIdTaken,
            ProblemCode::OutcomeUnknown,
            ProblemCode::Unrecognized,
        ] {
            let text = serde_json::to_string(&code).unwrap();
            assert_eq!(text, format!("\"{code}\""));
            assert_eq!(serde_json::from_str::<ProblemCode>(&text).unwrap(), code);
        }
        let newer: ProblemCode = serde_json::from_str("\"from_the_future\"").unwrap();
        assert_eq!(newer, ProblemCode::Unrecognized);
    }

    #[test]
    fn the_document_has_four_fields() {
        let problem = Problem::invalid("offset", -1, "0 or more");
        assert_eq!(
            serde_json::to_string(&problem).unwrap(),
            r#"{"code":"invalid_argument","message":"offset is `-1`, must be 0 or more","leader":null,"epoch":0}"#
        );
        let short: Problem = serde_json::from_str(r#"{"code":"no_leader","message":"m"}"#).unwrap();
        assert_eq!(short.status(), 503);
    }
}
