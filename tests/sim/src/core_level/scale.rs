//! The scale run: a large cluster forms, loses a third of its nodes with the leader, and ends
//! balanced.
//!
//! The nodes are in three zones, and the leader's zone is lost, so every partition keeps in-sync
//! replicas. Each node has all nodes as seeds. The checkers of commands, decisions and convergence
//! run, except for the check of cancelled moves between two decisions. The application has no hooks
//! and no clients: all nodes together would call a hook hundreds of millions of times.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::event::LeaveReason;
use clusterkit_core::id::RaftId;
use clusterkit_sim::internal::SeedLists;
use clusterkit_sim::{Checker, FaultSchedule, RunOptions, Violation};

use super::faults::quiet::Quiet;
use super::node::app::App;
use super::node::process::NEWER;
use super::oracles::violation::{Check, ensure};
use super::world::agenda::{Agenda, Event, Purpose, Slot};
use super::world::{World, setup};

const ZONES: u32 = 3;
/// All nodes start within this time.
const STARTS_WITHIN: Duration = Duration::from_secs(2);
const REPAIR_DELAY_MS: u64 = 2_000;
/// Timeout for each phase, in virtual time.
const PHASE_TIMEOUT: Duration = Duration::from_secs(240);

/// The cost of one phase of the scale run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ScalePhase {
    /// What the cluster did.
    pub name: &'static str,
    /// The virtual time until its last Raft entry.
    pub virtual_time: Duration,
    /// The number of Raft entries.
    pub entries: u64,
    /// The number of epochs.
    pub epochs: u64,
}

/// Runs the scale run of `seed`, and calls `ended` after each phase.
///
/// # Errors
/// The first invariant that does not hold, or a number of nodes or partitions with which the run is
/// impossible.
pub fn run_at_scale(
    seed: u64,
    nodes: u32,
    partitions: u32,
    mut ended: impl FnMut(ScalePhase),
) -> Result<(), Violation> {
    let config = ClusterConfig {
        partition_count: partitions,
        repair_delay_ms: REPAIR_DELAY_MS,
        // A zone may have slightly more than a third of the nodes.
        max_down_permille: 500,
        ..ClusterConfig::default()
    };
    let invalid = |detail: String| Violation::new("valid-sizes", detail, Duration::ZERO);
    config
        .validate()
        .map_err(|error| invalid(error.to_string()))?;
    if nodes < 2 * ZONES {
        return Err(invalid(format!("nodes is {nodes}, at least 6 are needed")));
    }
    let mut world = build(seed, nodes, config);
    type Step = fn(&mut World) -> Check;
    let phases: [(&'static str, Step); 3] = [
        ("form", World::settle),
        ("lose a third", World::lose_a_third),
        ("remove it", World::remove_lost),
    ];
    for (name, run) in phases {
        let began = world.now;
        let index = world.log.index;
        let epoch = world.log.state.epoch();
        run(&mut world).map_err(|broken| Violation::new(broken.rule, broken.detail, world.now))?;
        ended(ScalePhase {
            name,
            virtual_time: world.log.last_entry_at.saturating_sub(began),
            entries: world.log.index.0 - index.0,
            epochs: world.log.state.epoch().0 - epoch.0,
        });
    }
    Ok(())
}

/// Builds a world with the default timing, in which no event is scheduled except the start of all
/// nodes.
fn build(seed: u64, nodes: u32, config: ClusterConfig) -> World {
    let options = RunOptions {
        nodes: Some(nodes),
        faults: Some(FaultSchedule::default()),
        ..RunOptions::default()
    };
    let mut world = setup::build(seed, &options, false);
    world.agenda = Agenda::default();
    world.keys = None;
    world.app = App::new(config.partition_count as usize, false);
    let settings = &mut world.settings;
    settings.config = config;
    settings.detector = DetectorConfig::default();
    settings.pulse = settings.detector.lease / 4;
    settings.expected = nodes as usize;
    settings.seeds = SeedLists::Same;
    settings.has_hooks = false;
    settings.hooks_fail_permille = 0;
    settings.hooks.at_once = 50;
    settings.hooks.queue = 1_024;
    for slot in 1..=nodes {
        world.app.add_slot();
        let process = world.process_mut(slot);
        process.zone = slot % ZONES + 1;
        process.feature_level = NEWER;
        let at = world.rng.duration(Duration::ZERO..=STARTS_WITHIN);
        world.agenda.plan(at, Event::Boot(slot));
    }
    world
}

impl World {
    /// Runs until the cluster is balanced and stays quiet: see `oracles/convergence.rs`.
    fn settle(&mut self) -> Check {
        self.quiet = Quiet::new(self.now, PHASE_TIMEOUT);
        self.agenda.plan(self.now, Event::Settled);
        self.run_until(|world| world.quiet.is_over())
    }

    /// Kills the nodes in the zone of the leader, and runs until the others have replaced their
    /// replicas.
    fn lose_a_third(&mut self) -> Check {
        let leader = self.log.leader;
        let leader = leader.expect("invariant: a settled cluster has a leader");
        let zone = self.process(leader).zone;
        let lost = self.processes.iter().filter(|process| process.zone == zone);
        let lost: Vec<Slot> = lost.map(|process| process.slot).collect();
        for &slot in &lost {
            self.kill(slot);
        }
        self.run_until(|world| {
            let state = &world.log.state;
            state.plan_id().is_none()
                && world.log.is_idle()
                && state.nodes().filter(|node| node.evicted).count() == lost.len()
                && state.partitions().unsettled().next().is_none()
        })
    }

    /// Removes the lost nodes without force, which is rejected for a node that still has a replica.
    fn remove_lost(&mut self) -> Check {
        let leader = self.log.leader;
        let leader = leader.expect("invariant: a repaired cluster has a leader");
        let lost = self.log.state.nodes().filter(|node| node.evicted);
        for node in lost.map(|node| node.raft_id).collect::<Vec<RaftId>>() {
            let remove = Command::Remove {
                node,
                reason: LeaveReason::Removed,
                force: false,
                at: self.time_of(leader).wall,
                by: None,
            };
            self.propose(leader, remove, Purpose::None);
        }
        self.settle()
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Check {
        // The checker of convergence times out first, and names the reason.
        let deadline = self.now + PHASE_TIMEOUT * 2;
        while !is_done(self) {
            let next = self.agenda.next().filter(|(at, _)| *at < deadline);
            let Some((at, event)) = next else {
                return ensure(false, Checker::EveryOperationEnds, || {
                    format!("the phase has not ended after entry {}", self.log.index)
                });
            };
            self.now = at;
            self.handle(event)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_forms_loses_a_third_and_ends_balanced() {
        let mut phases = Vec::new();
        assert_eq!(run_at_scale(1, 31, 512, |phase| phases.push(phase)), Ok(()));
        let [formed, repaired, removed] = phases[..] else {
            panic!("{phases:?}")
        };
        assert!(
            formed.epochs < 2 * 31,
            "activations are batched: {formed:?}"
        );
        assert!(repaired.entries >= 20 && removed.epochs >= 10, "{phases:?}");
    }
}
