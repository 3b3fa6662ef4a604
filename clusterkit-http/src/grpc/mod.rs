//! The wire format of gRPC: paths, messages, framing and statuses.
//! `proto/clusterkit/v1/clusterkit.proto` is the interface, and `routes/grpc.rs` implements its
//! methods.

pub(crate) mod codec;
mod convert;
pub(crate) mod method;
#[rustfmt::skip]
pub(crate) mod proto;
pub(crate) mod reflection;
pub(crate) mod response;
pub(crate) mod status;
