//! The protocol of typed calls, on an upgraded HTTP connection. The manual's page "Storage and wire
//! formats" describes the encoding.
//!
//! `channel` carries messages in both directions, and `message` encodes them. `clusterkit-client`
//! sends the requests. `server/service/calls.rs` receives them, and passes them to the
//! `CallService` of `clusterkit-replica`.

mod channel;
mod message;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod tunnel;

pub use channel::{CallChannel, CallFrame, CallOutbox};
#[cfg(feature = "server")]
pub(crate) use message::REQUEST_MAX_BYTES;
pub use message::{
    ANSWERS_MAX_BYTES, CALLS_MAX, CallHead, CallMode, CallRefusal, CallReply, INPUT_MAX_BYTES,
    NAME_MAX_BYTES, REPLY_MAX_BYTES, SequenceNumber, put_call,
};
#[cfg(feature = "server")]
pub use service::{CallReplies, CallRequest, CallService, JsonCall};
#[cfg(feature = "server")]
pub use tunnel::{open_tunnel, run_tunnelled};

/// The path that opens a connection.
pub(crate) const PATH: &str = "/v1/calls";

/// The value of the header `upgrade`.
pub(crate) const PROTOCOL: &str = "clusterkit-calls-1";
