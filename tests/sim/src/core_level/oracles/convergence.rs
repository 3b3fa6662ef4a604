//! Checks the final state after the last fault: every node is up, every partition is placed,
//! balanced and in sync, and the leader decides nothing more.

use std::time::Duration;

use clusterkit_core::coordinator::plan_request;
use clusterkit_core::id::RaftId;
use clusterkit_core::node::Drain;
use clusterkit_core::partition::Stage;
use clusterkit_core::state::ClusterState;
use clusterkit_sim::Checker;

use super::violation::{Check, ensure};
use crate::core_level::node::driver::certified;
use crate::core_level::node::process::Phase;
use crate::core_level::world::World;
use crate::core_level::world::agenda::Event;

/// Time without a commit before the first check of the final state.
const SILENCE: Duration = Duration::from_secs(5);
/// Time for which nothing may be committed after a successful check.
const REALLY_QUIET: Duration = Duration::from_secs(12);
/// Interval between two checks.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl World {
    /// Checks whether the cluster has settled, and then whether it stays settled.
    pub(crate) fn look_at_quiet(&mut self) -> Check {
        let length = self.log.index.0;
        if let Some((since, then)) = self.quiet.settled {
            ensure(length == then, Checker::QuietIsQuiet, || {
                let more = length - then;
                format!("{more} more log entries although the cluster had settled at {since:?}")
            })?;
            if self.now >= since + REALLY_QUIET {
                self.quiet.over = true;
                return self.log.agree(true);
            }
        } else {
            // The effects of a fault may show only after a lease has expired.
            let last = self.log.last_change_at.max(self.quiet.begins);
            let silent = self.now >= last + SILENCE && self.log.is_idle();
            let stands = if silent {
                self.check_settled()
            } else {
                self.still_busy()
            };
            match stands {
                Ok(()) => {
                    self.trace.step(self.now, "settled", &[length], String::new);
                    self.quiet.settled = Some((self.now, length));
                }
                Err(broken) if self.now >= self.quiet.begins + self.quiet.limit => {
                    return Err(broken);
                }
                Err(_) => {}
            }
        }
        self.agenda.plan(self.now + LOOK_EVERY, Event::Settled);
        Ok(())
    }

    fn still_busy(&self) -> Check {
        let index = self.log.index;
        let at = self.log.last_entry_at;
        ensure(false, Checker::EveryOperationEnds, || {
            format!("the log still grows: entry {index} was made at {at:?}")
        })
    }

    fn check_settled(&self) -> Check {
        let state = &self.log.state;
        let leader = self
            .log
            .leader
            .filter(|&leader| self.process(leader).leads.is_some());
        ensure(leader.is_some(), Checker::QuietHasALeader, String::new)?;
        for process in self.processes.iter().filter(|process| process.running) {
            let slot = process.slot;
            let phase = process.phase;
            ensure(phase == Phase::Member, Checker::EveryNodeIsUp, || {
                format!("n{slot} is {phase:?}")
            })?;
            let level = process.feature_level;
            let used = state.feature_level();
            ensure(level >= used, Checker::OlderBuildsAreRefused, || {
                format!("n{slot} supports feature level {level}, the cluster uses {used}")
            })?;
        }
        for node in state.nodes() {
            let up = node.status.takes_part();
            ensure(up, Checker::EveryNodeIsUp, || {
                format!("{} is {}", node.id, node.status)
            })?;
        }
        let known = state.nodes().map(|node| node.feature_level);
        let known = known.min().unwrap_or(0);
        let used = state.feature_level();
        ensure(
            known == used,
            Checker::FeaturesAreUsedOnceAllKnowThem,
            || format!("every member supports feature level {known}, the cluster uses {used}"),
        )?;
        let intended = state.intents().next();
        ensure(intended.is_none(), Checker::IntentsEnd, || {
            format!("{intended:?}")
        })?;
        let stopping = state.nodes().find(|node| state.is_stopping(node.raft_id));
        ensure(stopping.is_none(), Checker::StopsEnd, || {
            format!("{stopping:?}")
        })?;
        let reports = state
            .nodes()
            .find_map(|node| state.unhealthy_report(node.raft_id));
        ensure(reports.is_none(), Checker::UnhealthyReportsEnd, || {
            format!("{reports:?}")
        })?;
        let came = state.nodes().count() + state.departed().len();
        let unplaced = state
            .partitions()
            .iter()
            .all(clusterkit_core::partition::Partition::is_unplaced);
        let no_node_takes_data = !state.nodes().any(|node| node.takes_data());
        if unplaced && (no_node_takes_data || came < self.settings.expected) {
            // The first placement waits for nodes that the operator removed before they started.
            return Ok(());
        }
        for (id, partition) in state.partitions_by_id() {
            ensure(
                partition.stage == Stage::Stable,
                Checker::EveryOperationEnds,
                || format!("{id}: {partition:?}"),
            )?;
            ensure(
                partition.behind.is_empty(),
                Checker::EveryCopyCatchesUp,
                || format!("{id}: {partition:?}"),
            )?;
            // An empty partition is placed when a node takes data.
            let placed =
                partition.primary.is_some() || (partition.is_unplaced() && no_node_takes_data);
            ensure(placed, Checker::EverythingIsPlaced, || {
                format!("{id}: {partition:?}")
            })?;
        }
        ensure(
            state.handovers().len() == 0,
            Checker::EveryOperationEnds,
            || format!("{:?}", state.handovers().next()),
        )?;
        ensure(state.plan().is_none(), Checker::EveryOperationEnds, || {
            format!("{:?}", state.plan())
        })?;
        let leaving = state
            .nodes()
            .find(|node| node.drain == Drain::Leave && !state.holds_anything(node.raft_id));
        ensure(leaving.is_none(), Checker::EveryOperationEnds, || {
            format!("{leaving:?} is still leaving")
        })?;
        self.check_owners()?;
        check_balanced(state)
    }
}

/// Checks that a new placement would change nothing, and that its certificate holds.
fn check_balanced(state: &ClusterState) -> Check {
    // Past outages of a node count until a plan is made that forgets them.
    let Some(request) = plan_request(state, state.plan_basis(), state.planned_at()) else {
        return Ok(());
    };
    let placement = certified(&request)?;
    ensure(
        placement.moves == 0 && placement.primary_changes == 0,
        Checker::QuietIsBalanced,
        || {
            let loads: Vec<(RaftId, usize, usize)> = state
                .nodes()
                .map(|node| {
                    let id = node.raft_id;
                    let held = state
                        .partitions()
                        .iter()
                        .filter(|p| p.is_member(id))
                        .count();
                    let led = state
                        .partitions()
                        .iter()
                        .filter(|p| p.primary == Some(id))
                        .count();
                    (id, held, led)
                })
                .collect();
            let moves = placement.moves;
            let changes = placement.primary_changes;
            format!(
                "a new plan would need {moves} moves and {changes} primary changes, loads (node, \
                 partitions, primaries): {loads:?}"
            )
        },
    )
}
