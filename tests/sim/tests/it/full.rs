//! Runs whole clusters: with every seed they must recover, and a seed must repeat the same run.

use std::collections::BTreeSet;

use clusterkit::cluster::FEATURE_LEVEL;
use clusterkit_sim::{Checker, RunOptions, SeedReport};
use sim_lab::full;

use crate::seeds::seeds;
use crate::verdict::{assert_lost_only_memory, assert_passed};

/// Runs `seed` and returns its trace hash.
fn hash(seed: u64) -> u64 {
    let report = full::run(seed, &RunOptions::default());
    assert_eq!(
        report.outcome.violation, None,
        "seed {seed}: {}",
        report.faults
    );
    assert!(report.trace.steps() > 100, "nothing happened");
    report.outcome.trace_hash
}

/// `SEED_OFFSET` chooses other seeds.
#[test]
fn clusters_form_and_recover_from_faults() {
    let offset: u64 = std::env::var("SEED_OFFSET").map_or(0, |offset| offset.parse().unwrap());
    let hashes: BTreeSet<u64> = seeds(3).map(|seed| hash(seed + offset)).collect();
    assert_eq!(hashes.len(), seeds(3).count());
}

/// Runs `seed` with `nodes` nodes and exactly `faults`.
fn run(seed: u64, nodes: u32, faults: &str) -> SeedReport {
    let options = RunOptions {
        nodes: Some(nodes),
        faults: Some(faults.parse().unwrap()),
        ..RunOptions::default()
    };
    full::run(seed, &options)
}

/// Expects no violation, and that no check is excused, skipped or undecided.
fn survives(seed: u64, nodes: u32, faults: &str) {
    assert_passed(&run(seed, nodes, faults), &[]);
}

/// Like `survives`, but for faults that stop all replicas of a partition, which only a store on
/// disk can survive.
fn survives_outage(seed: u64, nodes: u32, faults: &str) {
    const IN_MEMORY: u64 = 3;
    match seed {
        IN_MEMORY => assert_lost_only_memory(&run(seed, nodes, faults)),
        _ => survives(seed, nodes, faults),
    }
}

/// The data directory still names the removed member. That must not cause the node to be rejected
/// at every start.
#[test]
fn a_node_removed_before_it_was_active_joins_again() {
    for seed in seeds(3) {
        let stopped = "0.016106s restart node=2 older=false lasts=4.741874s";
        survives(seed, 3, stopped);
    }
}

/// The slow node must not flap between down and up until it has applied its announcement.
#[test]
fn a_node_that_catches_up_slowly_is_not_marked_up_and_down() {
    let slow = "3.940273s lose-store node=3 all=true lasts=0.067719s\n4.24219s slow-disk node=1 \
                extra=1.048576s lasts=1.609271s\n5.159071s lose-store node=3 all=true \
                lasts=0.001756s";
    survives(2_004_978, 3, slow);
}

/// The node must not stay primary while its service accepts no writes.
#[test]
fn a_node_recovers_after_its_disk_was_full() {
    for seed in seeds(3) {
        survives(seed, 3, "2.0s full-disk node=2 lasts=0.5s");
    }
}

/// The next leader must not commit the stale decisions of the deposed leader, which would mark all
/// other nodes down.
#[test]
fn rule_18_no_node_is_marked_down_when_a_cut_off_leader_returns() {
    for seed in seeds(3) {
        let cut =
            "3s cut from=n1 to=n2 both=true lasts=3s\n3s cut from=n1 to=n3 both=true lasts=3s\n";
        survives(seed, 3, cut);
    }
}

/// The leader continues in the same term after it has received no heartbeat for longer than a
/// lease.
#[test]
fn no_node_is_marked_down_after_all_links_were_cut() {
    for seed in seeds(3) {
        for lasts in ["3s", "0.16s"] {
            let cut = format!(
                "3s cut from=n1 to=n2 both=true lasts={lasts}\n3s cut from=n1 to=n3 both=true \
                 lasts={lasts}\n3s cut from=n2 to=n3 both=true lasts={lasts}\n"
            );
            survives(seed, 3, &cut);
        }
    }
}

/// The leader reads each heartbeat only after the request has timed out at its sender.
#[test]
fn no_node_is_marked_down_while_all_machines_are_overloaded() {
    for seed in seeds(3) {
        survives(seed, 3, "3s starve node=0 late=30 lasts=3s");
    }
}

/// A new connection takes longer than the heartbeat interval, although a round trip does not. In
/// seed 2, no balancer appends entries, which would open the connections.
#[test]
fn a_distant_leader_is_confirmed_again_after_its_connections_were_reset() {
    let faults =
        "2s latency extra=0.005s lasts=13s\n2.5s reset nodes=1,2,3 waits=false lasts=0.03s";
    survives(2, 3, faults);
}

#[test]
fn a_platform_rolls_and_scales_a_cluster_without_an_operator() {
    for seed in seeds(1) {
        survives(seed, 3, "1s platform ephemeral=true");
        survives(seed, 5, "1s platform ephemeral=false");
    }
}

