//! Runs the example as a user's application, in its correct and its wrong form.

use std::time::Duration;

use clusterkit_sim::{FaultSchedule, Simulation};

#[path = "../../examples/failover/scheduler.rs"]
mod scheduler;

use scheduler::{Ownership, Scheduler};

fn simulation(ownership: Ownership) -> Simulation {
    Simulation::new(move |_| Scheduler::new(ownership)).clients(0)
}

#[test]
fn a_program_with_tokens_keeps_its_promise() {
    let totals = simulation(Ownership::Token).check(1..=3).unwrap();
    assert_eq!(totals.seeds, 3);
    assert!(totals.virtual_hours * 3_600.0 > 10.0, "{totals:?}");
}

/// The primary is cut off from all other nodes, and learns of its successor only after the cut.
#[test]
fn the_same_program_without_tokens_breaks_its_promise() {
    let cut: FaultSchedule = CUT.parse().unwrap();
    let wrong = simulation(Ownership::Topology).nodes(3).faults(cut.clone());
    let failure = wrong.check(1..=3).unwrap_err();
    assert_eq!(failure.violation.rule, "one-at-a-time", "{failure}");
    assert!(failure.violation.at > Duration::from_secs(2), "{failure}");
    assert!(!failure.faults.faults().is_empty(), "{failure}");
    let right = simulation(Ownership::Token).nodes(3).faults(cut);
    right.check(1..=1).unwrap();
}

const CUT: &str = "2s cut from=n1 to=n2 both=true lasts=3s
2s cut from=n1 to=n3 both=true lasts=3s
";

#[test]
fn the_guide_prints_the_example() {
    let page = std::fs::read_to_string("../docs/guides/node/testing.md").unwrap();
    let example = include_str!("../../examples/failover/scheduler.rs");
    let blocks = page.split("```rs\n").skip(1);
    let blocks: Vec<&str> = blocks.filter_map(|rest| rest.split("```").next()).collect();
    assert_eq!(blocks.len(), 2);
    let hooks = include_str!("../../../clusterkit-examples/src/bin/own-replication/tests.rs");
    for (source, block) in [hooks, example].into_iter().zip(blocks) {
        assert!(source.contains(block), "{block}");
    }
}
