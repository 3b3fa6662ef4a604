//! Measures the cost of changing one partition in small and in large tables.
//!
//! `cargo bench -p benches --bench change`. Absolute times depend on the machine, so the
//! run ends with ratios to the smallest table, measured in turns. The argument `ratios` prints only
//! these.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a benchmark, and criterion's macro emits undocumented items"
)]

use std::hint::black_box;
use std::io::Write as _;
use std::time::Duration;

use clusterkit_core::command::{Command, MoveStart};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::coordinator::Coordinator;
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::event::PlanTrigger;
use clusterkit_core::id::{ClusterId, DiskId, LogIndex, NodeId, PartitionId, RaftId, StageId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::partition::Stage;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_core::topology::Topology;
use criterion::measurement::{Measurement as _, WallTime};
use criterion::{Criterion, criterion_group, criterion_main};

const SIZES: [u32; 3] = [256, 4_096, 16_384];
const AT: UnixMillis = UnixMillis(1);
const ME: RaftId = RaftId::BOOTSTRAP;
/// The partition that changes.
const MOVED: PartitionId = PartitionId(100);
/// The number of times that each case is measured for the ratios. The shortest time is used.
const TURNS: usize = 200;

fn spec(number: u8) -> NodeSpec {
    let id = NodeId::new(format!("node-{number}")).unwrap();
    let address = format!("10.0.0.{number}:8080");
    NodeSpec::new(id, DiskId::from_bytes([number; 16]), &address)
}

fn apply(state: &mut ClusterState, command: &Command) {
    let index = LogIndex(state.applied().0 + 1);
    state.apply(index, command).unwrap();
}

/// Plans the rows in `targets` and starts their moves.
fn start(state: &mut ClusterState, targets: Vec<(PartitionId, Vec<RaftId>)>) {
    let moves: Vec<MoveStart> = targets.iter().map(|(id, _)| (*id).into()).collect();
    let plan = Command::Plan {
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        trigger: PlanTrigger::Manual,
        trigger_node: None,
        basis: state.plan_basis(),
        targets,
        at: AT,
        by: None,
    };
    apply(state, &plan);
    if let Some(plan) = state.plan().map(|plan| plan.id) {
        apply(
            state,
            &Command::StartMoves {
                plan,
                moves,
                at: AT,
            },
        );
    }
}

fn stage(state: &ClusterState) -> (PartitionId, StageId) {
    match &state.partition(MOVED).unwrap().stage {
        Stage::Syncing(migration) => (MOVED, migration.id),
        other => panic!("{other:?}"),
    }
}

/// A change of one partition, with the state and the topology before the change.
struct Case {
    what: &'static str,
    before: ClusterState,
    topology: Topology,
    command: Command,
}

impl Case {
    fn new(what: &'static str, before: &ClusterState, command: Command) -> Self {
        Self {
            what,
            before: before.clone(),
            topology: before.topology(ME),
            command,
        }
    }

    /// Does the work of a node for one command: applies it to a copy and publishes the result.
    fn run(&self) {
        let mut state = self.before.clone();
        apply(&mut state, &self.command);
        black_box(state.topology_after(&self.before, &self.topology, ME));
    }
}

/// Returns a settled cluster of two nodes, and the two changes that move one partition.
fn cases(partitions: u32) -> (ClusterState, Vec<Case>) {
    let mut state = ClusterState::new();
    let config = ClusterConfig {
        partition_count: partitions,
        replication_factor: 1,
        ..ClusterConfig::default()
    };
    let bootstrap = Command::Bootstrap {
        cluster: ClusterId::from_bytes([7; 16]),
        config,
        node: spec(1),
        at: AT,
    };
    apply(&mut state, &bootstrap);
    let node = spec(2);
    let replaces = None;
    apply(
        &mut state,
        &Command::Join {
            node,
            replaces,
            at: AT,
        },
    );
    let other = RaftId(state.applied().0);
    apply(
        &mut state,
        &Command::Activate {
            node: other,
            at: AT,
        },
    );
    start(
        &mut state,
        (0..partitions)
            .map(|p| (PartitionId(p), vec![ME]))
            .collect(),
    );
    let settled = state.clone();
    start(&mut state, vec![(MOVED, vec![other])]);
    let joining = state.partition(MOVED).unwrap().joining()[0].stage;
    let synced = Command::Synced {
        node: other,
        stages: vec![(MOVED, joining)],
        at: AT,
    };
    let first = Case::new("synced", &state, synced.clone());
    apply(&mut state, &synced);
    let stages = vec![stage(&state)];
    let second = Case::new("switch", &state, Command::Switch { stages, at: AT });
    (settled, vec![first, second])
}

/// Returns the coordinator of a leader that has nothing to decide about `state`.
fn idle(state: &ClusterState) -> Coordinator {
    let mut coordinator = Coordinator::new(DetectorConfig::default()).unwrap();
    // In term 0 the leader need not write its name into the log.
    coordinator.handle_leadership(Some(ME), 0, Instant::ZERO);
    decide(&mut coordinator, state);
    coordinator
}

fn decide(coordinator: &mut Coordinator, state: &ClusterState) {
    let decision = coordinator.decide(state, Instant::from_millis(1), AT);
    assert!(black_box(decision).commands.is_empty());
}

fn changes(criterion: &mut Criterion) {
    for partitions in SIZES {
        let (settled, cases) = cases(partitions);
        for case in &cases {
            let id = format!("change/{}/{partitions}", case.what);
            criterion.bench_function(&id, |bencher| bencher.iter(|| case.run()));
        }
        let mut coordinator = idle(&settled);
        let id = format!("change/nothing-to-decide/{partitions}");
        criterion.bench_function(&id, |bencher| {
            bencher.iter(|| decide(&mut coordinator, &settled));
        });
    }
}

fn shortest(mut run: impl FnMut()) -> Duration {
    let took = (0..TURNS).map(|_| {
        let started = WallTime.start();
        run();
        WallTime.end(started)
    });
    took.min().unwrap()
}

fn ratios(_: &mut Criterion) {
    let mut out = std::io::stdout().lock();
    let mut smallest = Vec::new();
    for partitions in SIZES {
        let (settled, cases) = cases(partitions);
        let mut coordinator = idle(&settled);
        let mut took: Vec<_> = cases
            .iter()
            .map(|case| (case.what, shortest(|| case.run())))
            .collect();
        took.push((
            "nothing-to-decide",
            shortest(|| decide(&mut coordinator, &settled)),
        ));
        if smallest.is_empty() {
            smallest.clone_from(&took);
        }
        for ((what, took), (_, least)) in took.iter().zip(&smallest) {
            let ratio = took.as_secs_f64() / least.as_secs_f64();
            writeln!(
                out,
                "{partitions:6} partitions, {what:18} {took:9.2?} {ratio:6.1}"
            )
            .unwrap();
        }
    }
}

criterion_group!(benches, changes, ratios);
criterion_main!(benches);
