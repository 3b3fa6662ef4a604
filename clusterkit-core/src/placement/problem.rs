//! The input in dense form: eligible nodes by id, numbered zones, cleaned rows.
//!
//! The solver works with *ranks*: positions in the list of eligible nodes sorted by id. It
//! therefore never sees the order of the input, unknown indices, repeated members or members that
//! must leave. [`targets`](super::targets) computes the shares.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use super::input::{Availability, PlacementInput, PlacementNode};
use super::mix::{mix, node_key};
use super::rows::{NO_NODE, Rows};

/// A placement problem in dense form.
#[derive(Debug)]
pub(super) struct Problem<'a> {
    pub(super) input: &'a PlacementInput,
    /// Position in the input of every rank.
    pub(super) position: Vec<u16>,
    /// Rank of every position, [`NO_NODE`] when it is not eligible.
    pub(super) rank: Vec<u16>,
    pub(super) weight: Vec<u32>,
    pub(super) may_be_primary: Vec<bool>,
    /// Whether a rank is absent: it keeps its replicas and receives no new ones.
    pub(super) absent: Vec<bool>,
    /// Whether absent nodes count as present, so that copies wait for them.
    pub(super) awaits: bool,
    /// A stable pseudo-random key of every rank, from the node's id and the salt.
    pub(super) key: Vec<u64>,
    salt: u64,
    /// The zone of every rank. Invariant: below `zones`, and every zone has a node.
    pub(super) zone: Vec<u16>,
    pub(super) zones: usize,
    /// Replicas that a row will have: the replication factor, or fewer if there are fewer nodes.
    pub(super) factor: usize,
    pub(super) partitions: usize,
    /// Partitions to be placed, ascending. The others are frozen.
    pub(super) free: Vec<u32>,
    /// Replicas in frozen rows per rank.
    pub(super) fixed: Vec<u32>,
    /// For each rank, the maximum number of replicas in free rows: one per partition or, for an
    /// absent node, the number that it already holds.
    pub(super) most: Vec<u32>,
    /// The current rows in ranks, primary first, without repetition; only eligible members.
    pub(super) held: Rows,
    /// The hint in the same form, empty when there is none.
    pub(super) home: Rows,
}

impl<'a> Problem<'a> {
    /// Creates the problem from a validated input.
    pub(super) fn new(input: &'a PlacementInput) -> Self {
        Self::with(input, false)
    }

    /// Creates the problem from a validated input, with absent nodes counted as present.
    pub(super) fn awaiting(input: &'a PlacementInput) -> Self {
        Self::with(input, true)
    }

    fn with(input: &'a PlacementInput, awaits: bool) -> Self {
        let position: Vec<u16> = by_id(input)
            .into_iter()
            .filter(|&at| input.nodes[usize::from(at)].is_eligible())
            .collect();
        let mut rank = vec![NO_NODE; input.nodes.len()];
        for (at, &node) in (0u16..).zip(&position) {
            rank[usize::from(node)] = at;
        }
        let nodes = || position.iter().map(|&at| &input.nodes[usize::from(at)]);
        let (zone, zones) = number_zones(input, &position);
        let partitions = input.partition_count as usize;
        let held = in_ranks(&input.current, &rank, partitions);
        let home = if input.home.is_empty() {
            Rows::new()
        } else {
            in_ranks(&input.home, &rank, partitions)
        };
        let absent: Vec<bool> = nodes().map(|node| node.is_absent() && !awaits).collect();
        let mut fixed = vec![0; position.len()];
        let mut kept = vec![0; position.len()];
        let mut free = Vec::with_capacity(partitions);
        for partition in 0..input.partition_count {
            let index = partition as usize;
            let count = if input.is_frozen(index) {
                &mut fixed
            } else {
                &mut kept
            };
            for node in held.members(index) {
                count[usize::from(node)] += 1;
            }
            if !input.is_frozen(index) {
                free.push(partition);
            }
        }
        let all = u32::try_from(free.len()).expect("invariant: partition counts fit u32");
        let most = kept.iter().zip(&absent);
        let most = most.map(|(&kept, &absent)| if absent { kept } else { all });
        Self {
            weight: nodes().map(|node| node.weight).collect(),
            may_be_primary: nodes().map(|node| node.may_be_primary).collect(),
            most: most.collect(),
            absent,
            awaits,
            key: keys(input, &position, input.policy.salt),
            salt: input.policy.salt,
            factor: position.len().min(input.replication_factor as usize),
            input,
            rank,
            zone,
            zones,
            partitions,
            free,
            fixed,
            held,
            home,
            position,
        }
    }

