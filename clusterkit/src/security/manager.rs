//! [`SecurityManager`]: the state of the security subsystem, and its requests to other members.
//!
//! Its operations are in `renewal.rs` (certificates), `ca.rs` (CA rotation) and `tokens.rs`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport};
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::control::View;
use clusterkit_core::id::RaftId;
use clusterkit_core::text::describe;
use tokio_util::sync::CancellationToken;

use crate::config::options::Settings;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::security::credentials::Credentials;
use crate::telemetry::notices::Notices;

/// The timeout of a request to another member.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Manages the certificate of this node, the cluster's CA and its tokens.
pub(crate) struct SecurityManager {
    /// The keys of the node, `None` if its cluster is not secured.
    pub(crate) credentials: Option<Arc<Credentials>>,
    pub(super) settings: Arc<Settings>,
    pub(super) clock: Arc<dyn Clock>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(super) transport: Arc<Routes>,
    pub(super) notices: Arc<Notices>,
    /// Cancelled when the background loops must end.
    pub(super) stop: CancellationToken,
}

impl SecurityManager {
    pub(crate) fn new(
        credentials: Option<Arc<Credentials>>,
        settings: Arc<Settings>,
        raft: Arc<RaftHandle>,
        transport: Arc<Routes>,
        notices: Arc<Notices>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            credentials,
            clock: Arc::clone(&settings.environment.clock),
            settings,
            raft,
            transport,
            notices,
            stop,
        }
    }

    /// Sends a request to the other live members in turn, the leader first. Returns the first
    /// successful response.
    pub(crate) async fn send_to_any_member(
        &self,
        view: &View,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let leader = view.leadership.leader;
        let me = self.raft.control().raft_id();
        let others = view.state.nodes();
        let others = others.filter(|node| node.status.is_live() && node.raft_id != me);
        let mut members: Vec<_> = others.collect();
        members.order_by_key(|node| Some(node.raft_id) != leader);
        let members = members.into_iter();
        let peers = members.map(|node| PeerAddress::member(node.raft_id, node.peer_address()));
        self.send_to_any(peers.collect(), kind, body).await
    }

    pub(crate) async fn send_to_any(
        &self,
        peers: Vec<PeerAddress>,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, String> {
        let mut last = String::from("no other member is known");
        for peer in peers {
            let sent = self.transport.send(&peer, kind, body.clone());
            match tokio::time::timeout(REQUEST_TIMEOUT, sent).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => last = describe(&error),
                Err(_) => last = format!("{peer} did not respond within {REQUEST_TIMEOUT:?}"),
            }
        }
        Err(last)
    }

    /// Returns whether `member` should hold the CA key: voters and standbys do.
    pub(crate) fn should_hold_ca_key(&self, member: RaftId) -> bool {
        let stats = self.raft.control().stats();
        stats.voters.contains(&member) || stats.learners.contains(&member)
    }
}
