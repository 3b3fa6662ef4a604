//! Runs a few seeds at the core level: the same seed gives the same run, every invariant holds, and
//! a given schedule is used. `cargo xtask sim` is for long runs.

use std::time::Duration;

use clusterkit_sim::{FaultKind, FaultSchedule, RunOptions, SeedReport};
use sim_lab::core_level;

fn run(seed: u64, options: &RunOptions) -> SeedReport {
    let report = core_level::run(seed, options);
    assert_eq!(
        report.outcome.violation, None,
        "seed {seed}:\n{}",
        report.faults
    );
    report
}

#[test]
fn every_promise_holds_over_some_seeds() {
    let mut kinds = std::collections::BTreeSet::new();
    for seed in 1..=60 {
        let report = run(seed, &RunOptions::default());
        kinds.extend(
            report
                .faults
                .faults()
                .iter()
                .map(|fault| fault.fault.kind()),
        );
        assert!(report.outcome.virtual_time > Duration::from_secs(15));
    }
    for kind in [
        FaultKind::Crash,
        FaultKind::Cut,
        FaultKind::Wipe,
        FaultKind::Drain,
    ] {
        assert!(kinds.contains(&kind), "{} never happened", kind.verb());
    }
}

#[test]
fn every_promise_holds_with_an_external_log() {
    let trace_of = |seed, nodes, faults: Option<&str>| {
        let options = RunOptions {
            nodes,
            faults: faults.map(|faults| faults.parse().unwrap()),
            trace: true,
            ..RunOptions::default()
        };
        let report = core_level::run_with_external_log(seed, &options);
        let violation = &report.outcome.violation;
        assert_eq!(*violation, None, "seed {seed}:\n{}", report.faults);
        report.trace.lines().join("\n")
    };
    let traces: String = (1..=20).map(|seed| trace_of(seed, None, None)).collect();
    for situation in [
        "confirmed-without-peers",
        "confirmed-in-minority",
        "leader-without-log",
        "member-without-log",
        "log-outage",
    ] {
        assert!(traces.contains(situation), "{situation} never happened");
    }

    // A sole survivor marks the others down long before they return, whichever node was the leader.
    for (nodes, crashed) in [(2, "1"), (2, "2"), (3, "1,2"), (3, "1,3"), (3, "2,3")] {
        let faults = format!("8s crash-many nodes={crashed} lasts=10s");
        let trace = trace_of(7, Some(nodes), Some(&faults));
        let (_, after) = trace.split_once("fault crash-many").unwrap();
        let (alone, _) = after.split_once("  boot ").unwrap();
        assert!(alone.contains("MarkDown"), "{faults}:\n{alone}");
        assert!(
            alone.matches("  elected ").count() <= 1,
            "{faults}:\n{alone}"
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_run_with_and_without_a_trace() {
    for seed in 100..110 {
        let read = RunOptions {
            trace: true,
            ..RunOptions::default()
        };
        let read = run(seed, &read);
        let unread = run(seed, &RunOptions::default());
        assert_eq!(read.outcome, unread.outcome);
        assert!(read.trace.lines().len() > 20 && unread.trace.lines().is_empty());
    }
    let hash = |seed| run(seed, &RunOptions::default()).outcome.trace_hash;
    assert_ne!(hash(100), hash(101));
}

#[test]
fn a_given_schedule_replaces_the_drawn_one() {
    let faults: FaultSchedule = "5s crash node=2 unsynced=lost operation=0 lasts=4s\n"
        .parse()
        .unwrap();
    let options = RunOptions {
        nodes: Some(4),
        faults: Some(faults.clone()),
        trace: true,
        ..RunOptions::default()
    };
    let report = run(7, &options);
    assert_eq!(report.faults, faults);
    let lines = report.trace.lines().join("\n");
    for told in [
        "boot n4",
        "dead n2",
        "boot n2 as process 2",
        "MarkDown",
        "settled",
    ] {
        assert!(lines.contains(told), "{told}:\n{lines}");
    }
    assert!(!lines.contains("boot n5"));
}

#[test]
fn a_starved_cluster_keeps_its_leader_and_marks_only_a_dead_node_down() {
    for seed in 1..=10 {
        let faults = "8s starve node=0 late=150 lasts=60s\n30s crash node=5 unsynced=lost \
                      operation=0 lasts=40s";
        let options = RunOptions {
            nodes: Some(5),
            faults: Some(faults.parse().unwrap()),
            trace: true,
            ..RunOptions::default()
        };
        let trace = run(seed, &options).trace.lines().join("\n");
        let (_, starved) = trace.split_once("fault starve").unwrap();
        let (alive, crashed) = starved.split_once("fault crash").unwrap();
        for reaction in ["MarkDown", "  elected "] {
            assert!(!alive.contains(reaction), "seed {seed}:\n{alive}");
        }
        let (dead, _) = crashed.split_once("  boot ").unwrap();
        assert!(dead.contains("MarkDown"), "seed {seed}:\n{dead}");
    }
}

#[test]
fn hundreds_of_nodes_settle() {
    let options = RunOptions {
        nodes: Some(200),
        ..RunOptions::default()
    };
    run(3, &options);
}

#[test]
fn faults_are_spread_over_the_requested_hours() {
    let options = RunOptions {
        nodes: Some(12),
        hours: Some(1),
        ..RunOptions::default()
    };
    let report = run(7, &options);
    assert!(report.outcome.virtual_time > Duration::from_secs(3_000));
    assert!(report.faults.faults().len() > 15);
}

#[test]
fn a_process_on_a_copied_directory_detects_the_other_process() {
    for (down, told) in [(false, "twin n2: Copy"), (true, "next n2: Outdated")] {
        let faults = format!("12s copy-directory node=2 down={down} lasts=6s\n");
        let options = RunOptions {
            nodes: Some(4),
            faults: Some(faults.parse().unwrap()),
            trace: true,
            ..RunOptions::default()
        };
        let lines = run(7, &options).trace.lines().join("\n");
        assert!(
            lines.contains("twin n2: Copy") && lines.contains(told),
            "{lines}"
        );
    }
}
