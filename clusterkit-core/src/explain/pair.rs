//! Explains why a partition is on a node, comes to it, leaves it, or is not on it.
//!
//! The functions compare the input of the plan with its result. They check the causes in the order
//! in which placement weighs them: members that no longer take data, missing replicas, zones,
//! shares, and finally chains of moves. [`Reason::WouldCost`] is given only if the certificate
//! proves it.

use alloc::vec::Vec;

use super::loads::Loads;
use super::{Outcome, Placed, PlanRecord, Reason};
use crate::collections::SharedSort as _;
use crate::event::Role;
use crate::id::PartitionId;
use crate::placement::Rows;

/// Explains `partition` on the node at position `at`.
pub(super) fn explain(
    record: &PlanRecord,
    loads: &Loads<'_>,
    partition: PartitionId,
    at: usize,
) -> Placed {
    let pair = Pair {
        record,
        loads,
        partition,
        row: partition.index(),
        at,
    };
    let before = &record.input.current;
    let after = &record.placement.rows;
    let outcome = match (pair.on(before), pair.on(after)) {
        (true, true) => Outcome::Kept,
        (false, true) => Outcome::Added,
        (true, false) => Outcome::Dropped,
        (false, false) => Outcome::Absent,
    };
    let mut reasons = Vec::new();
    match outcome {
        _ if record.input.is_frozen(pair.row) => reasons.push(match record.paused(partition) {
            Some(work) => Reason::Paused { partition, work },
            None => Reason::PinnedRow { partition },
        }),
        Outcome::Kept => pair.kept(&mut reasons),
        Outcome::Added => pair.added(&mut reasons),
        Outcome::Dropped => pair.dropped(&mut reasons),
        Outcome::Absent => pair.absent(&mut reasons),
    }
    pair.explain_primary(&mut reasons);
    Placed {
        partition,
        node: record.input.nodes[at].id.clone(),
        outcome,
        role_before: pair.role(before),
        role_after: pair.role(after),
        reasons,
    }
}

struct Pair<'a> {
    record: &'a PlanRecord,
    loads: &'a Loads<'a>,
    partition: PartitionId,
    row: usize,
    at: usize,
}

