//! Broken links: a primary cannot reach an in-sync replica, and cannot drop it from the ISR because
//! of `min_in_sync`.
//!
//! The primary repeats its report as long as the link is broken. The leader expires the links that
//! are no longer reported.

use core::time::Duration;

use crate::id::{LogIndex, RaftId};
use crate::partition::Partition;
use crate::state::change::Change;
use crate::state::replay::LINKS_RECORDED;
use crate::state::{BrokenLink, ClusterState};

/// How long a link must be broken before the unreachable replica counts as missing for repair.
const LASTING: Duration = Duration::from_secs(3);

impl ClusterState {
    /// Returns the links over which primaries cannot reach in-sync replicas that they need.
    #[must_use]
    pub fn broken_links(&self) -> &[BrokenLink] {
        &self.broken_links
    }

    /// Returns the broken links that block writes to `partition`. Empty if its primary reaches
    /// enough replicas.
    pub(crate) fn blocking_links<'a>(
        &'a self,
        partition: &'a Partition,
    ) -> impl Iterator<Item = &'a BrokenLink> {
        let links = self.links_of(partition);
        let reached = partition.in_sync().count() - links.clone().count();
        let is_blocked = reached < self.config.min_in_sync as usize;
        links.filter(move |_| is_blocked)
    }

    /// Returns the number of live in-sync replicas of `partition`, excluding replicas whose link
    /// from the primary stays broken. The replica on a slow node also counts if it has its data,
    /// because it returns to the ISR sooner than a repair would finish.
    #[must_use]
    pub fn usable_replicas(&self, partition: &Partition) -> usize {
        let lasts = |link: &&BrokenLink| link.reported_at.saturating_since(link.since) >= LASTING;
        let live = partition.in_sync().filter(|&node| self.is_live(node));
        let slow = self.live_slow_node().filter(|slow| {
            partition.primary.is_some()
                && partition.is_behind(slow.node)
                && !partition.has_lost_data(slow.node)
        });
        live.count() + usize::from(slow.is_some()) - self.links_of(partition).filter(lasts).count()
    }

    /// Returns whether a live node could take a new replica of `partition`.
    pub(crate) fn has_spare_node(&self, partition: &Partition) -> bool {
        let mut takers = self.nodes().filter(|node| node.takes_data());
        takers.any(|node| node.status.is_live() && !partition.is_member(node.raft_id))
    }

    pub(in crate::state) fn links_of<'a>(
        &'a self,
        partition: &'a Partition,
    ) -> impl Iterator<Item = &'a BrokenLink> + Clone {
        self.broken_links.iter().filter(|link| {
            partition.primary == Some(link.primary) && partition.is_in_sync(link.replica)
        })
    }

    /// Records that `primary` does not reach `replica`.
    pub(super) fn note_broken_link(&mut self, primary: RaftId, replica: RaftId, change: &Change) {
        if self.feature_level < LINKS_RECORDED {
            return;
        }
        let links = &mut self.broken_links;
        let is_it = |link: &BrokenLink| (link.primary, link.replica) == (primary, replica);
        let known = links.iter().position(is_it).map(|at| links.remove(at));
        links.push(BrokenLink {
            primary,
            replica,
            since: known.map_or(change.at, |known| known.since),
            reported_at: change.at,
            reported_in: change.index,
        });
    }

    /// Forgets the links that were not reported after the log index `until`.
    pub(in crate::state) fn expire_links(&mut self, until: LogIndex) {
        self.broken_links.retain(|link| link.reported_in > until);
    }
}
