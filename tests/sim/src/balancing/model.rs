//! [`Model`]: the real state machine, placement and balancer under a given load. Moves take no
//! time.

// `xtask/bench` also compiles this file and `loads.rs`, for its benchmark. They must import nothing
// from this crate.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::coordinator::{PlanRequest, plan_request};
use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId, RaftId};
use clusterkit_core::load::rules::{Counts, LoadBook, LoadReport};
use clusterkit_core::load::{BalanceMode, LoadStep};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::partition::Stage;
use clusterkit_core::placement::{MinimalMove, Placement};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;

/// The time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_secs(15);

/// The moves of all plans that are due must end within this many passes.
const PASSES_MAX: usize = 30;

/// A cluster, and what its nodes report.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) state: ClusterState,
    pub(crate) now: UnixMillis,
    pub(crate) book: LoadBook,
    /// The size of each partition, and the capacity of each node. Both may be empty.
    pub(crate) sizes: Vec<u64>,
    pub(crate) capacities: BTreeMap<RaftId, u64>,
    /// A node whose reports are lost.
    pub(crate) silent: Option<RaftId>,
}

impl Model {
    /// Forms a cluster of `nodes`, each with its weight and its zone.
    pub(crate) fn new(
        nodes: &[(u32, &str)],
        partitions: u32,
        factor: u32,
        mode: BalanceMode,
    ) -> Self {
        let mut model = Self {
            state: ClusterState::new(),
            now: UnixMillis(1_700_000_000_000),
            book: LoadBook::new(INTERVAL),
            sizes: Vec::new(),
            capacities: BTreeMap::new(),
            silent: None,
        };
        let (weight, zone) = nodes[0];
        model.apply(&Command::Bootstrap {
            cluster: ClusterId::from_bytes([1; 16]),
            config: ClusterConfig {
                partition_count: partitions,
                replication_factor: factor,
                ..ClusterConfig::default()
            },
            node: model.spec(weight, zone),
            at: model.now,
        });
        model.apply(&Command::SetBalancing {
            balancing: mode.into(),
            is_chosen: true,
            at: model.now,
            by: None,
        });
        nodes[1..].iter().for_each(|node| model.join(*node));
        model.settle();
        model
    }

    fn spec(&self, weight: u32, zone: &str) -> NodeSpec {
        let number = self.state.applied().0;
        let id = NodeId::new(format!("n{number}")).expect("invariant: a valid id");
        let disk = DiskId::from_bytes(u128::from(number + 1).to_be_bytes());
        let mut spec = NodeSpec::new(id, disk, &format!("n{number}:7000"));
        spec.weight = weight;
        spec.zone = zone.into();
        spec
    }

    pub(crate) fn join(&mut self, node: (u32, &str)) {
        let (weight, zone) = node;
        let node = self.spec(weight, zone);
        let replaces = None;
        let at = self.now;
        self.apply(&Command::Join { node, replaces, at });
        let node = RaftId(self.state.applied().0);
        self.apply(&Command::Activate { node, at });
    }

    /// Applies a command that must be accepted.
    pub(crate) fn apply(&mut self, command: &Command) {
        let index = LogIndex(self.state.applied().0 + 1);
        if let Err(rejected) = self.state.apply(index, command) {
            panic!("{command:?} was rejected: {rejected}");
        }
    }

    /// Returns the input of the plan that the leader would make now.
    pub(crate) fn plan_request(&self) -> PlanRequest {
        let request = plan_request(&self.state, self.state.plan_basis(), self.now);
        request.expect("invariant: a live node takes data")
    }