impl Pair<'_> {
    fn on(&self, rows: &Rows) -> bool {
        rows.members(self.row)
            .any(|node| usize::from(node) == self.at)
    }

    fn role(&self, rows: &Rows) -> Role {
        match (self.on(rows), rows.primary(self.row)) {
            (false, _) => Role::None,
            (true, Some(primary)) if usize::from(primary) == self.at => Role::Primary,
            (true, _) => Role::Replica,
        }
    }

    fn node(&self) -> crate::id::NodeId {
        self.record.input.nodes[self.at].id.clone()
    }

    fn kept(&self, reasons: &mut Vec<Reason>) {
        if self.record.is_awaited(self.at) {
            reasons.push(Reason::AwaitsReturn { node: self.node() });
            return;
        }
        let share = self.loads.shares.nodes[self.at].unwrap_or_default();
        reasons.push(Reason::KeptForFree {
            partition: self.partition,
            node: self.node(),
            load: self.loads.after[self.at],
            floor: share.floor,
            ceil: share.ceil,
        });
    }

    fn added(&self, reasons: &mut Vec<Reason>) {
        let partition = self.partition;
        let current = &self.record.input.current;
        let share = self.loads.shares.nodes[self.at].unwrap_or_default();
        let had = self.loads.keepable(self.row);
        let wanted = self.loads.shares.factor;
        if current.members(self.row).next().is_none() {
            reasons.push(Reason::FirstPlacement { partition });
        } else {
            self.gone_members(reasons);
            if had < wanted && reasons.is_empty() {
                reasons.push(Reason::MissingCopy {
                    partition,
                    had,
                    wanted,
                });
            }
        }
        let (zone, held) = self.loads.zone_count(current, self.row, self.at);
        if self.loads.shares.zones > 1 && held < share.zone_least {
            reasons.push(Reason::ZoneMissing {
                partition,
                zone,
                had: held,
                least: share.zone_least,
            });
        }
        self.below_share(reasons);
        if reasons.is_empty() {
            reasons.push(self.chain());
        }
    }

    fn dropped(&self, reasons: &mut Vec<Reason>) {
        let partition = self.partition;
        if let Some(cause) = self.record.cause(self.at) {
            reasons.push(Reason::MemberMustGo {
                partition,
                gone: self.node(),
                cause,
            });
            return;
        }
        let current = &self.record.input.current;
        let share = self.loads.shares.nodes[self.at].unwrap_or_default();
        let had = self.loads.keepable(self.row);
        let wanted = self.loads.shares.factor;
        if had > wanted {
            reasons.push(Reason::SurplusCopy {
                partition,
                had,
                wanted,
            });
        }
        let (zone, held) = self.loads.zone_count(current, self.row, self.at);
        if self.loads.shares.zones > 1 && held > share.zone_most {
            reasons.push(Reason::ZoneCrowded {
                partition,
                zone,
                had: held,
                most: share.zone_most,
            });
        }
        let before = self.loads.before[self.at];
        if before > share.ceil {
            reasons.push(Reason::AboveShare {
                node: self.node(),
                before,
                floor: share.floor,
                ceil: share.ceil,
            });
        }
        if reasons.is_empty() {
            reasons.push(self.chain());
        }
    }

    fn absent(&self, reasons: &mut Vec<Reason>) {
        let partition = self.partition;
        if let Some(cause) = self.record.cause(self.at) {
            reasons.push(Reason::TakesNothing {
                node: self.node(),
                cause,
            });
            return;
        }
        if self.is_spared(self.at) {
            reasons.push(Reason::NothingNew { node: self.node() });
            return;
        }
        let rows = &self.record.placement.rows;
        let Some(share) = self.loads.shares.nodes[self.at] else {
            return;
        };
        let current = &self.record.input.current;
        let copies = self.loads.shares.factor;
        if !self.record.changes(partition) && current.members(self.row).next().is_some() {
            reasons.push(Reason::RowComplete { partition, copies });
        }
        let load = self.loads.after[self.at];
        if load >= share.ceil {
            reasons.push(Reason::NodeFull {
                node: self.node(),
                load,
                ceil: share.ceil,
            });
        }
        let (zone, holds) = self.loads.zone_count(rows, self.row, self.at);
        if self.loads.shares.zones > 1 && holds >= share.zone_most {
            reasons.push(Reason::ZoneFull {
                partition,
                zone,
                holds,
                most: share.zone_most,
            });
        }
        match self.extra_copies() {
            Some(0) => reasons.push(Reason::Tie {
                partition,
                node: self.node(),
            }),
            Some(extra) => reasons.push(Reason::WouldCost {
                partition,
                node: self.node(),
                extra,
                minimum: self.record.placement.moves,
            }),
            None if reasons.is_empty() => reasons.push(Reason::RowComplete { partition, copies }),
            None => {}
        }
    }

    /// Returns how many extra copies, compared with this plan, any placement needs if it puts the
    /// partition on this node. The number is a lower bound from the prices of the certificate;
    /// `None` without a valid certificate.
    ///
    /// At the certificate's prices the rows are independent, and every row of the plan is a
    /// cheapest one. A row that must contain this node costs at least the price of the node plus
    /// the prices of the cheapest other members. Zones are ignored, which can only make the bound
    /// smaller.
    fn extra_copies(&self) -> Option<u32> {
        self.record.verify().ok()?;
        let prices = &self.record.placement.certificate.as_ref()?.replica_prices;
        let cost = |at: usize| {
            let node = u16::try_from(at).unwrap_or(crate::placement::NO_NODE);
            let fresh = !self.record.input.current.contains(self.row, node);
            i64::from(fresh) - i64::from(prices.get(at).copied().unwrap_or(0))
        };
        let row = self.record.placement.rows.members(self.row);
        let chosen: i64 = row.map(|node| cost(usize::from(node))).sum();
        let mut others: Vec<i64> = (0..self.record.input.nodes.len())
            .filter(|&at| at != self.at && self.loads.shares.nodes[at].is_some())
            .filter(|&at| !self.is_spared(at))
            .map(cost)
            .collect();
        others.order();
        let width = (self.loads.shares.factor as usize).saturating_sub(1);
        let forced = cost(self.at) + others.iter().take(width).sum::<i64>();
        u32::try_from((forced - chosen).max(0)).ok()
    }

    /// Returns whether the node at `at` has no replica of the partition, and gets none because it
    /// is absent or nearly full.
    fn is_spared(&self, at: usize) -> bool {
        let node = u16::try_from(at).unwrap_or(crate::placement::NO_NODE);
        let known = &self.record.input.nodes[at];
        let absent = (known.is_absent() && !self.loads.awaits) || known.is_nearly_full;
        absent && !self.record.input.current.contains(self.row, node)
    }

    /// Adds a reason for each member of the row that takes no data any more.
    fn gone_members(&self, reasons: &mut Vec<Reason>) {
        for node in self.record.input.current.members(self.row) {
            let Some(gone) = self.record.input.nodes.get(usize::from(node)) else {
                continue;
            };
            if let Some(cause) = self.record.cause(usize::from(node)) {
                reasons.push(Reason::MemberMustGo {
                    partition: self.partition,
                    gone: gone.id.clone(),
                    cause,
                });
            }
        }
    }

    fn below_share(&self, reasons: &mut Vec<Reason>) {
        let share = self.loads.shares.nodes[self.at].unwrap_or_default();
        let before = self.loads.before[self.at];
        if before < share.floor {
            reasons.push(Reason::BelowShare {
                node: self.node(),
                before,
                floor: share.floor,
                ceil: share.ceil,
            });
        } else if before < share.ceil {
            reasons.push(Reason::RoomLeft {
                node: self.node(),
                before,
                ceil: share.ceil,
            });
        }
    }

    fn chain(&self) -> Reason {
        Reason::Chain {
            partition: self.partition,
            node: self.node(),
            moves: self.record.placement.moves,
        }
    }

    /// Explains why the node is primary, stops being primary, or why the partition has no primary.
    fn explain_primary(&self, reasons: &mut Vec<Reason>) {
        let input = &self.record.input;
        let rows = &self.record.placement.rows;
        let old = input.current.primary(self.row);
        let new = rows.primary(self.row);
        let is_me = |node: Option<u16>| node.is_some_and(|node| usize::from(node) == self.at);
        if !is_me(old) && !is_me(new) {
            if new.is_none() && self.on(rows) {
                let partition = self.partition;
                reasons.push(Reason::WithoutPrimary { partition });
            }
            return;
        }
        let partition = self.partition;
        let Some(new) = new else {
            reasons.push(Reason::WithoutPrimary { partition });
            return;
        };
        let id = |node: u16| {
            input
                .nodes
                .get(usize::from(node))
                .map(|member| member.id.clone())
        };
        let Some(new_id) = id(new) else { return };
        if old == Some(new) {
            reasons.push(Reason::PrimaryKept {
                partition,
                node: new_id,
            });
            return;
        }
        let could_stay = old.filter(|&old| {
            let known = input.nodes.get(usize::from(old));
            rows.contains(self.row, old) && known.is_some_and(|node| node.may_be_primary)
        });
        if could_stay.is_some() && !input.preferred.is_empty() {
            // The primary does not change to balance the number of primaries: the new primary is
            // joining, or gets the partition back.
            return;
        }
        let stayed = could_stay.and_then(|old| Some((usize::from(old), id(old)?)));
        reasons.push(match stayed {
            None => Reason::OrphanedPrimary {
                partition,
                old: old.and_then(id),
                new: new_id,
                in_sync: input.current.contains(self.row, new)
                    || input.current.members(self.row).next().is_none(),
            },
            Some((old, old_id)) => {
                let share = |at: usize| self.loads.shares.nodes[at].unwrap_or_default();
                Reason::PrimaryBalance {
                    partition,
                    old: old_id,
                    old_primaries: self.loads.led_before[old],
                    old_ceil: share(old).primaries_ceil,
                    new: new_id,
                    new_primaries: self.loads.led_before[usize::from(new)],
                    new_floor: share(usize::from(new)).primaries_floor,
                }
            }
        });
    }
}
