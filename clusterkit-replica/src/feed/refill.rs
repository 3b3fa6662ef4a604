//! Refills the histories from other replicas after a start. After a crash, the WAL has little
//! history from before its last compaction, so without a refill, nodes that crash one after the
//! other would all lose that history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use clusterkit::id::RaftId;

use super::sources::FETCH_TIMEOUT;
use super::{Feeds, RETRY_BACKOFF};
use crate::machine::NamedState;
use crate::net::queries::{Query, QueryReply};

impl Feeds {
    /// Asks every other node until it has responded or is down.
    pub(crate) async fn refill_histories(self: Arc<Self>) {
        let node = self.host.node();
        let mut left = VecDeque::from(node.nodes());
        left.retain(|other| other.id != *node.node_id());
        while let Some(other) = left.pop_front() {
            let mut has_failed = false;
            for state in &self.machine.states {
                has_failed |= !self.refill_from(other.raft_id, state).await;
            }
            if has_failed {
                tokio::time::sleep(RETRY_BACKOFF).await;
                let view = self.host.view();
                left.extend(view.node(other.raft_id).cloned());
            }
        }
    }

    /// Fetches the older changes of `state` that `node` has. Returns false if it is live and has
    /// not responded.
    async fn refill_from(&self, node: RaftId, state: &NamedState) -> bool {
        let view = self.host.view();
        let Some(history) = state.history.as_ref().filter(|_| view.is_live(node)) else {
            return true;
        };
        let mut wanted = history.starts();
        wanted.retain(|partition, start| {
            let record = view.partition(*partition);
            start.has_primary() && record.is_some_and(|record| record.is_member(node))
        });
        while !wanted.is_empty() {
            let query = Query::Older(state.name.clone(), wanted.clone());
            let slices = match self.peers.query(node, &query, FETCH_TIMEOUT).await {
                Some(QueryReply::Older(slices)) if !slices.is_empty() => slices,
                reply => return reply.is_some(),
            };
            for (partition, slice) in slices {
                wanted.insert(partition, slice.base);
                history.restore(partition, slice);
            }
            self.machine.has_applied.store(true, Ordering::Relaxed);
            // Where the history has evicted changes, it has no room for older ones.
            let starts = history.starts();
            wanted.retain(|partition, start| starts.get(partition) == Some(start));
        }
        true
    }
}
