//! [`FramedTransport`]: the sending end of a [`CustomTransport`]. The receiving end is in
//! `inbox.rs`.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{
    CustomTransport, PeerAddress, RpcKind, Transport, TransportError,
};
use clusterkit_core::id::{ClusterId, RaftId};
use hyper::HeaderMap;
use tokio::time::timeout;

use super::frame;
use super::rpc::{self, Identity};
use crate::client::HttpResponse;

/// The implementation of [`Transport`] over a [`CustomTransport`]. Nodes create it; applications do
/// not need it.
#[doc(hidden)] // for the node
#[derive(Clone, Debug)]
pub struct FramedTransport {
    custom: Arc<dyn CustomTransport>,
    identity: Identity,
}

impl FramedTransport {
    /// Creates a transport that does not belong to a cluster yet.
    #[must_use]
    pub fn new(custom: Arc<dyn CustomTransport>) -> Self {
        let identity = Identity::default();
        Self { custom, identity }
    }

    /// Sets the cluster and the id of this node, which all later requests contain.
    pub fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        self.identity.set(cluster, raft_id);
    }
}

#[async_trait]
impl Transport for FramedTransport {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let request = frame::encode_request(kind, self.identity.headers(to), &body);
        drop(body);
        let after = rpc::timeout_of(kind);
        let Ok(response) = timeout(after, self.custom.send(to, kind, request)).await else {
            let peer = to.clone();
            return Err(TransportError::Timeout { peer, after });
        };
        let reason = |text: Bytes| String::from_utf8_lossy(&text).into_owned().into();
        Err(match frame::decode_response(&response?) {
            Some((200, body)) => return Ok(body),
            Some((frame::UNREACHABLE, text)) => TransportError::Unreachable {
                peer: to.clone(),
                source: reason(text),
            },
            Some((frame::INTERRUPTED, text)) => TransportError::Interrupted {
                peer: to.clone(),
                source: reason(text),
            },
            Some((status, body)) => {
                let response = HttpResponse::new(status, HeaderMap::new(), body);
                rpc::refusal(to.clone(), &response)
            }
            None => TransportError::Remote {
                peer: to.clone(),
                detail: String::from("the custom transport returned a truncated response"),
            },
        })
    }
}
