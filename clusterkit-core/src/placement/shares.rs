//! Fair shares in terms of the input: the bounds of every node's load, and what determines them.
//!
//! `targets` computes the same bounds for the solver. This file is used to explain and preview
//! plans. `verify` does not use it: it computes the shares a second time.

use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::input::{PlacementError, PlacementInput};
use super::problem::Problem;
use super::targets::targets;

/// Reason why a node's share differs from its plain share by weight.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ShareBound {
    /// No reason: the share follows from the weight.
    #[default]
    Weight,
    /// A node holds a partition at most once: the share is capped at one replica of each partition.
    OnePerPartition,
    /// The node is absent: the share is capped at the replicas it has.
    AsHeld,
    /// The zone must hold a minimum number of replicas of every partition, so its nodes hold more.
    ZoneLeast,
    /// The zone may hold only a limited number of replicas of a partition, so its nodes hold less.
    ZoneMost,
    /// Other nodes cannot take their full share, so this node takes more.
    RestOfOthers,
    /// Other nodes must hold more than their share, so less is left for this node.
    LeftByOthers,
}

/// The share of one node. All counts are replicas or partitions of the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeShare {
    /// The fewest replicas it should hold.
    pub floor: u32,
    /// The most replicas it should hold.
    pub ceil: u32,
    /// The replicas it holds in pinned partitions, part of `floor` and `ceil`.
    pub pinned: u32,
    /// The floor of its plain share by weight: `replicas * weight / weights`.
    pub by_weight: u32,
    /// The reason why the node's share differs from its plain share by weight.
    pub bound: ShareBound,
    /// The fewest partitions it should be primary of.
    pub primaries_floor: u32,
    /// The most partitions it should be primary of.
    pub primaries_ceil: u32,
    /// The number of nodes in its zone that take a share, itself included.
    pub zone_nodes: u32,
    /// The fewest replicas of a partition that its zone must hold.
    pub zone_least: u32,
    /// The most replicas of a partition that its zone may hold.
    pub zone_most: u32,
}

/// The shares of all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Shares {
    /// One entry per position in [`PlacementInput::nodes`]; `None` for a node that takes no share.
    pub nodes: Vec<Option<NodeShare>>,
    /// The replicas every partition has: the factor, or fewer when there are fewer nodes.
    pub factor: u32,
    /// The replicas of all partitions together.
    pub replicas: u64,
    /// The weights of all nodes that take a share, together.
    pub weights: u64,
    /// The number of zones with a node that takes a share.
    pub zones: u32,
    /// How many replicas of a partition one zone may hold.
    pub per_zone: u32,
}

/// Computes how many replicas and primaries every node should hold.
///
/// # Errors
/// [`PlacementError`] when the input is beyond a limit.
pub fn shares(input: &PlacementInput) -> Result<Shares, PlacementError> {
    input.validate()?;
    let problem = Problem::new(input);
    let targets = targets(&problem);
    let small = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
    let weights: u64 = problem.weight.iter().map(|&weight| u64::from(weight)).sum();
    let replicas = problem.partitions as u64 * problem.factor as u64;
    let mut zone_nodes = alloc::vec![0u32; problem.zones];
    for &zone in &problem.zone {
        zone_nodes[usize::from(zone)] += 1;
    }
    let mut nodes = alloc::vec![None; input.nodes.len()];
    for rank in 0..problem.nodes() {
        if problem.factor == 0 {
            break;
        }
        let zone = usize::from(problem.zone[rank]);
        let fixed = problem.fixed[rank];
        let cap = problem.most[rank];
        let weight = u128::from(problem.weight[rank]);
        let plain = u128::from(replicas) * weight;
        let by_weight = plain / u128::from(weights.max(1));
        let common = targets.level;
        let own = targets.zone_level[zone];
        let mine = own.0 * common.1;
        let all = common.0 * own.1;
        // Compares the share, pinned replicas included, with the plain share. Both are fractions,
        // so they are cross-multiplied.
        let risen = (weight * own.0).max(u128::from(fixed) * own.1);
        let share = risen.min((u128::from(fixed) + u128::from(cap)) * own.1);
        let actual = share * u128::from(weights);
        let fair = plain * own.1;
        let bound = if risen > share && problem.absent[rank] {
            ShareBound::AsHeld
        } else if targets.floor[rank] == cap && risen > share {
            ShareBound::OnePerPartition
        } else if mine > all {
            ShareBound::ZoneLeast
        } else if mine < all {
            ShareBound::ZoneMost
        } else if actual > fair {
            ShareBound::RestOfOthers
        } else if actual < fair {
            ShareBound::LeftByOthers
        } else {
            ShareBound::Weight
        };
        nodes[usize::from(problem.position[rank])] = Some(NodeShare {
            floor: fixed + targets.floor[rank],
            ceil: fixed + targets.ceil[rank],
            pinned: fixed,
            by_weight: u32::try_from(by_weight).unwrap_or(u32::MAX),
            bound,
            primaries_floor: targets.primaries_floor[rank],
            primaries_ceil: targets.primaries_ceil[rank],
            zone_nodes: zone_nodes[zone],
            zone_least: u32::from(targets.zone_least[zone]),
            zone_most: u32::from(targets.zone_most[zone]),
        });
    }
    Ok(Shares {
        nodes,
        factor: small(problem.factor),
        replicas,
        weights,
        zones: match problem.nodes() {
            0 => 0,
            _ => small(problem.zones),
        },
        per_zone: targets.per_zone,
    })
}