/// No node may wait for a successor that has already exited, and no second cluster may form.
#[test]
fn nodes_that_stop_together_end_in_time_and_lose_no_data() {
    for seed in seeds(3) {
        survives_outage(seed, 3, "3s stop-many nodes=1,2,3 lasts=3s");
        survives_outage(seed, 5, "3s stop-many nodes=1,2,3,4 lasts=3s");
    }
}

/// The members can find each other only through their seeds and the addresses that they have
/// stored.
#[test]
fn members_that_return_at_new_addresses_form_one_cluster_again() {
    for seed in seeds(3) {
        survives_outage(seed, 3, "3s readdress nodes=1,2,3 lasts=0.5s");
        survives(seed, 4, "3s readdress nodes=1,4 lasts=2s");
    }
}

/// Two processes must never vote and serve as the same member.
#[test]
fn a_copied_directory_is_refused_and_the_original_continues_after_it() {
    for seed in seeds(3) {
        survives(seed, 3, "5s copy-directory node=2 down=false lasts=3s");
    }
}

#[test]
fn a_copied_directory_is_refused_when_the_original_returns_beside_it() {
    for seed in seeds(3) {
        let report = run(seed, 3, "5s copy-directory node=2 down=true lasts=4s");
        // The copy makes the original directory stale.
        assert_passed(&report, &[Checker::MembersKeepTheirLog]);
    }
}

/// The records must survive, and the last node must start again although it has the only replica.
#[test]
fn nodes_that_stop_one_after_another_lose_no_data() {
    let stop = |node, at| format!("{at}s restart node={node} older=false lasts=4s\n");
    for seed in seeds(3) {
        survives_outage(seed, 3, &[stop(1, 3), stop(2, 4), stop(3, 5)].concat());
    }
}

#[test]
fn a_seed_means_the_same_every_time() {
    let is_seeded = cfg!(tokio_unstable);
    assert!(
        is_seeded,
        "RUSTFLAGS is set, and lacks `--cfg tokio_unstable`"
    );
    assert_eq!(hash(1), hash(1));
}

#[test]
fn an_older_build_is_refused_and_comes_back_as_a_newer_one() {
    let options = RunOptions {
        nodes: Some(3),
        faults: Some("6s restart node=2 older=true lasts=1s\n".parse().unwrap()),
        trace: true,
        ..RunOptions::default()
    };
    let report = full::run(5, &options);
    assert_passed(&report, &[]);
    let lines = report.trace.lines().join("\n");
    let older = clusterkit_core::level::FLOOR;
    let level = FEATURE_LEVEL;
    let refused = format!("node `node-2` supports feature level {older}, the cluster uses {level}");
    assert!(lines.contains(&refused), "{lines}");
}

#[test]
fn a_write_on_two_disks_survives_the_loss_of_one_while_the_other_is_down() {
    let faults = "2s crash node=3 unsynced=lost operation=0 lasts=1.4s\n2.5s crash node=2 \
                  unsynced=lost operation=0 lasts=4s\n3.2s wipe node=4 lasts=0.4s";
    survives(1, 5, faults);
}

#[test]
fn a_write_that_was_read_survives_the_loss_of_the_last_replica() {
    let faults = "2s crash-many nodes=2,3 lasts=1.5s\n3.2s wipe node=4 lasts=0.4s";
    survives(1, 5, faults);
}

#[test]
fn partitions_take_writes_again_while_two_of_five_nodes_stay_down() {
    let faults = "2s crash node=2 unsynced=lost operation=0 lasts=13s\n2s crash node=3 \
                  unsynced=lost operation=0 lasts=13s";
    survives(1, 5, faults);
}

/// Seed 50 uses `OnDisk`, and the flipped bits hit records that are read.
#[test]
fn flipped_bits_are_not_served_and_the_replica_is_repaired() {
    survives(50, 3, "2.5s damage node=2 pages=false lasts=0.2s");
}

/// Seed 36 restores a backup, and finds the planted bug `stranded-replica-stays` with these faults.
#[test]
fn a_restore_ends_although_connections_are_reset() {
    let resets = "2.17s reset nodes=2,3 waits=true lasts=0.4s\n4s reset nodes=2,3 waits=true \
                  lasts=0.4s\n5.5s reset nodes=1,2,3 waits=true lasts=0.4s";
    survives(36, 3, resets);
}

/// Node 2 lags, and node 3 has the only intact copy. It returns last, after its eviction.
#[test]
fn a_wal_that_loses_its_end_costs_no_write() {
    for raft in [false, true] {
        let faults = format!(
            "2s crash node=2 unsynced=kept operation=0 lasts=1.6s\n3.5s crash node=3 \
             unsynced=kept operation=0 lasts=12.5s\n3.5s lose-wal-end node=1 raft={raft} age=1s \
             lasts=0.1s"
        );
        survives(1, 3, &faults);
    }
}

#[test]
fn a_node_with_another_profile_is_never_a_second_owner() {
    for seed in seeds(3) {
        let faults = "2s mixed-profiles\n2s restart node=2 older=false lasts=0.1s\n4s cut from=n2 \
                      to=n1 both=true lasts=2s\n4s cut from=n2 to=n3 both=true lasts=2s";
        survives(seed, 3, faults);
    }
}