    /// Returns the number of eligible nodes.
    pub(super) fn nodes(&self) -> usize {
        self.position.len()
    }

    /// Returns the node of `rank`.
    pub(super) fn node(&self, rank: usize) -> &PlacementNode {
        &self.input.nodes[usize::from(self.position[rank])]
    }

    /// Returns whether `rank` may receive replicas that it does not have.
    pub(super) fn takes_new(&self, rank: usize) -> bool {
        !self.absent[rank]
    }

    /// Returns an arbitrary but reproducible number for `a` and `b`.
    pub(super) fn toss(&self, a: u64, b: u64) -> u64 {
        mix(a ^ self.salt, b)
    }

    /// Changes all tie-breaks, in a reproducible way.
    pub(super) fn toss_again(&mut self, attempt: u64) {
        self.salt = mix(self.input.policy.salt, attempt);
        self.key = keys(self.input, &self.position, self.salt);
    }

    /// Returns the frozen primary of `partition` as a position, when the partition is frozen and
    /// the primary still exists.
    pub(super) fn pinned_primary(&self, partition: usize) -> Option<u16> {
        let primary = self.input.current.primary(partition)?;
        let node = self.input.nodes.get(usize::from(primary))?;
        if self.input.is_frozen(partition) && node.availability != Availability::Excluded {
            Some(primary)
        } else {
            None
        }
    }
}

fn keys(input: &PlacementInput, position: &[u16], salt: u64) -> Vec<u64> {
    let id = |&at: &u16| input.nodes[usize::from(at)].id.as_str();
    position
        .iter()
        .map(|at| mix(node_key(id(at)), salt))
        .collect()
}

/// Returns all positions in the order of the ids.
pub(super) fn by_id(input: &PlacementInput) -> Vec<u16> {
    let mut order: Vec<u16> = (0u16..).take(input.nodes.len()).collect();
    order.sort_unstable_by_key(|&at| &input.nodes[usize::from(at)].id);
    order
}

fn number_zones(input: &PlacementInput, position: &[u16]) -> (Vec<u16>, usize) {
    if input.policy.ignore_zones {
        return (vec![0; position.len()], 1);
    }
    let text = |at: &u16| &*input.nodes[usize::from(*at)].zone;
    let mut number: BTreeMap<&str, u16> = position.iter().map(|at| (text(at), 0)).collect();
    for (index, entry) in (0u16..).zip(number.values_mut()) {
        *entry = index;
    }
    let zone = position.iter().map(|at| number[text(at)]).collect();
    (zone, number.len().max(1))
}

/// Translates rows of positions into rows of ranks, without unknown and repeated members.
fn in_ranks(rows: &Rows, rank: &[u16], partitions: usize) -> Rows {
    let mut table = Rows::with_capacity(partitions, rows.total() / partitions.max(1) + 1);
    let mut seen = vec![u32::MAX; rank.len()];
    let mut others = Vec::new();
    for partition in 0..partitions {
        let stamp = u32::try_from(partition).expect("invariant: partition counts fit u32");
        let mut primary = None;
        others.clear();
        for (place, &node) in rows.row(partition).iter().enumerate() {
            let at = rank.get(usize::from(node)).copied().unwrap_or(NO_NODE);
            if at == NO_NODE || seen[usize::from(node)] == stamp {
                continue;
            }
            seen[usize::from(node)] = stamp;
            match place {
                0 => primary = Some(at),
                _ => others.push(at),
            }
        }
        table.push_with_primary(primary, others.iter().copied());
    }
    table
}
