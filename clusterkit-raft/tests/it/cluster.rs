//! Clusters with several members: they bootstrap, fail, return, grow and shrink.

use std::assert_matches;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::storage::{MemoryStorage, Storage, StorageError};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::time::UnixMillis;
use clusterkit_raft::channel::{ChannelNetwork, ChannelTransport};
use clusterkit_raft::storage::RedbStorage;
use clusterkit_raft::{
    OpenError, RaftControlPlane, RaftOptions, is_recovery_ordered, order_recovery, recover,
};

use crate::lab::{LIMIT, Lab, address, cluster_id, disk, has, put, put_result, set, spec, until};

fn usual(_: &mut RaftOptions) {}

/// Cuts off the `leader` of `term`, and waits for a later term.
async fn replace_leader(lab: &Lab, leader: RaftId, term: u64) {
    let here = lab.address(leader);
    let others = lab.members.keys().filter(|id| **id != leader);
    let others: Vec<String> = others.map(|id| lab.address(*id)).collect();
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    lab.network.partition(&[&here], &others);
    until("another leader", || {
        let views = lab.members.values().map(ControlPlane::view);
        views
            .map(|view| view.leadership.term)
            .find(|&known_term| known_term > term)
    })
    .await;
}

/// Takes a snapshot after a few entries, and keeps no log behind it.
fn compact(options: &mut RaftOptions) {
    options.snapshot_every = 20;
    options.log_kept = 0;
}

