//! [`PlanRecord::explain`]: explains a plan from its record.
//!
//! `pair.rs` finds the reasons for one partition on one node, `loads.rs` computes the figures.

use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::loads::Loads;
use super::pair;
use super::{ExplainError, Outcome, Placed, PlanRecord, Reason};
use crate::event::PlanTrigger;
use crate::id::{Epoch, NodeId, PartitionId, PlanId};
use crate::placement::ShareBound;
use crate::time::UnixMillis;

/// The result of [`PlanRecord::explain`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The id of the plan in the Raft log; `None` for a plan that was only computed.
    pub plan: Option<PlanId>,
    /// The epoch the plan was computed on.
    pub epoch: Epoch,
    /// When the plan was computed.
    pub at: UnixMillis,
    /// The kind of change that caused the plan.
    pub trigger: PlanTrigger,
    /// The node that caused the plan, if one did.
    pub trigger_node: Option<NodeId>,
    /// The number of replicas that the plan copies.
    pub moves: u32,
    /// The fewest moves that any placement within the same bounds needs, proven by the
    /// certificate; `None` without a valid certificate.
    pub minimum: Option<u32>,
    /// The reasons that concern the whole cluster or the requested nodes.
    pub reasons: Vec<Reason>,
    /// The reasons for the requested partition, one entry per node.
    pub placed: Vec<Placed>,
}

impl PlanRecord {
    /// Explains why `partition` is where it is, or why `node` holds its replicas. With both,
    /// explains why the partition is, or is not, on that node. With neither, explains every node.
    ///
    /// # Errors
    /// [`ExplainError`] when the record does not contain the partition or the node.
    pub fn explain(
        &self,
        partition: Option<PartitionId>,
        node: Option<&NodeId>,
    ) -> Result<Explanation, ExplainError> {
        let loads = Loads::new(self)?;
        let at = node.map(|node| self.position(node)).transpose()?;
        let mut reasons = Vec::new();
        self.explain_cluster(&loads, &mut reasons);
        let mut placed = Vec::new();
        if let Some(partition) = partition {
            let last = self.input.partition_count.saturating_sub(1);
            if partition.0 > last {
                return Err(ExplainError::UnknownPartition { partition, last });
            }
            self.explain_progress(partition, &mut reasons);
            match at {
                Some(at) => placed.push(pair::explain(self, &loads, partition, at)),
                None => {
                    let concerned = loads.concerned(partition);
                    placed.extend(
                        concerned
                            .into_iter()
                            .map(|at| pair::explain(self, &loads, partition, at)),
                    );
                }
            }
        }
        match (partition, at) {
            (_, Some(at)) => self.explain_node(&loads, at, partition.is_some(), &mut reasons),
            (None, None) => {
                for at in 0..self.input.nodes.len() {
                    self.explain_node(&loads, at, false, &mut reasons);
                }
            }
            (Some(_), None) => {}
        }
        Ok(Explanation {
            plan: self.plan,
            epoch: self.epoch,
            at: self.at,
            trigger: self.trigger,
            trigger_node: self.trigger_node.clone(),
            moves: self.placement.moves,
            minimum: self.verify().ok().map(|verdict| verdict.moves),
            reasons,
            placed,
        })
    }

    fn position(&self, node: &NodeId) -> Result<usize, ExplainError> {
        let found = self.find(node);
        found.ok_or_else(|| ExplainError::UnknownNode { node: node.clone() })
    }

    /// Adds the reasons that concern the whole cluster.
    fn explain_cluster(&self, loads: &Loads<'_>, reasons: &mut Vec<Reason>) {
        let flags = &self.placement.flags;
        if flags.fallback {
            reasons.push(Reason::Fallback);
        }
        let wanted = self.input.replication_factor;
        if loads.shares.factor < wanted {
            let nodes = loads.shares.factor;
            reasons.push(Reason::UnderReplicated { wanted, nodes });
        }
        let zones = loads.shares.zones;
        let per_zone = loads.shares.per_zone;
        if zones > 1 && per_zone > 1 {
            reasons.push(Reason::ZoneCap { zones, per_zone });
        }
        let paused = self.paused_work();
        reasons.extend(paused.map(|(work, partitions)| Reason::WorkPaused { work, partitions }));
        let permille = self.input.policy.tolerance_permille;
        if permille > 0 {
            reasons.push(Reason::Tolerance { permille });
        }
    }

