//! Request/response messaging between the application's instances, over the connections of the cluster.
//!
//! The application needs no port and no connections of its own, and only members can send. The receiving side is in
//! `service/peer_handler.rs`.

use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::RaftId;
use clusterkit_core::text::{clean, describe};
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport, TransportError};

use crate::member::codec::write_message;
use crate::member::delays::distance;
use crate::member::local::Phase;
use crate::node::ClusterKit;
use crate::node::inner::Inner;

/// The longest name of a protocol, in bytes.
const PROTOCOL_MAX_BYTES: usize = 64;

/// The reason why [`ClusterKit::ask`] got no response.
#[doc(alias = "RpcError")]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The message was not delivered. A retry can help.
    #[error("the message was not delivered: {0}")]
    NotDelivered(String),
    /// The message may have been delivered, but no response arrived.
    #[error("no response to the message: {0}")]
    Unanswered(String),
}

impl ClusterKit {
    /// Sends `message` to the member `to`, where the application has set an [`Answerer`](crate::Answerer) for
    /// `protocol`. Waits for the response, with the timeout `limit`.
    ///
    /// # Errors
    /// [`AskError`], which says whether the message may have been delivered.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may have been delivered.
    #[doc(alias = "rpc", alias = "request")]
    pub async fn ask(
        &self,
        to: RaftId,
        protocol: &str,
        message: Bytes,
        limit: Duration,
    ) -> Result<Bytes, AskError> {
        let response = self.inner.ask(to, protocol, &message, limit).await?;
        self.inner
            .delays
            .count_bytes(message.len() + response.len());
        Ok(response)
    }
}

impl Inner {
    /// Returns how much longer a request to `peer` `took` than the distance explains. Between two zones, a round trip up to
    /// `tolerated` always counts as distance.
    pub(crate) fn delay_beyond_distance(
        &self,
        peer: RaftId,
        took: Duration,
        tolerated: Duration,
    ) -> Option<Duration> {
        let view = self.view();
        let (me, peer) = (
            view.state.node(self.local.raft_id()?)?,
            view.state.node(peer)?,
        );
        let shortest = self.delays.record_round_trip(peer, took);
        let zones = [clean(&me.zone), clean(&peer.zone)];
        Some(took.saturating_sub(distance(zones, shortest, tolerated)))
    }

    pub(crate) async fn ask(
        &self,
        to: RaftId,
        protocol: &str,
        message: &[u8],
        limit: Duration,
    ) -> Result<Bytes, AskError> {
        let me = self
            .local
            .raft_id()
            .filter(|_| self.local.phase() == Phase::Member);
        let me = me.ok_or_else(|| AskError::NotDelivered("this node is not a member".into()))?;
        let view = self.view();
        let Some(node) = view.state.node(to) else {
            return Err(AskError::NotDelivered(format!(
                "no member has Raft id {to}"
            )));
        };
        let peer = PeerAddress::member(to, node.peer_address());
        if protocol.len() > PROTOCOL_MAX_BYTES {
            return Err(AskError::NotDelivered(format!(
                "protocol is `{protocol}`, must be at most {PROTOCOL_MAX_BYTES} bytes"
            )));
        }
        let body = write_message(me, protocol, message);
        let sent = self.transport.send(&peer, RpcKind::Program, body);
        match self.runtimes.timeout(limit, sent).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(
                error @ (TransportError::Unreachable { .. } | TransportError::Refused { .. }),
            )) => Err(AskError::NotDelivered(describe(&error))),
            Ok(Err(error)) => Err(AskError::Unanswered(describe(&error))),
            Err(_) => Err(AskError::Unanswered(format!(
                "no response within {limit:?}"
            ))),
        }
    }
}