/// Replaces a silent voter after a short time.
fn impatient(options: &mut RaftOptions) {
    options.member_timeout = Duration::from_millis(500);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_forms_a_cluster_and_keeps_it_over_a_restart() {
    let mut lab = Lab::form(usual).await;
    put(lab.any(), "a").await;
    let view = lab.any().view();
    assert!(view.leadership.is_leader);
    assert_eq!(view.state.cluster(), Some(cluster_id()));
    assert_eq!(view.topology.partition_count(), 8);
    lab.stop(RaftId::BOOTSTRAP).await;
    lab.start(RaftId::BOOTSTRAP).await;
    lab.until_leader().await;
    has(lab.any(), "a");
    // Forming again changes nothing.
    let again = lab
        .any()
        .initialize(Default::default(), spec("n1"), UnixMillis(9));
    again.await.unwrap();
    assert_eq!(lab.any().view().topology.partition_count(), 8);
    let stats = lab.any().stats();
    assert_eq!((stats.state.as_str(), stats.peers), ("Leader", 0));
    assert_eq!(stats.last_log_term, stats.term);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_on_any_member_is_applied_and_seen_by_the_proposer() {
    let lab = Lab::of(3, usual).await;
    lab.until_leader().await;
    for (id, member) in &lab.members {
        let applied = put(member, id).await;
        assert!(applied.index.0 > 0);
        has(member, id);
    }
    let view = lab.until_alike().await;
    assert_eq!(view.state.nodes().len(), 3);
    let repeated = lab
        .members
        .values()
        .last()
        .unwrap()
        .propose(Command::Bootstrap {
            cluster: cluster_id(),
            config: Default::default(),
            node: spec("n9"),
            at: UnixMillis(1),
        });
    let rejected = repeated.await.unwrap_err();
    assert_matches!(
        &rejected,
        ProposeError::Rejected(Rejected::AlreadyFormed { .. }),
        "{rejected}"
    );
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_barrier_on_a_follower_sees_what_was_written_before() {
    let lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    for round in 0..20 {
        put(&lab.members[&leader], round).await;
        for member in lab.members.values() {
            member.read_barrier().await.unwrap();
            has(member, round);
        }
    }
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_leader_is_replaced() {
    let mut lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    put(lab.any(), "before").await;
    lab.stop(leader).await;
    let next = lab.until_leader().await;
    assert_ne!(next, leader);
    for member in lab.members.values() {
        put(member, member.raft_id()).await;
        has(member, "before");
    }
    lab.start(leader).await;
    lab.until_leader().await;
    lab.until_alike().await;
    has(&lab.members[&leader], next);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_cut_off_commits_nothing_and_returns_as_a_follower() {
    let lab = Lab::of(3, |options| {
        options.propose_timeout = Duration::from_millis(700);
    })
    .await;
    let leader = lab.until_leader().await;
    let address = lab.address(leader);
    let ids: Vec<RaftId> = lab
        .members
        .keys()
        .copied()
        .filter(|id| *id != leader)
        .collect();
    let others: Vec<String> = ids.iter().map(|id| lab.address(*id)).collect();
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    lab.network.partition(&[&address], &others);
    let lost = put_result(&lab.members[&leader], "lost").await.unwrap_err();
    let harmless = matches!(
        lost,
        ProposeError::Unknown { .. } | ProposeError::NoLeader { .. }
    );
    assert!(harmless, "{lost}");
    until("another leader", || {
        let view = lab.members[&ids[0]].view();
        view.leadership.leader.filter(|id| *id != leader)
    })
    .await;
    until("a write on the other side", || Some(())).await;
    while put_result(&lab.members[&ids[0]], "kept").await.is_err() {}
    lab.network.heal();
    let view = lab.until_alike().await;
    lab.until_leader().await;
    assert!(
        view.state.data("kept").is_some() || lab.until_alike().await.state.data("kept").is_some()
    );
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_overtakes_the_name_of_a_new_leader() {
    let lab = Lab::of(3, usual).await;
    let node = lab.until_leader().await;
    let former = &lab.members[&node];
    let term = former.view().leadership.term;
    let at = UnixMillis(1);
    let lead = Command::Lead { node, term, at };
    former.propose_as_leader(term, lead).await.unwrap();
    lab.until_alike().await;
    replace_leader(&lab, node, term).await;
    let (_, other) = lab.members.iter().find(|(id, _)| **id != node).unwrap();
    put(other, "first").await;
    assert!(other.view().state.term() > term);
    lab.shutdown().await;
}

/// The command must not be forwarded to the next leader, which would commit it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decision_of_a_leader_that_was_cut_off_is_never_committed() {
    let lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    let former = lab.members[&leader].clone();
    let term = former.view().leadership.term;
    let decide = |key: &str| former.propose_as_leader(term, set(key, key));
    decide("led").await.unwrap();
    replace_leader(&lab, leader, term).await;
    let refused = decide("cut off").await;
    assert_eq!(refused, Err(ProposeError::NotLeading { term }));
    lab.network.heal();
    lab.until_leader().await;
    let refused = decide("returned").await;
    assert_eq!(refused, Err(ProposeError::NotLeading { term }));
    put(&former, "last").await;
    let view = lab.until_alike().await;
    for (key, there) in [("led", true), ("cut off", false), ("returned", false)] {
        assert_eq!(view.state.data(key).is_some(), there, "{key}");
    }
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_restart_of_all_members_acknowledged_writes_are_there() {
    let mut lab = Lab::of(3, usual).await;
    for n in 0..50 {
        put(lab.any(), n).await;
    }
    let ids: Vec<RaftId> = lab.members.keys().copied().collect();
    for &id in &ids {
        lab.stop(id).await;
    }
    for &id in &ids {
        lab.start(id).await;
    }
    lab.until_leader().await;
    for member in lab.members.values() {
        member.read_barrier().await.unwrap();
        for n in 0..50 {
            has(member, n);
        }
    }
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_purged_log_resumes_from_its_snapshot() {
    let mut lab = Lab::form(compact).await;
    for n in 0..100 {
        put(lab.any(), n).await;
    }
    let before = lab.any().stats();
    lab.stop(RaftId::BOOTSTRAP).await;
    lab.start(RaftId::BOOTSTRAP).await;
    lab.until_leader().await;
    let after = lab.any().stats();
    assert!(after.last_log_index >= before.last_log_index);
    for n in 0..100 {
        has(lab.any(), n);
    }
    put(lab.any(), "more").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_joins_late_receives_a_snapshot() {
    let mut lab = Lab::form(compact).await;
    for n in 0..100 {
        put(lab.any(), n).await;
    }
    let late = lab.join("n2").await;
    until("the late member has all entries", || {
        let view = lab.members[&late].view();
        view.state.data("99").map(|_| ())
    })
    .await;
    // A member that was stopped while the log was purged also receives a snapshot.
    let third = lab.join("n3").await;
    lab.until_voters(3).await;
    lab.stop(third).await;
    for n in 100..200 {
        put(lab.any(), n).await;
    }
    lab.start(third).await;
    lab.until_alike().await;
    has(&lab.members[&third], 199);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learners_become_voters_once_there_are_three() {
    let mut lab = Lab::form(usual).await;
    let second = lab.join("n2").await;
    until("two members, one of them a learner", || {
        let stats = lab.any().stats();
        (stats.learners == [second] && stats.voters == [RaftId::BOOTSTRAP]).then_some(())
    })
    .await;
    lab.join("n3").await;
    lab.until_voters(3).await;
    lab.join("n4").await;
    until("four members, three of them voters", || {
        let stats = lab.any().stats();
        (stats.learners.len() == 1 && stats.voters.len() == 3).then_some(())
    })
    .await;
    lab.join("n5").await;
    lab.until_voters(5).await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_a_dead_voter_is_replaced_by_a_live_learner() {
    let mut lab = Lab::of(3, impatient).await;
    let learner = lab.join("n4").await;
    until("a learner", || {
        (lab.any().stats().learners == [learner]).then_some(())
    })
    .await;
    let leader = lab.until_leader().await;
    let voters = lab.any().stats().voters;
    let victim = *voters.iter().find(|id| **id != leader).unwrap();
    lab.stop(victim).await;
    until("the learner votes in its place", || {
        let stats = lab.members[&leader].stats();
        let replaced = stats.voters.contains(&learner) && !stats.voters.contains(&victim);
        (replaced && stats.voters.len() == 3).then_some(())
    })
    .await;
    put(lab.any(), "after").await;
    // The replaced voter returns as a learner.
    lab.start(victim).await;
    until("the replaced voter follows the log", || {
        lab.members[&victim].view().state.data("after").map(|_| ())
    })
    .await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_members_leave_the_log_and_are_refused() {
    let mut lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    let gone = *lab.members.keys().find(|id| **id != leader).unwrap();
    lab.remove(gone).await;
    until("two members, one voter", || {
        let stats = lab.members[&leader].stats();
        (stats.peers == 1 && stats.voters == [leader]).then_some(())
    })
    .await;
    let left = lab.members[&gone].clone();
    let refused = put_result(&left, "from the other side").await.unwrap_err();
    assert!(!matches!(refused, ProposeError::Rejected(_)), "{refused}");
    lab.stop(gone).await;
    put(lab.any(), "still works").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_goes_on_without_a_majority_and_the_others_follow_it() {
    let mut lab = Lab::of(5, usual).await;
    for &node in lab.members.keys() {
        let at = UnixMillis(2);
        let activate = Command::Activate { node, at };
        lab.any().propose(activate).await.unwrap();
    }
    put(lab.any(), "before").await;
    let before = lab.until_alike().await;
    let voters = lab.until_voters(5).await;
    // The second voter survives unchanged, and follows the recovered voter.
    let chosen = voters[0];
    let lost = &voters[2..];
    for &id in lost {
        lab.stop(id).await;
    }
    lab.stop(chosen).await;
    {
        let storage = RedbStorage::open(lab.path(chosen)).unwrap();
        assert!(
            recover(&storage, chosen, |_| false).unwrap().is_none(),
            "not ordered"
        );
        order_recovery(&storage, lost, UnixMillis(9)).unwrap();
        let answers = |node| node == lost[0];
        assert!(
            recover(&storage, chosen, answers).unwrap().is_none(),
            "not lost"
        );
        assert!(
            recover(&storage, chosen, |_| false).unwrap().is_none(),
            "dropped"
        );
        order_recovery(&storage, lost, UnixMillis(9)).unwrap();
        let (old, new) = recover(&storage, chosen, |_| false).unwrap().unwrap();
        assert_eq!(old, *before.state);
        new.check_invariants().unwrap();
        assert!(
            recover(&storage, chosen, |_| false).unwrap().is_none(),
            "done once"
        );
        storage.close();
    }
    lab.start(chosen).await;
    assert_eq!(lab.until_leader().await, chosen);
    put(lab.any(), "after").await;
    let after = lab.until_alike().await;
    for member in lab.members.values() {
        has(member, "before");
        has(member, "after");
    }
    assert_eq!(after.state.nodes().len(), 2);
    assert!(after.state.epoch() > before.state.epoch());
    let new = lab.join("n6").await;
    assert!(
        new.0 > 1_000_000_000_000,
        "{new} may be the id of a lost node"
    );

    // The lost voters return. They were the majority, and must not lead the others again.
    for &id in lost {
        lab.start(id).await;
    }
    lab.members.retain(|id, _| !lost.contains(id));
    put(lab.any(), "still").await;
    lab.until_alike().await;
    has(lab.any(), "still");
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_to_recover_is_dropped_when_the_majority_has_returned() {
    let mut lab = Lab::of(3, usual).await;
    put(lab.any(), "before").await;
    lab.until_alike().await;
    let ids: Vec<RaftId> = lab.members.keys().copied().collect();
    let chosen = ids[0];
    let lost = &ids[1..];
    lab.stop(chosen).await;
    {
        let storage = RedbStorage::open(lab.path(chosen)).unwrap();
        order_recovery(&storage, lost, UnixMillis(9)).unwrap();
        storage.close();
    }
    lab.start(chosen).await;
    put(lab.any(), "after").await;
    lab.until_alike().await;
    lab.stop(chosen).await;
    let storage = RedbStorage::open(lab.path(chosen)).unwrap();
    assert!(is_recovery_ordered(&storage).unwrap());
    assert!(recover(&storage, chosen, |_| false).unwrap().is_none());
    assert!(!is_recovery_ordered(&storage).unwrap());
    storage.close();
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_removed_hands_over_first() {
    let lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    lab.remove(leader).await;
    let others: Vec<&RaftControlPlane> = lab
        .members
        .values()
        .filter(|member| member.raft_id() != leader)
        .collect();
    until("another leader without the old one", || {
        let stats = others[0].stats();
        let view = others[0].view();
        let moved = view.leadership.leader.is_some_and(|id| id != leader);
        (moved && stats.peers == 1 && stats.voters.len() == 1).then_some(())
    })
    .await;
    // The removed member still learns that its vote is gone.
    let vote_removed = lab.members[&leader].vote_removed();
    tokio::time::timeout(LIMIT, vote_removed).await.unwrap();
    assert_eq!(lab.members[&leader].stats().voters.len(), 1);
    put(others[0], "one").await;
    put(others[1], "two").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_members_the_only_voter_can_be_removed() {
    let mut lab = Lab::of(2, usual).await;
    let leader = lab.until_leader().await;
    lab.remove(leader).await;
    let vote_removed = lab.members[&leader].vote_removed();
    tokio::time::timeout(LIMIT, vote_removed).await.unwrap();
    lab.stop(leader).await;
    lab.until_leader().await;
    put(lab.any(), "after").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_on_request() {
    let lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    lab.members[&leader].transfer_leadership().await.unwrap();
    let next = lab.until_leader().await;
    assert_ne!(next, leader);
    // On a member that is not the leader, the call does nothing.
    lab.members[&leader].transfer_leadership().await.unwrap();
    put(lab.any(), "after").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_members_the_only_voter_can_hand_over() {
    let lab = Lab::of(2, usual).await;
    let leader = lab.until_leader().await;
    let other = *lab.members.keys().find(|id| **id != leader).unwrap();
    until("the other follows", || {
        let learners = lab.members[&leader].stats().learners;
        (learners == [other]).then_some(())
    })
    .await;
    until("a heartbeat was answered", || {
        let same = lab.members[&other].view().state == lab.members[&leader].view().state;
        same.then_some(())
    })
    .await;
    lab.members[&leader].transfer_leadership().await.unwrap();
    assert_eq!(lab.until_leader().await, other);
    put(lab.any(), "after").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_does_not_hand_over_to_a_member_that_has_just_stopped() {
    let mut lab = Lab::of(2, |options| {
        // The stopped member counts as alive during the whole test.
        options.member_timeout = LIMIT;
    })
    .await;
    let leader = lab.until_leader().await;
    let other = *lab.members.keys().find(|id| **id != leader).unwrap();
    until("the other follows", || {
        let same = lab.members[&other].view().state == lab.members[&leader].view().state;
        let learners = lab.members[&leader].stats().learners;
        (same && learners == [other]).then_some(())
    })
    .await;
    lab.stop(other).await;
    let refused = lab.members[&leader].transfer_leadership().await;
    assert_matches!(refused, Err(ProposeError::NoLeader { .. }));
    // The leader does not need the other member, whose disk may be lost.
    lab.stop(leader).await;
    lab.start(leader).await;
    assert_eq!(lab.until_leader().await, leader);
    put(&lab.members[&leader], "after").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_disk_cannot_return_under_its_old_id() {
    let mut lab = Lab::of(3, usual).await;
    let leader = lab.until_leader().await;
    let wiped = *lab.members.keys().find(|id| **id != leader).unwrap();
    put(lab.any(), "kept").await;
    lab.stop(wiped).await;
    fs::remove_dir_all(lab.path(wiped)).unwrap();
    // The node starts with its old id on a new disk.
    let mut options = lab.options(wiped);
    options.disk = disk("new");
    let impostor = lab.open(options).await.unwrap();
    lab.network
        .listen(lab.address(wiped), Arc::new(impostor.clone()));
    for n in 0..20 {
        put(&lab.members[&leader], n).await;
    }
    assert_eq!(impostor.view().applied.0, 0);
    assert_eq!(impostor.stats().last_log_index, 0);
    assert!(put_result(&impostor, "not taken").await.is_err());
    impostor.shutdown().await;
    lab.network.hang_up(&lab.address(wiped));
    // After the old node was removed, the new disk can join as a new node.
    lab.remove(wiped).await;
    let new = lab.join("n4").await;
    assert!(new > wiped);
    lab.until_voters(3).await;
    lab.until_alike().await;
    has(&lab.members[&new], "kept");
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_of_another_cluster_or_member_is_refused() {
    let mut lab = Lab::form(usual).await;
    let id = RaftId::BOOTSTRAP;
    lab.stop(id).await;
    let mut foreign = lab.options(id);
    foreign.cluster = ClusterId::from_bytes([0xee; 16]);
    let refused = lab.open(foreign).await.unwrap_err();
    let wrong = matches!(
        &refused,
        OpenError::Storage(StorageError::WrongCluster { .. })
    );
    assert!(wrong, "{refused}");
    lab.start(id).await;
    lab.until_leader().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_of_another_cluster_is_refused() {
    let lab = Lab::form(usual).await;
    let here = lab.address(RaftId::BOOTSTRAP);
    // The other cluster has a node with the address of a member of this cluster.
    let foreign = ClusterId::from_bytes([0xee; 16]);
    let options = RaftOptions::new(foreign, RaftId::BOOTSTRAP, disk("other"), "other:1");
    let storage = Arc::new(MemoryStorage::new());
    let transport = Arc::new(Recorder {
        inner: lab.network.transport("other:1"),
        refusals: Mutex::default(),
    });
    let opened = RaftControlPlane::open(storage, transport.clone(), options);
    let other = opened.await.unwrap();
    let formed = other.initialize(ClusterConfig::default(), spec("other"), UnixMillis(1));
    formed.await.unwrap();
    let mut astray = spec("astray");
    astray.address = Arc::from(here.as_str());
    let join = Command::Join {
        node: astray,
        replaces: None,
        at: UnixMillis(2),
    };
    other.propose(join).await.unwrap();
    let reason = until("a refusal", || transport.refusals.lock().unwrap().pop()).await;
    let expected = format!(
        "this is cluster {}, the request is for {foreign}",
        cluster_id()
    );
    assert_eq!(reason, expected);
    other.shutdown().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_requests_and_requests_of_other_kinds_fail() {
    let lab = Lab::form(usual).await;
    let sender = lab.network.transport("test:1");
    let here = PeerAddress::member(RaftId::BOOTSTRAP, lab.address(RaftId::BOOTSTRAP));
    for &kind in RpcKind::ALL {
        for body in [&b""[..], b"?", &[1; 100]] {
            let answer = sender.send(&here, kind, Bytes::from(body)).await;
            let failed = matches!(
                answer,
                Err(TransportError::Remote { .. } | TransportError::Refused { .. })
            );
            assert!(failed, "{kind}: {answer:?}");
        }
    }
    put(lab.any(), "unharmed").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_too_large_for_the_log_is_refused_at_once() {
    let lab = Lab::form(usual).await;
    let huge = lab.any().propose(set("huge", "x".repeat(5 << 20))).await;
    assert_matches!(huge, Err(ProposeError::TooLarge { .. }));
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_below_the_floor_takes_the_command_that_raises_it() {
    let network = ChannelNetwork::new();
    let options = RaftOptions::new(cluster_id(), RaftId::BOOTSTRAP, disk("n1"), address("n1"));
    let transport = Arc::new(network.transport("n1:1"));
    let member = RaftControlPlane::open(Arc::new(MemoryStorage::new()), transport, options);
    let member = member.await.unwrap();
    let mut spec = spec("n1");
    spec.feature_level = 0;
    let formed = member.initialize(ClusterConfig::default(), spec.clone(), UnixMillis(1));
    formed.await.unwrap();
    assert_eq!(member.view().state.feature_level(), 0);
    let level = clusterkit_core::level::FLOOR;
    let raise = Command::RaiseLevel {
        level,
        at: UnixMillis(2),
    };
    member
        .propose_as_leader(member.stats().term, raise)
        .await
        .unwrap();
    assert_eq!(member.view().state.feature_level(), level);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_shutdown_proposals_fail_and_shutdown_can_be_repeated() {
    let lab = Lab::form(usual).await;
    let member = lab.any().clone();
    lab.shutdown().await;
    member.shutdown().await;
    let stopped = put_result(&member, "late").await;
    assert_matches!(stopped, Err(ProposeError::Stopped { .. }));
    let stopped = member.read_barrier().await;
    assert_matches!(stopped, Err(ProposeError::Stopped { .. }));
    assert_eq!(member.stats().state, "Shutdown");
    assert!(!member.view().leadership.is_leader);
}

/// Records the reasons of refused requests.
#[derive(Debug)]
struct Recorder {
    inner: ChannelTransport,
    refusals: Mutex<Vec<String>>,
}

#[async_trait]
impl Transport for Recorder {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let answer = self.inner.send(to, kind, body).await;
        if let Err(TransportError::Refused { reason, .. }) = &answer {
            self.refusals.lock().unwrap().push(reason.clone());
        }
        answer
    }
}
