//! A member that echoes the requests of its peers, behind the checks of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind};
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::security::Proof;
use clusterkit_http::server::{RunningServer, Server, ServerLimits};
use clusterkit_http::transport::PeerEndpoint;

pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xab; 16]);

/// Echoes the body of a peer request, or returns an error if the test requests one.
#[derive(Default)]
pub(crate) struct Peers {
    pub(crate) refuse: AtomicBool,
    pub(crate) handled: AtomicU64,
}

#[async_trait]
impl PeerHandler for Peers {
    async fn handle(&self, _: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        self.handled.fetch_add(1, Ordering::SeqCst);
        if self.refuse.load(Ordering::SeqCst) {
            return Err(PeerError::Refused {
                reason: "member 9 was removed".into(),
            });
        }
        match kind {
            RpcKind::Heartbeat => Err(PeerError::Unavailable {
                detail: "stopping".into(),
            }),
            _ => Ok(body),
        }
    }
}

/// The running server of member 1.
pub(crate) struct Echo {
    pub(crate) server: RunningServer,
    pub(crate) address: String,
    pub(crate) peers: Arc<Peers>,
    pub(crate) endpoint: Arc<PeerEndpoint>,
}

impl Echo {
    pub(crate) async fn serve() -> Self {
        let peers = Arc::<Peers>::default();
        let endpoint = Arc::new(PeerEndpoint::new(
            CLUSTER,
            RaftId(1),
            Arc::clone(&peers) as _,
        ));
        let server = Server::bind("127.0.0.1:0").await.unwrap();
        let server = server.serve(Arc::clone(&endpoint) as _, ServerLimits::default());
        Self {
            address: server.local_addr().to_string(),
            server,
            peers,
            endpoint,
        }
    }
}
