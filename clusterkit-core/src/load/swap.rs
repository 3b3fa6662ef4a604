//! Swaps: two nodes exchange a heavy and a light replica. `round.rs` tries them last, because they
//! copy data.
//!
//! No node's number of replicas changes, and no row loses its spread over zones. So a plan has no
//! reason to undo a swap.

use alloc::vec::Vec;
use core::cmp::Reverse;

use super::round::Balancer;
use super::{LoadStep, StepCause, permille};
use crate::collections::SharedSort as _;
use crate::coordinator::{compute, plan_request};
use crate::id::{PartitionId, RaftId};
use crate::partition::{Partition, Stage};
use crate::placement::{PlacementStrategy, Rows};
use crate::planted;
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// How many replicas of a node, and how many other nodes, are tried.
const TRIES: usize = 8;

/// The minimum load that is worth a swap, in millionths of the node's level (its load in a balanced
/// cluster).
const LOAD_MIN: u64 = 20_000;

/// The loads of the two nodes must differ by at least this percentage of the load that a swap
/// moves.
const MARGIN: u64 = 150;

/// After a swap, the receiver's disk must be at most this full, in permille, or emptier than
/// before.
const FILL_MAX: u32 = 800;

/// A node whose disk is fuller than this, in permille, swaps a large replica for a small one.
const FILL_HIGH: u32 = 850;

/// Returns whether `partition` keeps its spread over zones if its replica on `from` moves to `to`.
pub(super) fn keeps_spread(
    state: &ClusterState,
    partition: &Partition,
    from: RaftId,
    to: RaftId,
) -> bool {
    let domain = state.failure_domains();
    let zone = |node| state.node(node).map(|node| domain(node));
    let others = || partition.members().filter(|member| *member != from);
    let neighbours = |node| others().filter(|other| zone(*other) == zone(node)).count();
    neighbours(to) <= neighbours(from)
}

