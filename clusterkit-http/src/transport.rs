//! The transports for RPCs between nodes. [`PeerTransport`] selects one.
//!
//! The default is [`HttpTransport`]: `POST /peer/v1/<kind>` with binary bodies. The feature `grpc`
//! adds `GrpcTransport`, and an application can implement [`CustomTransport`]. [`receive`]
//! takes the requests of all three, after the same checks. `clusterkit-raft` defines the bodies
//! of the Raft kinds, and `clusterkit` defines the others.

mod custom;
mod frame;
#[cfg(feature = "grpc")]
mod grpc;
mod http1;
mod inbox;
mod receiver;
mod rpc;

use std::sync::Arc;

pub use clusterkit_base::transport::{
    CustomTransport, Inbox, PeerAddress, RpcKind, TransportError,
};
pub use custom::FramedTransport;
#[cfg(feature = "grpc")]
pub use grpc::GrpcTransport;
pub use http1::HttpTransport;
pub use inbox::attach_inbox;
pub use receiver::{PeerEndpoint, PeerIdentity, is_peer_path, receive, takes_link};
pub use rpc::PEER_PATH;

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
