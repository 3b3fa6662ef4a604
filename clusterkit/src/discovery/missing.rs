//! Sends frequent greetings to the addresses of missing members.
//!
//! A node that has lost its disk may have no seed but itself. It waits for the time `LISTEN` before
//! it bootstraps a new cluster, and these greetings let it find its old cluster instead.

use std::sync::Arc;

use clusterkit_base::transport::{PeerAddress, RpcKind};
use clusterkit_core::member::{GREET_MISSING_EVERY, IDENTIFY_LIMIT};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::discovery::Discovery;
use crate::member::codec::encode;

/// The number of live members that greet the members that are down. A single greeter could be
/// behind a broken link.
const GREETERS: usize = 2;

/// The maximum number of addresses in one round. The oldest members come first, because a node
/// without seeds is usually the first node of its cluster.
const GREETED_MAX: usize = 8;

impl Discovery {
    /// Greets the missing members in rounds. Never returns.
    pub(super) async fn greet_missing(&self) {
        // A round does not wait for the previous round, whose request may have been lost while the
        // machine was off.
        let mut greetings = FuturesUnordered::new();
        loop {
            let pause = tokio::time::sleep(GREET_MISSING_EVERY);
            let sending = async {
                while greetings.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = pause => {}
                () = sending => {}
            }
            for address in self.missing_addresses() {
                greetings.push(async move {
                    let request = encode(RpcKind::Identify, &self.greeting(Some(&address), None));
                    let peer = PeerAddress::seed(&*address);
                    drop(self.identify_with(&peer, request, IDENTIFY_LIMIT).await);
                });
            }
        }
    }

    /// Returns the addresses to greet. These include the nodes to which requests have failed,
    /// because a process may have been replaced before its node is marked down.
    fn missing_addresses(&self) -> Vec<Arc<str>> {
        let failed = self.transport.take_failed();
        let view = self.raft.view();
        let me = self.local.raft_id();
        let live = view.state.nodes().filter(|node| node.status.is_live());
        let is_greeter = live.take(GREETERS).any(|node| Some(node.raft_id) == me);
        let missing = view.state.nodes().filter(|node| {
            let is_down = is_greeter && !node.status.is_live();
            Some(node.raft_id) != me && (is_down || failed.contains(&node.raft_id))
        });
        let addresses = missing.map(|node| self.transport.peer(node).address);
        addresses.take(GREETED_MAX).collect()
    }
}
