//! The durable objects of the agent. `cargo xtask sim --level full --objects` runs them under drawn
//! faults.

use clusterkit_sim::RunOptions;
use sim_lab::full;

use crate::verdict::assert_passed;

#[test]
fn objects_ids_and_alarms_survive_a_restart_and_a_crash_of_all_nodes() {
    let crashes = (1..=3)
        .map(|node| format!("\n2.5s crash node={node} unsynced=lost operation=0 lasts=0.2s"));
    let faults = format!(
        "1.5s restart node=2 older=false lasts=0.1s{}",
        String::from_iter(crashes)
    );
    let options = RunOptions {
        nodes: Some(3),
        faults: Some(faults.parse().unwrap()),
        ..RunOptions::default()
    };
    assert_passed(&full::run_objects(1, &options, false), &[]);
}
