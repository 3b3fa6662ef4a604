//! Adaptive concurrency limit for transfers: more while they finish quickly, fewer when they slow
//! down.
//!
//! A transfer that finishes within [`QUICK`] was small, and the nodes can take more. A slower one
//! shows that hooks, disk or network are busy: more transfers would only queue. The limits that an
//! operator sets are upper bounds for all windows; `start` applies both.
//!
//! A transfer counts in three windows: the cluster's, the receiving node's and the source node's.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::id::{PartitionId, RaftId, StageId};
use crate::state::ClusterState;
use crate::time::Instant;

/// A transfer that takes no longer than this grows the windows.
const QUICK: Duration = Duration::from_secs(1);

/// After this time without any transfer, the windows return to their initial size, because the next
/// transfers may be larger.
const IDLE: Duration = Duration::from_secs(10);

/// The smallest window of the cluster. It keeps slow transfers from blocking all others.
const CLUSTER_LEAST: u32 = 64;

/// The smallest window of a node.
const NODE_LEAST: u32 = 32;

/// The current limit on concurrent transfers, for a node or for the cluster.
#[derive(Clone, Copy, Debug)]
struct Window {
    size: u32,
    least: u32,
    halved_at: Option<Instant>,
}

impl Window {
    const fn new(least: u32) -> Self {
        Self {
            size: least,
            least,
            halved_at: None,
        }
    }

    /// Updates the window with a transfer that began at `began`, and that has `ended` at `now` or
    /// is still in progress. The window never exceeds `most`, so that it shrinks quickly when
    /// transfers slow down.
    fn observe(&mut self, began: Instant, ended: bool, now: Instant, most: u32) {
        if now.saturating_since(began) <= QUICK {
            let grown = self.size + u32::from(ended);
            self.size = grown.min(most.max(self.least));
        } else if self.halved_at.is_none_or(|at| at <= began) {
            // Copies that began before the window was halved do not halve it again.
            self.size = (self.size / 2).max(self.least);
            self.halved_at = Some(now);
        }
    }
}

/// The windows of the cluster and of its nodes, as the leader sees copies begin and end.
#[derive(Debug)]
pub(super) struct Windows {
    cluster: Window,
    nodes: BTreeMap<RaftId, Window>,
    /// The copies under way: when this leader first saw each, and the node that serves it.
    copies: BTreeMap<(PartitionId, StageId, RaftId), (Instant, Option<RaftId>)>,
    /// When a copy was last under way.
    busy_at: Instant,
}

impl Default for Windows {
    fn default() -> Self {
        Self {
            cluster: Window::new(CLUSTER_LEAST),
            nodes: BTreeMap::new(),
            copies: BTreeMap::new(),
            busy_at: Instant::ZERO,
        }
    }
}

impl Windows {
    /// Returns how many partitions may copy at once.
    pub(super) const fn cluster(&self) -> u32 {
        self.cluster.size
    }

    /// Returns how many transfers `node` may receive at once. It may serve the same number as a
    /// source.
    pub(super) fn node(&self, node: RaftId) -> u32 {
        self.nodes
            .get(&node)
            .map_or(NODE_LEAST, |window| window.size)
    }

    /// Updates the windows with the copies that are under way in `state`.
    pub(super) fn observe(&mut self, state: &ClusterState, now: Instant) {
        let mut copies = BTreeMap::new();
        for (id, partition) in state.partitions().moving() {
            for joining in partition.joining().iter().filter(|joining| !joining.synced) {
                let copy = (id, joining.stage, joining.node);
                let known = self.copies.remove(&copy);
                let source = joining.source.or(partition.primary);
                copies.insert(copy, known.unwrap_or((now, source)));
            }
        }
        let ended = core::mem::replace(&mut self.copies, copies);
        if !ended.is_empty() || !self.copies.is_empty() {
            self.busy_at = now;
        } else if now.saturating_since(self.busy_at) > IDLE {
            self.cluster = Window::new(CLUSTER_LEAST);
            self.nodes.clear();
        }
        let ended = ended.into_iter().map(|(copy, seen)| (copy, seen, true));
        let open = self.copies.iter();
        let config = state.config();
        let open = open.map(|(&copy, &seen)| (copy, seen, false));
        for ((_, _, target), (began, source), ended) in ended.chain(open) {
            self.cluster
                .observe(began, ended, now, config.moves_in_flight);
            for node in [Some(target), source].into_iter().flatten() {
                let window = self.nodes.entry(node);
                let window = window.or_insert(Window::new(NODE_LEAST));
                window.observe(began, ended, now, config.moves_per_node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Instant {
        Instant::from_millis(ms)
    }

    #[test]
    fn a_window_doubles_with_every_round_of_quick_copies_and_halves_once_when_they_slow_down() {
        let mut window = Window::new(32);
        for round in 0..4 {
            for _ in 0..window.size {
                window.observe(at(round * 100), true, at(round * 100 + 90), 4_096);
            }
        }
        assert_eq!(window.size, 32 << 4);
        // All copies of one round are slow: the window halves only once.
        for _ in 0..100 {
            window.observe(at(400), false, at(1_500), 4_096);
        }
        assert_eq!(window.size, 32 << 3);
        window.observe(at(1_500), true, at(2_600), 4_096);
        assert_eq!(window.size, 32 << 2);
        for began in [3_000, 5_000, 7_000, 9_000] {
            window.observe(at(began), true, at(began + 1_001), 4_096);
        }
        assert_eq!(window.size, 32, "some copies are always under way");
    }

    #[test]
    fn copies_under_way_do_not_open_a_window() {
        let mut window = Window::new(32);
        window.observe(at(0), false, at(500), 4_096);
        assert_eq!(window.size, 32);
    }

    #[test]
    fn a_window_opens_no_further_than_the_operator_allows() {
        let mut window = Window::new(32);
        (0..1_000).for_each(|_| window.observe(at(0), true, at(1), 100));
        assert_eq!(window.size, 100);
    }
}
