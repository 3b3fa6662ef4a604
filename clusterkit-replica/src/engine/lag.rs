//! Checks periodically how well the replicas on other nodes keep up with the primaries on this
//! node.
//!
//! A partition that waits for an unresponsive peer is *stalled*: it uses a separate write budget
//! (`budget`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::internal::Pool;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::detector::LocalHealth;

use crate::engine::Engine;
use crate::monitor::conditions::Onsets;

/// The time between two checks. A peer that has not responded for this long counts as unresponsive.
const INTERVAL: Duration = Duration::from_millis(500);

impl Engine {
    /// Moves partitions between the write budgets, and measures the lag of each peer.
    pub(super) async fn watch_peers(self: Arc<Self>) {
        let mut published = BTreeMap::new();
        let mut health = LocalHealth::default();
        let mut onsets = Onsets::new();
        // The limit on the log bytes that all primaries together retain for a bypassed node that
        // cannot keep up.
        let retained_max = self.machine.memory.share(Pool::Retained) / 2;
        loop {
            let counts_until = self.host.sleep_with_grace(INTERVAL, &mut health).await;
            let view = self.host.view();
            let mut unresponsive = self.peers.unresponsive_since();
            unresponsive.retain(|_, since| counts_until.saturating_since(*since) >= INTERVAL);
            // These permits are dropped at the end of the check: the writes that their release
            // wakes must not take the stalled budget before all operations have moved to it.
            let mut released = Vec::new();
            let mut lags = BTreeMap::new();
            let mut retained = 0;
            let mut log_bytes = 0;
            for record in view.partitions() {
                let mut required = record.in_sync().chain(record.joining());
                // Below `min_in_sync`, the operations in flight wait for a replica that has left
                // the ISR.
                let is_stalled = required.any(|node| unresponsive.contains_key(&node))
                    || record.is_below_min_in_sync();
                self.partitions.try_peek(record.id(), |local| {
                    local.is_stalled = is_stalled;
                    log_bytes += local.replica.log_bytes();
                    if is_stalled {
                        released.extend(
                            local
                                .permits()
                                .filter_map(|permit| self.stalled.adopt(permit)),
                        );
                    }
                    match retained + local.replica.bypassed_lag_bytes() {
                        sum if sum <= retained_max => retained = sum,
                        _ => local.replica.drop_bypassed(),
                    }
                    for (node, lag) in local.replica.lags() {
                        *lags.entry(node).or_insert(0) += lag;
                    }
                });
            }
            let named = |(node, lag)| Some((view.node(node)?.id.clone(), lag));
            let lags = lags.into_iter().filter_map(named).collect_tree();
            self.host.metrics.set_lags(&lags, &published);
            published = lags;
            self.host.metrics.set_logs(log_bytes);
            drop(released);
            self.monitor.show_conditions(&mut onsets);
            self.replication.drop_idle_transfers().await;
            self.backups.drop_idle_backups().await;
        }
    }
}
