//! Replicas, primaries and shares of every node, before and after a plan.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use super::{ExplainError, PlanRecord};
use crate::id::PartitionId;
use crate::placement::{self, NodeShare, Rows, Shares};

/// Loads and shares, indexed by position in the record's input.
pub(super) struct Loads<'a> {
    record: &'a PlanRecord,
    /// The shares that bound the plan. While work is paused, a node's share is the number of
    /// replicas that it holds.
    pub(super) shares: Shares,
    /// The shares that the nodes should hold if there were no outages and no paused work.
    pub(super) fair: Shares,
    /// Whether some new replicas wait for absent nodes. Those nodes then count as present.
    pub(super) awaits: bool,
    /// Replicas per node before and after the plan.
    pub(super) before: Vec<u32>,
    pub(super) after: Vec<u32>,
    /// Primaries per node before and after the plan.
    pub(super) led_before: Vec<u32>,
    pub(super) led_after: Vec<u32>,
}

impl<'a> Loads<'a> {
    pub(super) fn new(record: &'a PlanRecord) -> Result<Self, ExplainError> {
        let nodes = record.input.nodes.len();
        let (before, led_before) = count(&record.input.current, nodes);
        let (after, led_after) = count(&record.placement.rows, nodes);
        let awaits = record.awaits();
        let shares = if awaits {
            placement::shares(&record.input.awaiting())
        } else {
            placement::shares(&record.input)
        };
        let shares = shares.map_err(ExplainError::Input)?;
        let held = record.paused.iter().map(|(partition, _)| partition.index());
        let undisturbed = record.input.undisturbed(held);
        let fair = if undisturbed == record.input {
            shares.clone()
        } else {
            placement::shares(&undisturbed).map_err(ExplainError::Input)?
        };
        Ok(Self {
            record,
            shares,
            fair,
            awaits,
            before,
            after,
            led_before,
            led_after,
        })
    }

    /// Returns how many nodes have a fractional share and hold one replica more than the floor of
    /// that share.
    pub(super) fn ceil_holders(&self) -> u32 {
        let above = |(share, &load): (&Option<NodeShare>, &u32)| {
            share.is_some_and(|share| share.floor + 1 == share.ceil && load == share.ceil)
        };
        let holders = self.fair.nodes.iter().zip(&self.after);
        u32::try_from(holders.filter(|&holder| above(holder)).count()).unwrap_or(u32::MAX)
    }

    /// Returns the nodes that have or had `partition`: new members first, then former ones.
    pub(super) fn concerned(&self, partition: PartitionId) -> Vec<usize> {
        let at = partition.index();
        let rows = &self.record.placement.rows;
        let mut nodes: Vec<usize> = rows.members(at).map(usize::from).collect();
        for node in self.record.input.current.members(at) {
            let node = usize::from(node);
            if node < self.record.input.nodes.len() && !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        nodes
    }

    /// Returns the zone of the node at `at`, and how many members of the row of `partition` in
    /// `rows` are in that zone.
    pub(super) fn zone_count(&self, rows: &Rows, partition: usize, at: usize) -> (String, u32) {
        let zone = &self.record.input.nodes[at].zone;
        let same = rows.members(partition).filter(|&node| {
            let other = self.record.input.nodes.get(usize::from(node));
            other.is_some_and(|other| other.zone == *zone && other.is_eligible())
        });
        (
            String::from(&**zone),
            u32::try_from(same.count()).unwrap_or(u32::MAX),
        )
    }

    /// Returns how many members of the current row of `partition` still take data.
    pub(super) fn keepable(&self, partition: usize) -> u32 {
        let row = self.record.input.current.members(partition);
        let kept = row.filter(|&node| {
            let node = self.record.input.nodes.get(usize::from(node));
            node.is_some_and(|node| node.is_eligible())
        });
        u32::try_from(kept.count()).unwrap_or(u32::MAX)
    }
}

/// Counts replicas and primaries per node; members beyond `nodes` are ignored.
fn count(rows: &Rows, nodes: usize) -> (Vec<u32>, Vec<u32>) {
    let mut held = vec![0; nodes];
    let mut led = vec![0; nodes];
    for partition in 0..rows.len() {
        for node in rows.members(partition) {
            if let Some(count) = held.get_mut(usize::from(node)) {
                *count += 1;
            }
        }
        if let Some(primary) = rows.primary(partition)
            && let Some(count) = led.get_mut(usize::from(primary))
        {
            *count += 1;
        }
    }
    (held, led)
}