/// After the crash, the node replays the entries that set the time back.
#[test]
fn a_reset_of_the_time_after_a_jump_of_all_clocks_costs_no_write() {
    let faults = "2s wrong-clock node=1 seconds=20 lasts=1s\n2s wrong-clock node=2 seconds=20 \
                  lasts=1s\n2s wrong-clock node=3 seconds=20 lasts=1s\n12s crash node=1 \
                  unsynced=lost operation=0 lasts=0.5s";
    let options = RunOptions {
        nodes: Some(3),
        faults: Some(faults.parse().unwrap()),
        trace: true,
        ..RunOptions::default()
    };
    let report = full::run(1, &options);
    assert_passed(&report, &[Checker::DecisionsBelongToTheirTerm]);
    assert!(report.trace.lines().concat().contains("resets the time"));
}

/// Depending on the seed, the restored nodes either stop because they are stale, or continue.
#[test]
fn the_writes_of_both_histories_are_kept_after_a_majority_was_restored() {
    for (seed, nodes) in [(13, 3), (28, 5), (105, 4)]
        .into_iter()
        .take(seeds(3).count())
    {
        assert_eq!(
            run(seed, nodes, "2s restore-majority").outcome.violation,
            None,
            "seed {seed}"
        );
    }
}

#[test]
fn two_builds_of_an_application_keep_every_write() {
    let restart = |turn: u32| {
        format!(
            "{}s restart node={} older=false lasts=0.1s\n",
            2 + turn,
            turn % 3 + 1
        )
    };
    let faults = String::from_iter((0..5).map(restart)) + "2s mixed-builds";
    for seed in seeds(3) {
        survives(seed, 3, &faults);
    }
}

#[test]
fn a_mistake_of_the_application_ends_in_no_wrong_data() {
    for number in 0..4 {
        let faults = format!(
            "1s mistake number={number}\n2s restart node=1 older=false lasts=0.1s\n2.7s crash \
             node=2 unsynced=kept operation=0 lasts=0.2s"
        );
        for seed in seeds(1) {
            assert_passed(&run(seed, 3, &faults), &[]);
        }
    }
}

/// In seed 1, node 3 has halted all its replicas, and the new node must still get its replicas. In
/// seed 2, the new node has the old build, and must store the same bytes as the others. The delay
/// only keeps the rollout from ending before that.
#[test]
fn a_node_that_loses_its_disk_during_a_rollout_gets_equal_replicas() {
    let faults = "2s mixed-builds\n2s restart node=1 older=false lasts=0.1s\n3s restart node=2 \
                  older=false lasts=0.1s\n4s crash node=3 unsynced=kept operation=0 \
                  lasts=0.5s\n5.5s wipe node=2 lasts=0.1s\n5.5s delay extra=0.001s lasts=1s";
    for seed in [2, 1].into_iter().take(seeds(2).count()) {
        survives(seed, 3, faults);
    }
}

fn serves_while_faults_stay(seed: u64, faults: &str) {
    let report = run(seed, 3, faults);
    assert_passed(&report, &[Checker::ReachedIsNotMarkedDown]);
    assert!(
        report
            .outcome
            .checks
            .passed
            .contains(&Checker::QuorumServes)
    );
}

/// In seed 2, the leaders have the profile `wan`.
#[test]
fn leaders_do_not_hand_over_to_a_dead_node() {
    let faults = "0s mixed-profiles\n4s handover node=2 force=true lasts=3s\n4s handover node=3 \
                  force=true lasts=3s\n6s crash node=1 unsynced=lost operation=0 \
                  lasts=0.5s\n6.002s stay";
    serves_while_faults_stay(2, faults);
}

#[test]
fn every_node_takes_every_write_while_a_link_stays_broken() {
    serves_while_faults_stay(1, "2s cut from=n2 to=n3 both=true lasts=0.5s\n2.002s stay");
}

#[test]
fn two_of_three_nodes_serve_after_a_power_failure_amid_quorum_writes() {
    let faults = "1s policy quorum=true zones=false\n2s crash node=1 unsynced=lost operation=0 \
                  lasts=0.5s\n2s crash node=2 unsynced=lost operation=0 lasts=0.5s\n2s crash \
                  node=3 unsynced=lost operation=0 lasts=1s\n2.002s stay";
    serves_while_faults_stay(1, faults);
}

#[test]
fn writes_bypass_a_slow_leader_and_survive_a_further_crash() {
    let faults = "0s default-profile\n1s slow-link node=1 extra=0.05s permille=0 lasts=12s\n12s \
                  crash node=2 unsynced=lost operation=0 lasts=2s\n12.002s stay";
    let outcome = run(2, 3, faults).outcome;
    assert_eq!(outcome.violation, None);
    for checker in [Checker::SlowNodeIsBypassed, Checker::QuorumServes] {
        assert!(outcome.checks.passed.contains(&checker), "{checker}");
    }
}
