//! Observers: nodes outside the Raft membership. They follow the Raft log, behave like members for
//! their application, and become members when a slot is free.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::storage::{Storage, WriteOp};
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::RaftId;
use clusterkit_core::time::UnixMillis;
use clusterkit_raft::channel::LinkFault;
use clusterkit_raft::storage::RedbStorage;
use clusterkit_raft::{RaftControlPlane, RaftOptions};
use tokio::task::JoinSet;

use crate::lab::{LIMIT, Lab, cluster_id, has, put, put_result, spec, until};

/// Three voters and two standbys. A silent member is replaced after a short time.
fn three(options: &mut RaftOptions) {
    options.max_voters = 3;
    options.member_timeout = Duration::from_millis(500);
}

/// The same as [`three`], for a test in which no node fails: a pause of the machine replaces no
/// member and starts no election.
fn steady(options: &mut RaftOptions) {
    options.max_voters = 3;
    options.member_timeout = Duration::from_secs(60);
    options.election_min = Duration::from_secs(2);
    options.election_max = Duration::from_secs(3);
}

/// The same as [`three`], but takes a snapshot after a few entries and keeps no log behind it.
fn compact(options: &mut RaftOptions) {
    three(options);
    options.snapshot_every = 20;
    options.log_kept = 0;
}

impl Lab {
    /// Forms a cluster of `count` nodes: three voters, two standbys, and observers.
    async fn with_observers(count: usize, tune: fn(&mut RaftOptions)) -> Self {
        let mut lab = Self::form(tune).await;
        for n in 2..=count {
            let node = lab.join(&format!("n{n}")).await;
            let at = UnixMillis(3);
            let active = lab.any().propose(Command::Activate { node, at }).await;
            active.unwrap();
        }
        lab.until_roles(3, 2).await;
        lab
    }

    /// Waits until all running nodes agree on this number of voters and standbys, and all of these
    /// run.
    async fn until_roles(&self, voters: usize, standbys: usize) -> (Vec<RaftId>, Vec<RaftId>) {
        until("voters and standbys", || {
            let mut stats = self.members.values().map(ControlPlane::stats);
            let first = stats.next()?;
            let agreed = stats
                .all(|other| (&other.voters, &other.learners) == (&first.voters, &first.learners));
            let mut all = first.voters.iter().chain(&first.learners);
            let run = all.all(|id| self.members.contains_key(id));
            let counts = (first.voters.len(), first.learners.len()) == (voters, standbys);
            if agreed && run && counts {
                Some((first.voters, first.learners))
            } else {
                None
            }
        })
        .await
    }

    fn observers(&self) -> Vec<RaftId> {
        let stats = self.any().stats();
        let in_log: BTreeSet<RaftId> = stats.voters.into_iter().chain(stats.learners).collect();
        let ids = self.members.keys().copied();
        ids.filter(|id| !in_log.contains(id)).collect()
    }

    /// Waits until the node `id` has applied the write of `key`. Later entries may still be
    /// missing.
    async fn until_has(&self, id: RaftId, key: &str) {
        until(&format!("node {id} has `{key}`"), || {
            self.members[&id].view().state.data(key).map(|_| ())
        })
        .await;
    }

    /// Cuts the links between `id` and all other running nodes.
    fn cut_off(&self, id: RaftId) {
        let own = self.address(id);
        let others: Vec<String> = self.others(id);
        let others: Vec<&str> = others.iter().map(String::as_str).collect();
        self.network.partition(&[&own], &others);
    }

    fn others(&self, id: RaftId) -> Vec<String> {
        let others = self.members.keys().filter(|other| **other != id);
        others.map(|other| self.address(*other)).collect()
    }
}

