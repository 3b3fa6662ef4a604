//! Detects that members of one cluster have started on empty directories, and have bootstrapped a
//! second cluster.
//!
//! The younger cluster would report acknowledged data as missing, so it serves nothing for as long
//! as it hears of the older cluster. Node ids alone prove nothing, because unrelated clusters often
//! use the same ids: the addresses must match too.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport as _};
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::member::joining::{Greeting, Peer, SearchState};
use clusterkit_core::member::{GREET_EVERY, IDENTIFY_LIMIT};
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::time::UnixMillis;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::transport::HttpTransport;
use clusterkit_tls::TlsNetwork;

use crate::discovery::Discovery;
use crate::member::codec::decode;

const KIND: RpcKind = RpcKind::Identify;

/// How long another cluster is remembered after its last greeting. This allows for one lost
/// greeting.
const REMEMBERED: Duration = GREET_EVERY.saturating_mul(3);

impl Discovery {
    /// Returns the time at which the oldest member joined. Returns `None` unless this node is a
    /// member of a cluster that will not be abandoned.
    pub(super) fn oldest_join(&self) -> Option<UnixMillis> {
        let view = self.raft.try_control()?.view();
        let oldest = view.state.nodes().map(|node| node.joined_at).min();
        oldest.filter(|_| self.local.identity().settled)
    }

    fn is_of_other_cluster(&self, greeting: &Greeting) -> bool {
        greeting.standing == (SearchState::Member { settled: true })
            && greeting.cluster != self.local.cluster()
            && self.oldest_join().is_some()
    }

    /// Returns the ids of the nodes that are members both of this cluster and of the cluster that
    /// `greeting` comes from.
    fn shared_members<'a>(&self, greeting: &'a Greeting) -> Vec<&'a str> {
        // Without a quorum, the applied state may lack members that the last process has known.
        let own = [
            self.members(&self.raft.view()),
            self.local.identity().members,
        ]
        .concat();
        let is_own = |peer: &&Peer| {
            own.iter()
                .any(|own| own.node == peer.node && own.address == peer.address)
        };
        Vec::from_iter(
            greeting
                .knows
                .iter()
                .filter(is_own)
                .map(|peer| peer.node.as_str()),
        )
    }

    /// Returns whether the node at `address` is in another cluster that shares members with this
    /// cluster.
    pub(crate) async fn has_second_cluster_at(&self, address: &str) -> bool {
        self.oldest_join().is_some()
            && self.identify(address).await.is_ok_and(|greeting| {
                self.is_of_other_cluster(&greeting) && !self.shared_members(&greeting).is_empty()
            })
    }

    /// Returns whether `greeting` comes from another cluster that shares members with this cluster.
    /// If so, shows that in the status.
    pub(crate) fn check_second_cluster(&self, greeting: &Greeting) -> bool {
        if !self.is_of_other_cluster(greeting) {
            return false;
        }
        let mut shared = self.shared_members(greeting);
        if shared.is_empty() {
            return false;
        }
        shared.order();
        let is_younger = greeting
            .oldest_join
            .is_some_and(|other| Some(other) < self.oldest_join());
        let shared = shared.join(", ");
        let Peer { node, address, .. } = &greeting.from;
        let way_back = "stop the nodes of the second cluster, and start them on their original \
                        data directories. If those are lost, start them on empty ones, after \
                        `clusterkit recover` if the first cluster has no quorum";
        let notice = if is_younger {
            let text = format!(
                "this is a second cluster: {node} at {address} is in an older one with the \
                 members {shared}"
            );
            Notice::new("second_cluster", text)
                .with_impact(Impact::Unready)
                .with_next(format!(
                    "{way_back}. To keep the second cluster instead, stop the nodes of the first"
                ))
        } else {
            let text = format!("a second cluster has formed on other data directories of {shared}");
            Notice::new("second_cluster", text)
                .with_impact(Impact::Degraded)
                .with_next(way_back)
        };
        self.show(notice);
        if is_younger {
            self.local.set_in_second_cluster(true);
        }
        true
    }

    /// Checks the response of a seed, or of the address of a member that is down.
    pub(super) fn check_response(&self, greeting: &Greeting) {
        if self.is_of_other_cluster(greeting) && !self.check_second_cluster(greeting) {
            let Peer { node, address, .. } = &greeting.from;
            let notice = Notice::new(
                "seed",
                format!("{node} at {address} belongs to another cluster"),
            );
            self.show(notice.with_next("take it out of JOIN_ADDR"));
        }
    }

    /// Repeats a `request` that was refused for `reason`, with the join token in place of the
    /// certificate. Two secured clusters of one deployment have different CAs, but the same token.
    pub(super) async fn greet_with_token(&self, peer: &PeerAddress, request: Bytes, reason: &str) {
        let Some(credentials) = self
            .credentials
            .as_ref()
            .filter(|_| self.oldest_join().is_some())
        else {
            return;
        };
        let greeting = async {
            let network = Arc::clone(&self.settings.open_network);
            let token = credentials.token()?;
            let secured =
                TlsNetwork::with_token_at(network, &token, credentials.key(), self.clock.wall())
                    .ok()?;
            let transport =
                HttpTransport::over(&(Arc::new(secured) as _), &ClientLimits::default());
            let response = transport.send(peer, KIND, request).await.ok()?;
            decode(KIND, &response).ok()
        };
        if let Ok(Some(greeting)) = tokio::time::timeout(IDENTIFY_LIMIT, greeting).await {
            return self.check_response(&greeting);
        }
        let notice = Notice::new(
            "seed",
            format!(
                "the node at {} is not trusted, and may belong to another cluster",
                peer.address
            ),
        )
        .with_error(&reason)
        .with_next("check its token and its data directory, or take it out of JOIN_ADDR");
        let now = self.clock.now();
        self.notices.record_failure(notice, now..now, GREET_EVERY);
    }

    fn show(&self, notice: Notice) {
        let now = self.clock.now();
        if self.notices.show(notice.clone(), now..now + REMEMBERED) {
            tracing::warn!("{}: {}", notice.text, notice.next.unwrap_or_default());
        }
    }
}
