//! [`Messenger`]: request/response messaging between the application's instances, over the
//! connections of the cluster.
//!
//! The application needs no port and no connections of its own, and only members can send. The
//! receiving side is in `service/peer_handler.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::RaftId;
use clusterkit_core::text::describe;

use crate::member::codec::write_message;
use crate::member::local::LocalNode;
use crate::member::local::Phase;
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::rt::runtime::Runtimes;

/// The longest name of a protocol, in bytes.
const PROTOCOL_MAX_BYTES: usize = 64;

/// The reason why [`ClusterKit::ask`](crate::ClusterKit::ask) got no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError {
    /// The message was not delivered. A retry can help.
    #[error("the message was not delivered: {0}")]
    NotDelivered(String),
    /// The message may have been delivered, but no response arrived.
    #[error("no response to the message: {0}")]
    Unanswered(String),
}

/// Sends requests to other members.
pub(crate) struct Messenger {
    runtimes: Runtimes,
    local: Arc<LocalNode>,
    raft: Arc<RaftHandle>,
    transport: Arc<Routes>,
}

impl Messenger {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            runtimes: shared.runtimes.clone(),
            local: Arc::clone(&shared.local),
            raft: Arc::clone(&shared.raft),
            transport: Arc::clone(&shared.transport),
        }
    }

    pub(crate) async fn ask(
        &self,
        to: RaftId,
        protocol: &str,
        message: &[u8],
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let me = self
            .local
            .raft_id()
            .filter(|_| self.local.phase() == Phase::Member);
        let me = me.ok_or_else(|| RpcError::NotDelivered("this node is not a member".into()))?;
        let view = self.raft.view();
        let Some(node) = view.state.node(to) else {
            return Err(RpcError::NotDelivered(format!(
                "no member has Raft id {to}"
            )));
        };
        let peer = PeerAddress::member(to, node.peer_address());
        if protocol.len() > PROTOCOL_MAX_BYTES {
            return Err(RpcError::NotDelivered(format!(
                "protocol is `{protocol}`, must be at most {PROTOCOL_MAX_BYTES} bytes"
            )));
        }
        let body = write_message(me, protocol, message);
        let sent = self.transport.send(&peer, RpcKind::Program, body);
        match self.runtimes.timeout(limit, sent).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(
                error @ (TransportError::Unreachable { .. } | TransportError::Refused { .. }),
            )) => Err(RpcError::NotDelivered(describe(&error))),
            Ok(Err(error)) => Err(RpcError::Unanswered(describe(&error))),
            Err(_) => Err(RpcError::Unanswered(format!(
                "no response within {limit:?}"
            ))),
        }
    }
}