fn state(member: &RaftControlPlane) -> String {
    member.stats().state
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_behaves_like_a_member_of_the_log() {
    let lab = Lab::with_observers(12, steady).await;
    let observers = lab.observers();
    assert_eq!(observers.len(), 7);
    let leader = lab.until_leader().await;
    let mut voters = lab.members[&leader].stats().voters;
    voters.retain(|id| *id != leader);
    assert_eq!(lab.members[&leader].successors(), Some(voters));
    for (n, id) in observers.iter().enumerate() {
        let observer = &lab.members[id];
        assert_eq!(state(observer), "Observer");
        assert_eq!(observer.stats().peers, 5);
        // The proposal of an observer is committed, and the observer sees its own write at once.
        let applied = put(observer, format!("of {n}")).await;
        assert!(observer.view().applied >= applied.index);
        has(observer, format!("of {n}"));
        // After a read barrier, the observer sees the writes of other nodes.
        put(&lab.members[&leader], n).await;
        observer.read_barrier().await.unwrap();
        has(observer, n);
    }
    // An observer returns the same rejection as a member.
    let refused = lab.members[&observers[0]]
        .propose(Command::Bootstrap {
            cluster: cluster_id(),
            config: ClusterConfig::default(),
            node: spec("n99"),
            at: UnixMillis(1),
        })
        .await
        .unwrap_err();
    let expected = ProposeError::Rejected(Rejected::AlreadyFormed {
        cluster: cluster_id(),
    });
    assert_eq!(refused.to_string(), expected.to_string());
    let view = lab.until_alike().await;
    assert_eq!(view.state.nodes().len(), 12);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_follows_a_new_leader() {
    let mut lab = Lab::with_observers(8, three).await;
    let before = lab.until_leader().await;
    lab.stop(before).await;
    let after = lab.until_leader().await;
    assert_ne!(after, before);
    for id in lab.observers() {
        put(&lab.members[&id], id).await;
    }
    lab.members[&after].transfer_leadership().await.unwrap();
    lab.until_leader().await;
    lab.until_alike().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_that_was_cut_off_for_long_receives_a_snapshot() {
    let lab = Lab::with_observers(7, compact).await;
    let away = lab.observers()[0];
    lab.cut_off(away);
    for n in 0..100 {
        put(lab.any(), n).await;
    }
    assert!(lab.members[&away].view().state.data("99").is_none());
    lab.network.heal();
    lab.until_has(away, "99").await;
    lab.until_alike().await;
    has(&lab.members[&away], 0);
    put(&lab.members[&away], "after").await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_resumes_from_its_own_disk() {
    let mut lab = Lab::with_observers(7, compact).await;
    for n in 0..50 {
        put(lab.any(), n).await;
    }
    lab.until_alike().await;
    let id = lab.observers()[0];
    let own = lab.address(id);
    lab.stop(id).await;
    let others = lab.others(id);
    let others: Vec<&str> = others.iter().map(String::as_str).collect();
    lab.network.partition(&[&own], &others);
    lab.start(id).await;
    // The observer reaches no other node, but still has its own state.
    lab.until_has(id, "49").await;
    lab.network.heal();
    put(lab.any(), "more").await;
    lab.until_has(id, "more").await;
    lab.until_alike().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_observers_replace_dead_members_of_the_log() {
    let mut lab = Lab::with_observers(9, three).await;
    // Stops all initial Raft members, one after the other, and the leader last.
    let leader = lab.until_leader().await;
    let stats = lab.any().stats();
    let mut first: Vec<RaftId> = stats.voters.into_iter().chain(stats.learners).collect();
    first.sort_by_key(|id| *id == leader);
    for victim in first {
        lab.stop(victim).await;
        until_proposed(&lab, down(victim)).await;
        if lab.members.len() >= 5 {
            let (voters, standbys) = lab.until_roles(3, 2).await;
            assert!(!voters.contains(&victim) && !standbys.contains(&victim));
        }
        put(lab.members.values().last().unwrap(), victim).await;
    }
    lab.until_alike().await;
    lab.shutdown().await;
}

fn down(node: RaftId) -> Command {
    Command::MarkDown {
        nodes: vec![node],
        promotions: Vec::new(),
        at: UnixMillis(5),
    }
}

/// Proposes `command` again until a leader accepts it.
async fn until_proposed(lab: &Lab, command: Command) {
    for _ in 0..5 {
        match lab.any().propose(command.clone()).await {
            Ok(_) | Err(ProposeError::Rejected(_)) => return,
            Err(_) => {}
        }
    }
    panic!("no leader accepted the command");
}

/// The voter must not wait for a leader for the whole `member_timeout`, because it cannot run until
/// it has polled another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_a_voter_that_was_replaced_while_it_was_stopped_asks_other_nodes_soon() {
    let mut lab = Lab::with_observers(6, three).await;
    let leader = lab.until_leader().await;
    let (voters, _) = lab.until_roles(3, 2).await;
    let voter = voters.into_iter().find(|id| *id != leader).unwrap();
    lab.stop(voter).await;
    until_proposed(&lab, down(voter)).await;
    lab.until_roles(3, 2).await;
    put(lab.any(), "later").await;
    let mut options = lab.options(voter);
    options.member_timeout = LIMIT * 2;
    let back = lab.open(options).await.unwrap();
    lab.network
        .listen(lab.address(voter), Arc::new(back.clone()));
    until("the returned voter has `later`", || {
        back.view().state.data("later").map(|_| ())
    })
    .await;
    back.shutdown().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_a_removed_observer_learns_that_it_was_removed() {
    let lab = Lab::with_observers(7, |options| {
        three(options);
        options.propose_timeout = Duration::from_secs(1);
    })
    .await;
    let observers = lab.observers();
    // The first observer can learn of its removal at once. The second observer is cut off.
    lab.cut_off(observers[1]);
    for id in &observers {
        lab.remove(*id).await;
    }
    let gone = |id: &RaftId| {
        let view = lab.members[id].view();
        view.state.node(*id).is_none().then_some(())
    };
    until("the first observer is removed", || gone(&observers[0])).await;
    assert!(gone(&observers[1]).is_none());
    lab.network.heal();
    until("the second observer is removed", || gone(&observers[1])).await;
    for id in &observers {
        let vote_removed = lab.members[id].vote_removed();
        tokio::time::timeout(LIMIT, vote_removed).await.unwrap();
        let refused = put_result(&lab.members[id], "late").await.unwrap_err();
        assert!(!matches!(refused, ProposeError::Rejected(_)), "{refused}");
    }
    lab.shutdown().await;
}

/// The voters were restored from backups and have admitted a node, whose seeds still have the
/// earlier history.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_gets_no_log_that_lacks_its_admission() {
    let mut lab = Lab::form(three).await;
    let stranger = RaftId(put(lab.any(), "in place of its admission").await.index.0);
    lab.names.insert(stranger, String::from("stranger"));
    let removed = lab.admit("removed").await;
    lab.remove(removed).await;
    put(lab.any(), "last").await;
    lab.start(stranger).await;
    lab.start(removed).await;
    // A node that was removed before it had any log still learns of its removal.
    lab.until_has(removed, "last").await;
    assert_eq!(lab.members[&stranger].view().state.cluster(), None);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_whose_source_has_no_news_asks_others() {
    let lab = Lab::with_observers(8, three).await;
    let [one, two, ..] = lab.observers()[..] else {
        panic!("three observers")
    };
    // The two observers reach each other, but no other node.
    let pair = [lab.address(one), lab.address(two)];
    let pair: Vec<&str> = pair.iter().map(String::as_str).collect();
    let mut rest = lab.others(one);
    rest.retain(|address| !pair.contains(&address.as_str()));
    let rest: Vec<&str> = rest.iter().map(String::as_str).collect();
    lab.network.partition(&pair, &rest);
    put(lab.any(), "unheard").await;
    let asked = lab.any().stats().learners[0];
    let asked = lab.address(asked);
    // Then the first observer also reaches one Raft member, and the second observer gets the new
    // entries from the first.
    let without: Vec<&str> = rest
        .iter()
        .copied()
        .filter(|address| *address != asked)
        .collect();
    lab.network.heal();
    lab.network.partition(&pair[..1], &without);
    lab.network.partition(&pair[1..], &rest);
    lab.until_has(one, "unheard").await;
    lab.until_has(two, "unheard").await;
    put(lab.any(), "more").await;
    lab.until_has(two, "more").await;
    lab.network.heal();
    lab.until_alike().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_a_replaced_leader_becomes_an_observer_without_its_uncommitted_writes() {
    let mut lab = Lab::with_observers(7, three).await;
    let old = lab.until_leader().await;
    lab.cut_off(old);
    // This write is never committed.
    let writer = lab.members[&old].clone();
    let mut lost = JoinSet::new();
    lost.spawn(async move { put_result(&writer, "lost").await });
    let others: Vec<RaftId> = lab
        .members
        .keys()
        .copied()
        .filter(|id| *id != old)
        .collect();
    until("another leader", || {
        let view = lab.members[&others[0]].view();
        view.leadership.leader.filter(|leader| *leader != old)
    })
    .await;
    let down = Command::MarkDown {
        nodes: vec![old],
        promotions: Vec::new(),
        at: UnixMillis(5),
    };
    lab.members[&others[0]].propose(down).await.unwrap();
    until("the old leader is removed from the log", || {
        let stats = lab.members[&others[0]].stats();
        let mut in_log = stats.voters.iter().chain(&stats.learners);
        let full = (stats.voters.len(), stats.learners.len()) == (3, 2);
        (full && in_log.all(|id| *id != old)).then_some(())
    })
    .await;
    put(&lab.members[&others[0]], "kept").await;
    lab.network.heal();
    lab.until_has(old, "kept").await;
    until("the old leader is an observer", || {
        (state(&lab.members[&old]) == "Observer").then_some(())
    })
    .await;
    assert!(lost.join_next().await.unwrap().unwrap().is_err());
    assert!(lab.members[&old].view().state.data("lost").is_none());
    lab.until_alike().await;
    // It is still an observer after a restart.
    lab.stop(old).await;
    lab.start(old).await;
    put(lab.any(), "again").await;
    lab.until_has(old, "again").await;
    lab.until_alike().await;
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_after_a_restart_of_all_nodes_acknowledged_writes_are_there() {
    let mut lab = Lab::with_observers(7, three).await;
    for n in 0..20 {
        put(lab.any(), n).await;
    }
    let ids: Vec<RaftId> = lab.members.keys().copied().collect();
    for id in &ids {
        lab.stop(*id).await;
    }
    for id in &ids {
        lab.start(*id).await;
    }
    lab.until_leader().await;
    lab.until_roles(3, 2).await;
    for id in &ids {
        lab.until_has(*id, "19").await;
        put(&lab.members[id], id).await;
    }
    lab.until_alike().await;
    lab.shutdown().await;
}

/// Restarts the observer `id` with a vote for `candidate` in a later term than the cluster's.
/// Returns that term.
async fn restart_in_later_term(
    lab: &mut Lab,
    id: RaftId,
    candidate: RaftId,
    was_elected: bool,
) -> u64 {
    let term = lab.any().stats().term + 3;
    lab.stop(id).await;
    // Version 1 of the frames: the term, the candidate, and whether the candidate was elected.
    let config = bincode::config::standard();
    let vote =
        bincode::serde::encode_to_vec((1_u8, term, candidate.0, was_elected), config).unwrap();
    let storage = RedbStorage::open(lab.path(id)).unwrap();
    let op = WriteOp::SetMeta {
        key: "vote",
        value: vote.into(),
    };
    storage.write(&[op]).unwrap();
    storage.close();
    put(lab.any(), "unheard").await;
    lab.start(id).await;
    term
}

/// The node voted in an election that no candidate won, and was then removed from the Raft
/// membership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_an_observer_that_voted_in_a_higher_term_gets_a_leader_that_it_can_follow() {
    let mut lab = Lab::with_observers(7, three).await;
    let id = lab.observers()[0];
    let term = restart_in_later_term(&mut lab, id, id, false).await;
    lab.until_has(id, "unheard").await;
    assert!(lab.members[&id].stats().term >= term);
    lab.until_leader().await;
    put(&lab.members[&id], "heard").await;
    lab.until_alike().await;
    lab.shutdown().await;
}

/// The voters were restored from backups, and have forgotten the leader that the observer followed.
/// Only a leader of that term or a later one makes the observer compare the two logs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_voters_reach_the_term_of_an_observer_that_followed_a_forgotten_leader() {
    let mut lab = Lab::with_observers(6, three).await;
    let id = lab.observers()[0];
    let term = restart_in_later_term(&mut lab, id, RaftId::BOOTSTRAP, true).await;
    let leads_in_that_term = |member: &RaftControlPlane| {
        let leadership = member.view().leadership;
        leadership.is_leader && leadership.term >= term
    };
    until("a leader has the term of the observer", || {
        lab.members.values().any(leads_in_that_term).then_some(())
    })
    .await;
    lab.shutdown().await;
}

/// Observers cost the leader nothing, because they poll other Raft members.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_08_observers_do_not_need_the_leader_as_their_source() {
    let lab = Lab::with_observers(12, three).await;
    let leader = lab.until_leader().await;
    // Observers can follow the log without reaching the leader. They need it only for proposals.
    for id in lab.observers() {
        let own = lab.address(id);
        let leads = lab.address(leader);
        lab.network.break_link(&own, &leads, LinkFault::Cut);
        lab.network.break_link(&leads, &own, LinkFault::Cut);
    }
    for n in 0..20 {
        put(&lab.members[&leader], n).await;
    }
    let view = lab.until_alike().await;
    assert!(view.state.data("19").is_some());
    assert_eq!(lab.any().view().leadership.leader, Some(leader));
    lab.shutdown().await;
}
