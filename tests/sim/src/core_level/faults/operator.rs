//! The operator's commands, sent through any reachable node, and how the operator reverts changes.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::command::Command;
use clusterkit_core::config::ConfigChange;
use clusterkit_core::coordinator::{plan_request, promotions_without};
use clusterkit_core::copying::ProgressTracker;
use clusterkit_core::event::{LeaveReason, PlanTrigger};
use clusterkit_core::id::{NodeId, RaftId};
use clusterkit_core::intent::Intent;
use clusterkit_core::operation::operations;
use clusterkit_core::placement::MinimalMove;
use clusterkit_core::time::UnixMillis;
use clusterkit_sim::internal::{Standing, deadlines};
use clusterkit_sim::{Fault, ScheduledFault};

use crate::core_level::node::driver::certified;
use crate::core_level::node::process::Phase;
use crate::core_level::oracles::violation::Check;
use crate::core_level::world::World;
use crate::core_level::world::agenda::{Event, Purpose, Slot};

/// The interval at which the operator checks whether a change has been reverted.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl World {
    /// Lets the operator revert the change `standing`, and repeats that until the change is gone
    /// for good. The commands that make and revert the change may be lost or arrive late.
    pub(crate) fn lift(&mut self, standing: Standing) {
        let begins_it = |fault: &ScheduledFault| {
            (fault.at..fault.ends_at()).contains(&self.now)
                && Standing::of(&fault.fault, id).as_ref() == Some(&standing)
        };
        if self.faults.faults().iter().any(begins_it) {
            // Another fault has made the same change. The end of that fault reverts it.
            return;
        }
        if standing.holds(&self.log.state)
            && let Some(through) = self.any_member()
        {
            self.adjust(through, &standing.end());
        }
        self.agenda
            .plan(self.now + LOOK_EVERY, Event::Lift(standing));
    }

    /// Returns a random member that the operator can reach.
    pub(crate) fn any_member(&mut self) -> Option<Slot> {
        let slots = 1..=Slot::try_from(self.processes.len()).unwrap_or(Slot::MAX);
        let awake: Vec<Slot> = slots
            .filter(|&slot| self.is_awake(slot) && self.process(slot).phase == Phase::Member)
            .collect();
        self.rng.pick(&awake).copied()
    }

    /// Returns the member with the id of the slot `node`.
    fn member_at(&self, node: Slot) -> Option<RaftId> {
        let name = format!("n{node}");
        self.log.state.node_by_id(&name).map(|node| node.raft_id)
    }

    /// Sends the command of the operator through any running node.
    pub(crate) fn operate(&mut self, fault: &Fault) {
        let Some(through) = self.any_member() else {
            return;
        };
        let at = self.process(through).clock.wall(self.now);
        let command = match *fault {
            Fault::Drain { node, on, leave } => self.member_at(node).map(|node| Command::Drain {
                node,
                on,
                leave,
                at,
                by: None,
            }),
            Fault::Remove { node, force } => self.member_at(node).map(|node| Command::Remove {
                node,
                reason: LeaveReason::Removed,
                force,
                at,
                by: None,
            }),
            Fault::Weight { node, weight } => {
                self.member_at(node).map(|node| Command::UpdateNode {
                    node,
                    weight: Some(weight),
                    zone: None,
                    at,
                    by: None,
                })
            }
            Fault::Zone { node, zone } => self.member_at(node).map(|node| Command::UpdateNode {
                node,
                weight: None,
                zone: Some(format!("z{zone}").into()),
                at,
                by: None,
            }),
            Fault::Factor { copies } => Some(Command::UpdateConfig {
                change: ConfigChange {
                    replication_factor: Some(copies),
                    ..ConfigChange::default()
                },
                at,
                by: None,
            }),
            Fault::PauseMoves { work, .. } => {
                let reason = "drawn".into();
                return self.adjust(through, &Adjustment::Pause { work, reason });
            }
            Fault::Cancel {} => self.cancel(through, at),
            Fault::Handover { node, force, .. } => {
                return self.intend(through, node, Intent::Handover, force);
            }
            Fault::RestartIntent { node, ttl, .. } => {
                let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
                return self.intend(through, node, Intent::Restart { ttl_ms }, false);
            }
            Fault::Deadline { limit, .. } => Some(Command::UpdateConfig {
                change: deadlines(Some(limit)),
                at,
                by: None,
            }),
            _ => None,
        };
        if let Some(command) = command {
            self.propose(through, command, Purpose::None);
        }
    }

    fn intend(&mut self, through: Slot, node: Slot, intent: Intent, force: bool) {
        if let Some(node) = id(node) {
            let intent = Some(intent);
            let adjustment = Adjustment::Intent {
                node,
                intent,
                force,
            };
            self.adjust(through, &adjustment);
        }
    }

    /// Lets the node `through` carry out `adjustment` with its own view of the cluster.
    fn adjust(&mut self, through: Slot, adjustment: &Adjustment) {
        let process = self.process(through);
        let view = &process.view;
        let wall = process.clock.wall(self.now);
        let Some(mut command) = adjustment.command(view, wall) else {
            return;
        };
        if let Command::SetIntent {
            node, promotions, ..
        } = &mut command
        {
            *promotions = promotions_without(&MinimalMove::default(), view, *node, wall);
        }
        self.propose(through, command, Purpose::None);
    }

    /// Returns a command that cancels one of the operations that `through` sees, or `None` if it
    /// sees none.
    fn cancel(&mut self, through: Slot, at: UnixMillis) -> Option<Command> {
        let view = Arc::clone(&self.process(through).view);
        let going_on = operations(&view, None, &ProgressTracker::default(), at);
        let cancelling = going_on.iter().filter_map(|operation| operation.cancel(at));
        let cancelling: Vec<Command> = cancelling.collect();
        self.rng.pick(&cancelling).cloned()
    }

    /// Lets the operator ask the leader for a rebalance, which makes an ordinary plan.
    pub(crate) fn rebalance(&mut self) -> Check {
        let Some(leader) = self.log.leader.filter(|&leader| self.is_awake(leader)) else {
            return Ok(());
        };
        let process = self.process(leader);
        let view = Arc::clone(&process.view);
        let wall = process.clock.wall(self.now);
        if view.cluster().is_none() {
            return Ok(());
        }
        let Some(mut request) = plan_request(&view, view.plan_basis(), wall) else {
            return Ok(());
        };
        request.trigger = PlanTrigger::Manual;
        let placement = certified(&request)?;
        let command = request.command(&placement);
        self.propose(leader, command, Purpose::None);
        Ok(())
    }

    /// Lets the operator who cancelled a plan ask for a new one. Otherwise the dropped moves would
    /// stay undone.
    pub(crate) fn make_up(&mut self) -> Check {
        self.agenda.plan(self.now + LOOK_EVERY, Event::MakeUp);
        if self.oracle.is_plan_cancelled() {
            return self.rebalance();
        }
        Ok(())
    }
}

/// Returns the node id of the slot `node`.
pub(crate) fn id(node: Slot) -> Option<NodeId> {
    NodeId::new(format!("n{node}")).ok()
}
