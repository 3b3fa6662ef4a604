//! Runs whole clusters on the model of etcd. These tests need no real etcd.

use clusterkit_sim::{Checker, RunOptions};
use sim_lab::full;

use crate::verdict::{assert_lost_only_memory, assert_passed};

/// Runs three nodes with exactly `faults`, and returns the trace. Only the checks in `skipped` may
/// be skipped.
fn survives(seed: u64, faults: &str, skipped: &[Checker]) -> String {
    let options = RunOptions {
        nodes: Some(3),
        faults: Some(faults.parse().unwrap()),
        trace: true,
        ..RunOptions::default()
    };
    let report = full::run_on_etcd(seed, &options);
    assert_passed(&report, skipped);
    for checker in skipped {
        assert!(report.outcome.checks.skipped.contains_key(checker));
    }
    report.trace.lines().join("\n")
}

#[test]
fn the_data_is_back_after_a_start_on_the_wrong_volumes() {
    let trace = survives(2, "2s wrong-volume nodes=1,2,3 lasts=6s", &[]);
    // This seed must have neither a secured cluster, which no node takes over, nor a store in
    // memory, which has nothing to lose.
    assert!(!trace.contains("TendKeys") && !trace.contains("medium: Memory"));
}

#[test]
fn a_restore_and_a_fork_of_etcd_end_with_a_recovery() {
    for faults in [
        "2s weight node=2 weight=2\n3s restore-directory node=0 age=1.5s lasts=0.5s",
        "2s copy-directory node=0 down=false lasts=2s",
    ] {
        survives(1, faults, &[Checker::HookDelivery, Checker::LastCopyStays]);
    }
}

#[test]
fn a_failover_survives_requests_that_time_out_and_commit_late() {
    let faults = "2s late node=0 lasts=2s\n2.5s crash node=1 unsynced=lost operation=0 lasts=1s";
    survives(1, faults, &[]);
}

#[test]
fn a_leader_that_cannot_resign_stops_within_its_limit() {
    let faults = "4.115452s cut from=n1 to=n0 both=true lasts=0.395465s
        4.576459s stop-many nodes=1 lasts=0.001991s
        5.074801s cut from=n1 to=n0 both=true lasts=0.13236s
        6.389988s loss permille=199 lasts=0.564215s";
    let options = RunOptions {
        faults: Some(faults.parse().unwrap()),
        ..RunOptions::default()
    };
    // The only node of this seed has its store in memory.
    assert_lost_only_memory(&full::run_on_etcd(1131, &options));
}

#[test]
fn nodes_that_start_together_at_new_addresses_settle_on_a_leader() {
    survives(2, "2s readdress nodes=1,2,3 lasts=0.3s", &[]);
}

#[test]
fn bookmarks_survive_when_the_node_that_stopped_last_stays_down() {
    let faults = "1.886s restart node=2 older=false lasts=2.865s\n2.459s restart node=5 \
                  older=false lasts=2.292s\n3.032s restart node=3 older=false \
                  lasts=1.719s\n3.605s restart node=4 older=false lasts=1.146s\n4.178s restart \
                  node=1 older=false lasts=1.146s\n4.18s stay";
    let options = RunOptions {
        faults: Some(faults.parse().unwrap()),
        ..RunOptions::default()
    };
    let report = full::run_on_etcd(782, &options);
    assert_passed(&report, &[]);
    assert!(report.outcome.checks.passed.contains(&Checker::CursorsLast));
}

#[test]
fn empty_volumes_do_not_replace_the_majority_of_a_quorum_write() {
    survives(
        841,
        "1s policy quorum=true zones=false\n2s wrong-volume nodes=1,2 lasts=2s",
        &[],
    );
}
