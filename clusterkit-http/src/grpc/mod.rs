//! The wire format of gRPC: paths, messages, framing and statuses.
//! `proto/clusterkit/v1/clusterkit.proto` is the interface, and the endpoints of the node
//! implement its methods.

pub mod codec;
mod convert;
pub mod method;
#[rustfmt::skip]
#[allow(missing_docs, clippy::exhaustive_enums, clippy::exhaustive_structs, reason = "generated")]
pub mod proto;
pub mod reflection;
pub mod response;
pub(crate) mod status;
