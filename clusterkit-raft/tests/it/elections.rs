//! When a follower starts an election, in virtual time.

use std::time::Duration;

use clusterkit_base::tasks::Execution;
use clusterkit_core::control::ControlPlane;
use clusterkit_raft::{RaftControlPlane, RaftOptions};
use futures_util::future::{join, join_all};
use tokio::time::timeout;

use crate::lab::{LIMIT, Lab, until};

/// A time after the leader's lease of 180 ms has ended, but before the earliest election timeout,
/// counted from the leader's last heartbeat.
const BEFORE_TIMEOUT: Duration = Duration::from_millis(240);
/// A time after the latest election timeout plus one tick.
const AFTER_TIMEOUT: Duration = Duration::from_millis(380);

/// Returns three voters that have been idle for long, and their term.
async fn idle() -> (Lab, u64) {
    let inline = |options: &mut RaftOptions| options.execution = Execution::Inline;
    let lab = Lab::of(3, inline).await;
    lab.until_leader().await;
    let term = lab.any().stats().term;
    assert!(!elects_within(&lab, term, LIMIT / 2).await);
    (lab, term)
}

async fn elects_within(lab: &Lab, term: u64, limit: Duration) -> bool {
    let is_later = |member: &RaftControlPlane| member.stats().term > term;
    let election = until("an election", || {
        lab.members.values().find(|member| is_later(member))
    });
    timeout(limit, election).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn an_idle_follower_starts_an_election_within_its_timeout() {
    let (mut lab, term) = idle().await;
    lab.stop(lab.until_leader().await).await;
    assert!(!elects_within(&lab, term, BEFORE_TIMEOUT).await);
    assert!(elects_within(&lab, term, AFTER_TIMEOUT - BEFORE_TIMEOUT).await);
    lab.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_hint_starts_an_election_before_the_timeout_but_deposes_no_live_leader() {
    let (mut lab, term) = idle().await;
    let leader = lab.until_leader().await;
    let elects_after_hint = async |lab: &Lab, limit| {
        let hints = lab
            .members
            .values()
            .map(|member| member.suspect_leader(leader));
        join(elects_within(lab, term, limit), join_all(hints))
            .await
            .0
    };
    assert!(!elects_after_hint(&lab, LIMIT / 2).await);
    lab.stop(leader).await;
    assert!(elects_after_hint(&lab, BEFORE_TIMEOUT).await);
    lab.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn one_starved_voter_of_two_delays_an_election_by_its_grace() {
    const GRACE: Duration = Duration::from_secs(2);
    let (mut lab, term) = idle().await;
    lab.stop(lab.until_leader().await).await;
    lab.any().set_grace(|| GRACE);
    assert!(!elects_within(&lab, term, GRACE).await);
    assert!(elects_within(&lab, term, AFTER_TIMEOUT * 2).await);
    lab.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn starved_voters_give_no_grace_after_a_hint_that_the_leader_is_dead() {
    let (mut lab, term) = idle().await;
    let leader = lab.until_leader().await;
    lab.stop(leader).await;
    lab.members
        .values()
        .for_each(|member| member.set_grace(|| LIMIT));
    let hints = lab
        .members
        .values()
        .map(|member| member.suspect_leader(leader));
    let elected = elects_within(&lab, term, BEFORE_TIMEOUT);
    assert!(join(elected, join_all(hints)).await.0);
    lab.shutdown().await;
}