    /// Adds whether `partition` is moving, paused or waiting.
    fn explain_progress(&self, partition: PartitionId, reasons: &mut Vec<Reason>) {
        if self.moving.binary_search(&partition).is_ok() {
            reasons.push(Reason::InFlight { partition });
        } else if let Some(work) = self.paused(partition) {
            reasons.push(Reason::Paused { partition, work });
        } else if self.waiting.binary_search(&partition).is_ok() {
            reasons.push(Reason::Waiting {
                partition,
                in_flight: u32::try_from(self.moving.len()).unwrap_or(u32::MAX),
                in_flight_limit: self.moves_in_flight,
                per_node_limit: self.moves_per_node,
            });
        }
    }

    /// Adds the reasons why the node at index `at` is empty, or holds as many replicas as it does.
    /// `of_copy` is set if the explanation also has the reasons for one of the node's replicas.
    fn explain_node(&self, loads: &Loads<'_>, at: usize, of_copy: bool, reasons: &mut Vec<Reason>) {
        let known = &self.input.nodes[at];
        let node = || known.id.clone();
        if let Some(cause) = self.cause(at) {
            reasons.push(Reason::TakesNothing {
                node: node(),
                cause,
            });
        }
        let Some(share) = loads.fair.nodes[at] else {
            return;
        };
        let before = loads.before[at];
        let after = loads.after[at];
        // A plan may replace some replicas of a node that is down. Only the remaining replicas wait
        // for the node to return.
        if self.is_awaited(at) && after == before && !of_copy {
            reasons.push(Reason::AwaitsReturn { node: node() });
        }
        reasons.push(Reason::Share {
            node: node(),
            weight: known.weight,
            weights: loads.fair.weights,
            replicas: loads.fair.replicas,
            before,
            after,
            floor: share.floor,
            ceil: share.ceil,
        });
        if share.bound != ShareBound::Weight {
            reasons.push(Reason::BoundShare {
                node: node(),
                by_weight: share.by_weight,
                floor: share.floor,
                ceil: share.ceil,
                bound: share.bound,
                zone: String::from(&*known.zone),
                zone_nodes: share.zone_nodes,
                zone_least: share.zone_least,
                zone_most: share.zone_most,
            });
        }
        if share.floor + 1 == share.ceil {
            let holders = loads.ceil_holders();
            if after == share.ceil {
                reasons.push(Reason::CeilUnit {
                    node: node(),
                    ceil: share.ceil,
                    holders,
                    kept: before >= share.ceil,
                });
            } else if after == share.floor && holders > 0 {
                reasons.push(Reason::FloorUnit {
                    node: node(),
                    floor: share.floor,
                    holders,
                });
            }
        }
        if share.pinned > 0 && self.paused.is_empty() {
            reasons.push(Reason::Pinned {
                node: node(),
                partitions: share.pinned,
            });
        }
        if known.may_be_primary && known.reluctance > 0 {
            reasons.push(Reason::FewerPrimaries {
                node: node(),
                halvings: known.reluctance,
            });
        }
        if known.may_be_primary && !self.input.preferred.is_empty() {
            // The balancer decides how many primaries the node has.
            return;
        }
        reasons.push(if known.may_be_primary {
            Reason::Primaries {
                node: node(),
                before: loads.led_before[at],
                after: loads.led_after[at],
                floor: share.primaries_floor,
                ceil: share.primaries_ceil,
            }
        } else {
            Reason::MayNotBePrimary { node: node() }
        });
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        let all = self.reasons.iter();
        for reason in all {
            write!(f, "{separator}{reason}")?;
            separator = "\n";
        }
        let moves = |placed: &Placed| matches!(placed.outcome, Outcome::Added | Outcome::Dropped);
        if self.plan.is_none() && self.placed.iter().any(moves) {
            let text = "The following has not happened. A plan would do it now:";
            write!(f, "{separator}{text}")?;
            separator = "\n";
        }
        let mut pinned = BTreeSet::new();
        for reason in self.placed.iter().flat_map(|placed| &placed.reasons) {
            // Every member of the row has this reason, so print it only once.
            if matches!(reason, Reason::PinnedRow { partition } if !pinned.insert(*partition)) {
                continue;
            }
            write!(f, "{separator}{reason}")?;
            separator = "\n";
        }
        Ok(())
    }
}
