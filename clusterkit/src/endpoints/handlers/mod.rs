//! The handlers of the endpoints, by subject. Each reads its request, calls a part of the node, and
//! writes a document of `clusterkit_http::api`.

mod admin;
mod backup;
mod calls;
mod data;
mod go_api;
#[cfg(feature = "grpc")]
mod grpc;
pub(super) mod health;
mod join;
mod load;
pub(super) mod metrics;
mod operations;
mod placement;
mod watch;
