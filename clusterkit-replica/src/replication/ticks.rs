//! The timer of the primaries, and their reports of followers that lag. `sender` sends the entries.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit_core::detector::LocalHealth;

use crate::net::envelope::{Request, Response};
use crate::net::window::REQUEST_TIMEOUT;
use crate::partitions::Notice;
use crate::position::Position;
use crate::replication::Replication;

/// The time between two warnings about lagging replicas.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Followers are sent the commit index after a whole tick without a new entry, which would have
/// carried it.
const TICK: Duration = Duration::from_millis(10);

impl Replication {
    /// The timer of the primaries: sends the commit index to followers, and reports lagging ones to
    /// the control plane.
    pub(crate) async fn tick_primaries(self: Arc<Self>) {
        let mut health = LocalHealth::default();
        loop {
            self.partitions.any_active().await;
            let counts_until = self.host.sleep_with_grace(TICK, &mut health).await;
            let now = self.host.now();
            let unresponsive_since = self.peers.unresponsive_since();
            let mut lagging = Vec::new();
            self.partitions
                .tick_active(Notice::IfQuiet, |partition, replica| {
                    replica.trim(now);
                    let replicas = replica.take_lagging(&unresponsive_since, counts_until);
                    lagging.extend(
                        replicas
                            .into_iter()
                            .map(|(epoch, node)| (partition, epoch, node)),
                    );
                });
            for (partition, epoch, node) in &lagging {
                let is_silent = unresponsive_since.contains_key(node);
                tracing::debug!(%partition, %epoch, %node, is_silent, "replica accepts no entries");
            }
            self.report_lagging(lagging);
        }
    }

    /// Asks the control plane to remove `replicas` from the ISR.
    pub(super) fn report_lagging(&self, replicas: Vec<(PartitionId, Epoch, RaftId)>) {
        if replicas.is_empty() {
            return;
        }
        let now = self.host.now();
        let mut lag_warned_at = self
            .lag_warned_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if lag_warned_at.is_none_or(|at| now.saturating_since(at) >= WARN_INTERVAL) {
            *lag_warned_at = Some(now);
            tracing::warn!(
                copies = replicas.len(),
                "replicas are not accepting entries; asking to remove them from the ISR"
            );
        }
        drop(lag_warned_at);
        let host = Arc::clone(&self.host);
        self.host.tasks.spawn(async move {
            if let Err(error) = host.node().report_unreached(replicas).await {
                tracing::debug!(%error, "could not report lagging replicas yet");
            }
        });
    }

    /// Tells `node` that its `replicas` cannot catch up from the logs of this primary. Returns the
    /// replicas that `node` does not give up itself.
    pub(super) async fn announce_stranded(
        &self,
        node: RaftId,
        mut replicas: Vec<(PartitionId, Epoch, Position)>,
    ) -> Vec<(PartitionId, Epoch, RaftId)> {
        let request = Request::Stranded(replicas.clone());
        // A build without this request responds with an error.
        let response = self.peers.request(node, &request, REQUEST_TIMEOUT).await;
        if let Ok(Response::GivenUp(given_up)) = response {
            replicas.retain(|(partition, ..)| !given_up.contains(partition));
        }
        replicas
            .into_iter()
            .map(|replica| (replica.0, replica.1, node))
            .collect()
    }
}