    /// Makes the plans that are due, and completes all moves.
    pub(crate) fn settle(&mut self) {
        for _ in 0..PASSES_MAX {
            let state = &self.state;
            let at = self.now;
            let mut commands = Vec::new();
            for (id, partition) in state.partitions_by_id() {
                let joining = partition.joining().iter().map(|replica| replica.node);
                let behind = partition.behind.iter().map(|replica| replica.node);
                for node in joining.chain(behind) {
                    let stages = partition.stage_of(node).filter(|_| state.is_live(node));
                    commands.extend(stages.map(|stage| Command::Synced {
                        node,
                        stages: vec![(id, stage)],
                        at,
                    }));
                }
                if let Stage::Cleanup {
                    id: stage, leaving, ..
                } = &partition.stage
                {
                    let released = |&node| Command::Released {
                        node,
                        stages: vec![(id, *stage)],
                        at,
                    };
                    commands.extend(leaving.iter().map(released));
                }
                if let Stage::Syncing(migration) = &partition.stage {
                    let stages = vec![(id, migration.id)];
                    commands.push(Command::Switch { stages, at });
                }
            }
            for (id, handover) in state.handovers() {
                let node = handover.primary;
                let stages = vec![(id, handover.stage)];
                commands.push(Command::Released { node, stages, at });
            }
            let is_whole = state
                .nodes()
                .all(|node| node.status.is_live() || node.evicted);
            if !commands.is_empty() {
                // The moves in progress end first.
            } else if let Some(plan) = state.plan() {
                let moves = plan
                    .targets
                    .keys()
                    .map(|partition| (*partition).into())
                    .collect();
                commands.push(Command::StartMoves {
                    plan: plan.id,
                    moves,
                    at,
                });
            } else if state.plan_basis() != state.planned_basis()
                || (state.primaries_outdated() && is_whole)
            {
                let request = self.plan_request();
                commands.push(request.command(&place(&request)));
            } else {
                return;
            }
            commands.iter().for_each(|command| self.apply(command));
        }
        panic!("the moves do not end: {:?}", self.state.plan());
    }

    /// Returns the bytes that `node` stores.
    pub(crate) fn used(&self, node: RaftId) -> u64 {
        let sized = self.state.partitions().iter().zip(&self.sizes);
        sized
            .filter(|entry| entry.0.is_member(node))
            .map(|entry| entry.1)
            .sum()
    }

    /// Lets one interval pass with these requests per second for each partition. Returns the steps
    /// that were taken.
    pub(crate) fn sample(&mut self, rates: &[f64]) -> Vec<LoadStep> {
        self.now.0 += INTERVAL.as_secs() * 1_000;
        let report = |node| LoadReport {
            interval_ms: INTERVAL.as_secs() * 1_000,
            capacity: self.capacities.get(&node).copied(),
            ..LoadReport::default()
        };
        let nodes = self.state.nodes().map(|node| node.raft_id);
        let nodes = nodes.filter(|node| self.state.is_live(*node) && Some(*node) != self.silent);
        let mut reports: BTreeMap<_, _> = nodes.map(|node| (node, report(node))).collect_tree();
        for ((id, partition), rate) in self.state.partitions_by_id().zip(rates) {
            if let Some(report) = partition
                .primary
                .and_then(|primary| reports.get_mut(&primary))
            {
                #[allow(clippy::cast_possible_truncation, reason = "a number of requests")]
                let requests = (rate * INTERVAL.as_secs_f64()) as u64;
                report.partitions.push((
                    id,
                    Counts {
                        requests,
                        ..Counts::default()
                    },
                ));
            }
            for (node, size) in partition
                .members()
                .filter_map(|member| Some((member, *self.sizes.get(id.index())?)))
            {
                reports
                    .entry(node)
                    .and_modify(|report| report.sizes.push((id, size)));
            }
        }
        let is_due = self
            .book
            .add(&self.state, reports.into_iter().collect(), self.now);
        let command = self
            .book
            .decide(&self.state, &MinimalMove::new(), is_due, self.now);
        command.iter().for_each(|command| self.apply(command));
        match command {
            Some(Command::LoadPlan { steps, .. }) => steps,
            _ => Vec::new(),
        }
    }

    /// Returns the true load of the busiest node, and the lowest value of it that any placement
    /// could reach, both divided by the mean load. All nodes must have the same weight.
    pub(crate) fn imbalance(&self, rates: &[f64]) -> (f64, f64) {
        let mut loads = BTreeMap::<_, f64>::new();
        for (partition, rate) in self.state.partitions().iter().zip(rates) {
            *loads.entry(partition.primary).or_default() += rate;
        }
        let mean = rates.iter().sum::<f64>() / self.state.nodes().len() as f64;
        let busiest = loads.into_values().fold(0.0, f64::max);
        let hottest = rates.iter().copied().fold(mean, f64::max);
        (busiest / mean, hottest / mean)
    }
}

pub(crate) fn place(request: &PlanRequest) -> Placement {
    let computed = request.compute(&MinimalMove::new());
    let (placement, refuted) = computed.expect("invariant: within the limits");
    assert_eq!(refuted, None);
    placement
}
