//! Members with a disk that fails, and links that lose replies.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_base::storage::Storage;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::RaftId;
use clusterkit_core::time::UnixMillis;
use clusterkit_raft::channel::{ChannelNetwork, LinkFault};
use clusterkit_raft::{RaftControlPlane, RaftOptions};

use crate::faulty_storage::FaultyStorage;
use crate::lab::{LIMIT, Lab, address, cluster_id, disk, has, put, put_result, spec, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_disk_fails_stops_and_reports_the_reason() {
    let network = ChannelNetwork::new();
    let storage = Arc::<FaultyStorage>::default();
    let options = RaftOptions::new(cluster_id(), RaftId(1), disk("n1"), address("n1"));
    let transport = Arc::new(network.transport(address("n1")));
    let opened = RaftControlPlane::open(storage.clone(), transport, options);
    let member = opened.await.unwrap();
    let formed = member.initialize(ClusterConfig::default(), spec("n1"), UnixMillis(1));
    formed.await.unwrap();
    put(&member, "before").await;
    storage.is_full.store(true, Ordering::SeqCst);
    // The entry may have been written, so the outcome is unknown.
    let unknown = put_result(&member, "during").await;
    assert_matches!(unknown, Err(ProposeError::Unknown { .. }));
    let reason = tokio::time::timeout(LIMIT, member.failed()).await.unwrap();
    assert!(reason.contains("storage in memory failed"), "{reason}");
    assert!(!member.view().leadership.is_leader);
    let stopped = put_result(&member, "after").await;
    assert_matches!(stopped, Err(ProposeError::Stopped { .. }));
    member.shutdown().await;
    // The acknowledged write is still there.
    storage.is_full.store(false, Ordering::SeqCst);
    let options = RaftOptions::new(cluster_id(), RaftId(1), disk("n1"), address("n1"));
    let transport = Arc::new(network.transport(address("n1")));
    let again = RaftControlPlane::open(storage, transport, options);
    let again = again.await.unwrap();
    again.read_barrier().await.unwrap();
    has(&again, "before");
    again.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_is_stopped_during_its_handover_remains_a_member() {
    let mut lab = Lab::form(|options| {
        options.propose_timeout = Duration::from_millis(700);
    })
    .await;
    let leader = RaftId::BOOTSTRAP;
    let other = lab.admit("n2").await;
    let storage = Arc::<FaultyStorage>::default();
    lab.start_on(other, storage.clone()).await;
    until(
        "the other member has stored the whole log, including its own membership",
        || {
            let led = lab.members[&leader].stats();
            let written = storage.log_bounds().unwrap().map(|(_, last)| last);
            (led.learners == [other] && written == Some(led.last_log_index)).then_some(())
        },
    )
    .await;
    // The other member responds, so the leader asks it to take over, but that member cannot store
    // the change.
    storage.is_full.store(true, Ordering::SeqCst);
    let unfinished = lab.members[&leader].transfer_leadership().await;
    assert_matches!(unfinished, Err(ProposeError::Unknown { .. }));
    lab.stop(other).await;
    lab.stop(leader).await;
    storage.is_full.store(false, Ordering::SeqCst);
    lab.start(leader).await;
    lab.start_on(other, storage).await;
    until("the other member leads, the first one is a learner", || {
        let stats = lab.members[&other].stats();
        let leads = lab.members[&other].view().leadership.is_leader;
        // The first member may have been elected again, and may not know yet that it was replaced.
        let follows = lab.members[&leader].view().leadership.leader == Some(other);
        let members = (stats.voters, stats.learners);
        (leads && follows && members == (vec![other], vec![leader])).then_some(())
    })
    .await;
    put(&lab.members[&leader], "first").await;
    put(&lab.members[&other], "other").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_is_an_unknown_outcome_and_never_retried() {
    let lab = Lab::of(3, |options| {
        options.propose_timeout = Duration::from_millis(800);
        // The leader must not replace the follower whose link the test breaks.
        options.member_timeout = Duration::from_secs(60);
    })
    .await;
    let leader = lab.until_leader().await;
    let follower = lab.members.keys().copied().find(|id| *id != leader);
    let follower = &lab.members[&follower.unwrap()];
    let from = lab.address(follower.raft_id());
    let to = lab.address(leader);
    lab.network.break_link(&from, &to, LinkFault::LoseReplies);
    let outcome = put_result(follower, "once").await;
    assert_matches!(outcome, Err(ProposeError::Unknown { .. }));
    lab.network.heal();
    until("the forwarded command is applied", || {
        follower.view().state.data("once").map(|_| ())
    })
    .await;
    let first = follower.view().state.data("once").unwrap().version;
    put(follower, "another").await;
    assert_eq!(
        follower.view().state.data("once").unwrap().version,
        first,
        "applied twice"
    );
    lab.shutdown().await;
}