impl Balancer<'_> {
    /// Lets each node whose disk fills up swap its largest replica for the smallest one of the
    /// emptiest node.
    pub(super) fn swap_for_disks(&mut self) {
        let fill =
            |balancer: &Self, node: usize| balancer.book.fill(balancer.table.nodes[node].id, 0);
        let known = self
            .members()
            .filter_map(|node| Some((fill(self, node)?, node)));
        let mut nodes: Vec<(u32, usize)> = known.collect();
        nodes.order();
        for &(before, from) in nodes.iter().rev().take_while(|entry| entry.0 > FILL_HIGH) {
            let size = |partition: PartitionId| self.book.size(partition).unwrap_or(0);
            let mut largest = self.movable(from);
            largest.order_by_key(|partition| Reverse(size(*partition)));
            let others = || {
                nodes
                    .iter()
                    .filter(|entry| !self.swapped.contains(&entry.1))
            };
            let pairs = largest.iter().take(TRIES);
            let mut pairs =
                pairs.flat_map(|heavy| others().take(TRIES).map(move |to| (*heavy, *to)));
            let found = pairs.find_map(|(heavy, (other, to))| {
                let light = self
                    .counterparts(heavy, from, to)
                    .min_by_key(|partition| size(*partition))?;
                let helps = size(heavy) > 2 * size(light) && self.has_room(heavy, light, from, to);
                helps.then_some((heavy, light, to, other))
            });
            let Some((heavy, light, to, other)) = found else {
                continue;
            };
            let step = |partition, from, to, (source, target)| {
                let mut step = self.step_for_load(partition, from, to, true);
                let capacity = self.book.disks.get(&step.from).map_or(0, |disk| disk.1);
                step.figures = [permille(size(partition), capacity), source, target];
                step.cause = StepCause::Disk;
                step
            };
            let steps = [
                step(heavy, from, to, (before, other)),
                step(light, to, from, (other, before)),
            ];
            self.swap(steps, from, to);
        }
    }

    /// Takes the swap that does most to lower the load of `from`.
    pub(super) fn swap_for_load(&mut self, from: usize) {
        let mut hottest = self.movable(from);
        hottest.sort_by_cached_key(|partition| Reverse(self.moved_with(*partition, from).mean));
        let mut others: Vec<usize> = self
            .members()
            .filter(|node| !self.swapped.contains(node))
            .collect();
        others.sort_by_cached_key(|node| self.busyness(*node));
        let mut best = None;
        let mut lacks_room = false;
        for &heavy in hottest.iter().take(TRIES) {
            let load = self.moved_with(heavy, from);
            for &to in others.iter().take(TRIES) {
                let cost = |partition: &PartitionId| {
                    (
                        self.moved_with(*partition, to).mean,
                        self.book.size(*partition),
                    )
                };
                let Some(light) = self.counterparts(heavy, from, to).min_by_key(cost) else {
                    continue;
                };
                let back = self.moved_with(light, to);
                let mut net = load;
                net.mean = load.mean.saturating_sub(back.mean);
                let pairs = net.samples.iter_mut().zip(back.samples);
                pairs.for_each(|(net, back)| *net = net.saturating_sub(back));
                let is_large =
                    self.relative(from, net.mean) >= LOAD_MIN && 2 * net.mean >= load.mean;
                match self.gain(&net, MARGIN, from, to).filter(|_| is_large) {
                    Some(_) if !self.has_room(heavy, light, from, to) => lacks_room = true,
                    gain => best = best.max(gain.map(|gain| (gain, heavy, light, to))),
                }
            }
        }
        if let Some((_, heavy, light, to)) = best {
            let steps = [(heavy, from, to), (light, to, from)];
            self.swap(
                steps.map(|step| self.step_for_load(step.0, step.1, step.2, true)),
                from,
                to,
            );
        } else if lacks_room {
            self.without_room.insert(from);
        }
    }

    fn swap(&mut self, steps: [LoadStep; 2], from: usize, to: usize) {
        self.swapped.extend([from, to]);
        planted!(SwapIsOneWay => return self.take(steps[0]));
        steps.into_iter().for_each(|step| self.take(step));
    }

    /// Returns the partitions whose replica on `node` may be swapped.
    fn movable(&self, node: usize) -> Vec<PartitionId> {
        let id = self.table.nodes[node].id;
        let is_movable = |(partition, record): &(PartitionId, &Partition)| {
            record.is_member(id)
                && record.stage == Stage::Stable
                && record.behind.is_empty()
                && self.state.handover(*partition).is_none()
                && !self.resting.contains(partition)
                && !self.swapped.contains(&node)
        };
        let movable = self.state.partitions_by_id().filter(is_movable);
        movable.map(|entry| entry.0).collect()
    }

    /// Returns the replicas of `to` that it may give to `from` in exchange for `heavy`.
    fn counterparts(
        &self,
        heavy: PartitionId,
        from: usize,
        to: usize,
    ) -> impl Iterator<Item = PartitionId> + '_ {
        let fits = move |partition, from: usize, to: usize| {
            let from = self.table.nodes[from].id;
            let to = self.table.nodes[to].id;
            let record = self.state.partition(partition);
            record.is_some_and(|record| {
                !record.is_member(to) && keeps_spread(self.state, record, from, to)
            })
        };
        let offered = if fits(heavy, from, to) {
            Some(self.movable(to))
        } else {
            None
        };
        offered
            .into_iter()
            .flatten()
            .filter(move |partition| fits(*partition, to, from))
    }

    /// Returns whether both nodes have room for the swap. An unknown size prevents the swap, unless
    /// no node reports its disk usage.
    fn has_room(&self, heavy: PartitionId, light: PartitionId, from: usize, to: usize) -> bool {
        planted!(SwapIgnoresDisks => return true);
        let fits = |node: usize, comes, goes| {
            let id = self.table.nodes[node].id;
            let comes = self.book.size(comes)?;
            let goes = self.book.size(goes)?;
            let (used, capacity) = *self.book.disks.get(&id)?;
            // During the swap, the node holds both replicas.
            let has_both = used.saturating_add(comes) < capacity;
            let ends_well = comes < goes || self.book.fill(id, comes - goes)? <= FILL_MAX;
            Some(has_both && ends_well)
        };
        let are_known = !self.book.disks.is_empty();
        !are_known || (fits(to, heavy, light), fits(from, light, heavy)) == (Some(true), Some(true))
    }

    /// Returns whether a plan would move more replicas after the steps than before them, as a plan
    /// of a hash ring does.
    pub(super) fn is_undone_by(&self, strategy: &dyn PlacementStrategy, at: UnixMillis) -> bool {
        planted!(SwapIsOneWay => return false);
        let has_swaps = self.steps.iter().any(|step| step.is_copy);
        let request = if has_swaps {
            plan_request(self.state, 0, at)
        } else {
            None
        };
        let Some(mut request) = request else {
            return has_swaps;
        };
        let before = compute(&request.input, strategy);
        let position = |node| u16::try_from(request.members.binary_search(&node).ok()?).ok();
        let mut rows = Rows::new();
        for (index, row) in request.input.current.iter().enumerate() {
            let step = self
                .steps
                .iter()
                .find(|step| step.is_copy && step.partition.index() == index);
            let moved = step.and_then(|step| position(step.from).zip(position(step.to)));
            let node = |&node: &u16| {
                moved
                    .filter(|pair| pair.0 == node)
                    .map_or(node, |pair| pair.1)
            };
            rows.push(&row.iter().map(node).collect::<Vec<_>>());
        }
        request.input.current = rows;
        match (before, compute(&request.input, strategy)) {
            (Ok(before), Ok(after)) => after.0.moves > before.0.moves,
            _ => true,
        }
    }
}
