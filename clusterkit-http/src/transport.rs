//! The transports for RPCs between nodes. [`PeerTransport`] selects one.
//!
//! The default is [`HttpTransport`]: `POST /peer/v1/<kind>` with binary bodies. The feature `grpc`
//! adds `GrpcTransport`, and an application can implement [`CustomTransport`]. [`crate::routes`]
//! receives the requests of all three, with the same checks. `clusterkit-raft` defines the bodies
//! of the Raft kinds, and `clusterkit` defines the others.

mod custom;
mod frame;
#[cfg(feature = "grpc")]
mod grpc;
mod http1;
mod inbox;
mod rpc;

use std::sync::Arc;

pub use clusterkit_base::transport::{
    CustomTransport, Inbox, PeerAddress, RpcKind, TransportError,
};
pub use custom::FramedTransport;
#[cfg(feature = "grpc")]
pub use grpc::GrpcTransport;
pub use http1::HttpTransport;
pub(crate) use http1::uses_link;
pub use inbox::attach_inbox;
pub(crate) use rpc::{PEER_PATH, SNAPSHOT_MAX_BYTES};

/// How a node sends RPCs to other nodes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub enum PeerTransport {
    /// HTTP/1.1, the default.
    #[default]
    Http,
    /// gRPC, and HTTP/1.1 to peers that do not serve it. Needs the feature `grpc`.
    Grpc,
    /// A transport of the application. All nodes of the cluster must use it.
    Custom(Arc<dyn CustomTransport>),
}

impl<T: CustomTransport> From<T> for PeerTransport {
    fn from(transport: T) -> Self {
        Self::Custom(Arc::new(transport))
    }
}
