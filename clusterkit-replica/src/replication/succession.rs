//! Handles a primary that leaves the cluster while its successors have halted, for example when the
//! first node of a rollout is rolled back.
//!
//! 1. A halted replica checks that its build reads the primary's snapshot. It then *volunteers*: it
//!    stops reporting its halt, so that the cluster hands the partition over to it.
//! 2. The handover ends the primary's writes. The volunteer installs the primary's snapshot, and
//!    the primary waits for that.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::{PartitionId, RaftId};

use crate::host::view::ClusterView;
use crate::net::queries::{Query, QueryReply};
use crate::replication::Replication;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often an unreadable snapshot is fetched again. Clients may have overwritten the values that
/// this build cannot hold.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The departure of a primary from the cluster, as another replica sees it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Succession {
    /// Whether the primary is handing over to this node.
    pub(super) has_begun: bool,
    /// Rises with each [`RETRY_INTERVAL`], so that a waiting replica sees a change.
    attempt: u64,
}

impl Succession {
    pub(super) fn of(
        view: &ClusterView<'_>,
        partition: PartitionId,
        now: UnixMillis,
    ) -> Option<Self> {
        let record = view.partition(partition)?;
        let since = view.leaving_since(record.primary()?)?;
        Some(Self {
            has_begun: record.successor() == Some(view.me()?),
            attempt: now.saturating_since(since).as_secs() / RETRY_INTERVAL.as_secs(),
        })
    }
}

/// The replicas of this node that have volunteered, each with the primary that leaves.
#[derive(Default)]
pub(super) struct Volunteers(BTreeMap<PartitionId, RaftId>);

impl Volunteers {
    pub(super) fn set(&mut self, partition: PartitionId, primary: Option<RaftId>) {
        self.0.remove(&partition);
        self.0.extend(primary.map(|primary| (partition, primary)));
    }

    /// Returns whether the cluster must not learn of the halt of `partition`.
    pub(super) fn hides(&self, view: &ClusterView<'_>, partition: PartitionId) -> bool {
        self.0
            .get(&partition)
            .zip(view.partition(partition))
            .is_some_and(|(&leaver, record)| {
                view.leaving_since(leaver).is_some() && record.primary() == Some(leaver)
            })
    }
}

impl Replication {
    /// On a leaving primary whose writes have ended, waits until a successor that may have
    /// volunteered has applied all of these writes.
    pub(crate) async fn await_successor(&self, partition: PartitionId) {
        let successor = || {
            let view = self.host.view();
            view.leaving_since(view.me()?)?;
            view.partition(partition)?
                .successor()
                .filter(|node| view.has_halts(*node))
        };
        while let Some(successor) = successor() {
            let last = self
                .partitions
                .peek(partition, |local| local.replica.last());
            let reply = self
                .peers
                .query(successor, &Query::Outcomes(partition, None), QUERY_TIMEOUT)
                .await;
            if self.machine.halts.get(partition).is_some()
                || matches!(reply, Some(QueryReply::Outcomes(outcomes, _))
                if Some(outcomes.applied) >= last)
            {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
