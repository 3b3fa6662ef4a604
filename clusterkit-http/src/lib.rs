//! The HTTP and JSON interfaces of ClusterKit. No other crate implements them.
//!
//! [`api`] has all JSON documents, [`client`] is a small keep-alive HTTP/1.1 client with
//! server-sent events. The default feature `server` adds `server` (the listener), `routes` (the endpoints
//! of a node, over a `backend::Backend`) and `transport` (requests between nodes). Clients turn this
//! feature off, so that they do not link the control plane.
//!
//! The embedded node, which implements the backend, is in the crate `clusterkit`. The rules of the cluster
//! are in `clusterkit-core`. Public signatures contain no hyper types, except in the modules `tower` and `http2`.

pub mod api;
#[cfg(feature = "server")]
pub mod backend;
pub mod client;
mod clock;
#[cfg(feature = "server")]
mod durations;
#[cfg(feature = "grpc")]
mod grpc;
pub mod headers;
#[cfg(feature = "http2")]
pub mod http2;
pub mod input;
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
#[cfg(feature = "server")]
pub mod limit;
#[cfg(feature = "server")]
mod link;
mod method;
#[cfg(feature = "server")]
pub mod metrics;
pub mod net;
pub mod query;
#[cfg(feature = "server")]
pub mod routes;
#[cfg(feature = "server")]
pub mod server;
#[cfg(any(feature = "server", feature = "http2"))]
mod tasks;
#[cfg(feature = "tower")]
pub mod tower;
mod trace;
#[cfg(feature = "server")]
pub mod transport;
#[cfg(feature = "server")]
mod wire;

#[cfg(feature = "server")]
pub use durations::Durations;
pub use method::Method;
