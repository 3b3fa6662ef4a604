//! The leader: fencing, the changes that need no timer, adoption, and what an idle cluster writes.

use std::time::Duration;

use clusterkit_core::command::Command;
use clusterkit_core::control::ProposeError;
use clusterkit_core::event::LeaveReason;
use clusterkit_core::id::RaftId;
use clusterkit_core::time::UnixMillis;
use tokio::sync::oneshot;

use super::process::{PREFIX, Process, Setup, set, start_etcd, until, within};
use super::proxy::{Fault, Proxy};

const fn is_stopped<T>(result: &Result<T, ProposeError>) -> bool {
    matches!(result, Err(ProposeError::Stopped { .. }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_that_does_not_know_it_commits_and_confirms_nothing() {
    let (server, etcd) = start_etcd();
    let proxy = Proxy::start(&server).await;
    let deposed = Process::found(&proxy.etcd).await;
    let term = deposed.leads().await;
    proxy.set_cut(true);
    let successor = Setup::new(2).open(&etcd).await.join().await;
    assert!(successor.leads().await > term);
    let age = || deposed.log.confirmed().unwrap().begun_ago;
    let deposed_ago = age();

    proxy.hide(b"log/leader", usize::MAX);
    proxy.set_cut(false);
    let late = deposed.log.propose_as_leader(term, set("late", 1)).await;
    assert_eq!(late, Err(ProposeError::NotLeading { term }));
    for _ in 0..3 {
        proxy.on_request(b"doubt/", Fault::None).await;
    }
    assert!(deposed.log.view().leadership.is_leader);
    assert!(age() > deposed_ago, "a later round was confirmed");
    successor.log.read_barrier().await.unwrap();
    assert!(!successor.has("late"));

    proxy.hide(b"log/leader", 0);
    until("the news", || deposed.log.view().leadership.term > term).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abandoned_proposal_of_the_leader_does_not_commit_after_a_later_one() {
    let (server, _) = start_etcd();
    let proxy = Proxy::start(&server).await;
    let leader = Setup::new(1).open(&proxy.etcd).await.form().await;
    let (release, released) = oneshot::channel();
    let delayed = proxy.on_request(b"abandoned", Fault::Delay(released));
    tokio::select! {
        biased;
        () = delayed => {}
        result = leader.log.propose_as_leader(1, set("abandoned", 1)) => panic!("{result:?}"),
    }
    let later = leader.log.propose_as_leader(1, set("later", 1)).await;

    let (done, response) = oneshot::channel();
    release.send(done).unwrap();
    within("etcd's response", response).await.unwrap();
    leader.log.read_barrier().await.unwrap();
    assert_eq!(leader.index(), later.unwrap().index.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_most_standbys_do_not_hear_gives_way_instead_of_marking_them_down() {
    let (_server, etcd) = start_etcd();
    let mut setup = Setup::new(1);
    setup.context.leases.lease = Duration::from_secs(600);
    let leader = setup.open(&etcd).await.form().await;
    let second = Setup::new(2).open(&etcd).await.join().await;
    let third = Setup::new(3).open(&etcd).await.join().await;
    leader.log.read_barrier().await.unwrap();
    let mark_down = Command::MarkDown {
        nodes: vec![second.id(), third.id()],
        promotions: Vec::new(),
        at: UnixMillis(0),
    };
    let marked = within("a transfer", leader.log.propose_as_leader(1, mark_down)).await;
    assert_eq!(marked, Err(ProposeError::NotLeading { term: 1 }));
    assert!(leader.log.view().leadership.term > 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_or_removed_leader_is_replaced_without_a_timeout() {
    let (_server, etcd) = start_etcd();
    let first = Setup::new(1).without_timer().open(&etcd).await.form().await;
    first.log.shutdown().await;
    let second = first.next().open(&etcd).await;
    assert_eq!(second.log.view().leadership.leader, None);
    let second = second.belong();
    assert_eq!(second.leads().await, 2);
    let other = Setup::new(2).without_timer().open(&etcd).await;
    let other = other.join().await;

    let remove = Command::Remove {
        node: RaftId::BOOTSTRAP,
        reason: LeaveReason::Removed,
        force: true,
        at: UnixMillis(0),
        by: None,
    };
    second.log.propose_as_leader(2, remove).await.unwrap();
    assert!(!second.log.view().leadership.is_leader);
    assert!(is_stopped(&second.try_write("removed").await));
    assert_eq!(other.leads().await, 3);
    assert_eq!(other.state().term(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_process_of_the_leader_takes_over_only_after_the_earlier_one_is_gone() {
    let (server, etcd) = start_etcd();
    let early = Proxy::start(&server).await;
    let late = Proxy::start(&server).await;
    let original = Process::found(&early.etcd).await;
    let mut setup = original.next();
    setup.context.election_timeout = Duration::from_secs(3);
    let claim = late.on_request(b"Lead", Fault::None);
    let copy = setup.open(&late.etcd).await.belong();
    claim.await;
    copy.log.read_barrier().await.unwrap();
    assert_eq!(copy.log.view().leadership.term, 1);
    copy.log.shutdown().await;

    early.set_cut(true);
    let restarted = original.next().open(&etcd).await.belong();
    assert_eq!(restarted.leads().await, 2);
    early.set_cut(false);
    original.log.read_barrier().await.unwrap();
    assert_eq!(original.log.confirmed(), None);
    assert!(is_stopped(&original.try_write("superseded").await));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_adopts_only_a_cluster_without_a_live_member() {
    let (server, etcd) = start_etcd();
    let founder = Process::found(&etcd).await;
    founder.write("kept").await;
    let mut setup = Setup::new(2);
    setup.spec.id = founder.setup.spec.id.clone();
    let spec = setup.spec.clone();
    let adopter = setup.open(&etcd).await;
    assert_eq!(adopter.log.adopt(spec).await, Ok(None));
    drop(founder);

    // While a lease may still be valid, an adopting node only deletes suspicions.
    let proxy = Proxy::start(&server).await;
    let mut setup = Setup::new(3);
    setup.context.leases.lease = Duration::from_secs(600);
    let waiting = setup.open(&proxy.etcd).await;
    let rounds = async {
        for _ in 0..10 {
            proxy.on_request(b"doubt/", Fault::None).await;
        }
    };
    tokio::select! {
        () = rounds => assert!(waiting.state().is_live(RaftId::BOOTSTRAP)),
        early = waiting.adopt() => panic!("{early:?}"),
    }
    waiting.log.shutdown().await;

    until("the vacancy", || {
        adopter.log.view().leadership.leader.is_none()
    })
    .await;
    assert_eq!(adopter.adopt().await, adopter.id());
    assert_eq!(adopter.leads().await, adopter.state().term());
    assert_eq!(adopter.state().nodes().len(), 1);
    assert!(adopter.state().was_replaced(RaftId::BOOTSTRAP) && adopter.has("kept"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_has_published_its_topology_and_adds_no_revision() {
    let (server, etcd) = start_etcd();
    let proxy = Proxy::start(&server).await;
    let mut setup = Setup::new(1).without_timer();
    setup.context.heartbeat = Duration::from_millis(5);
    let leader = setup.open(&proxy.etcd).await.form().await;
    let other = Setup::new(2).without_timer().open(&etcd).await.join().await;
    let key = format!("{PREFIX}public/topology");
    until("the topology", || {
        let json = server.etcdctl(&["get", "--print-value-only", &key]);
        let topology = serde_json::from_str::<serde_json::Value>(&json.unwrap());
        topology.is_ok_and(|document| document["epoch"] == other.state().epoch().0)
    })
    .await;

    let revision = server.revision().unwrap();
    other.log.read_barrier().await.unwrap();
    // The rarest request, which checks for free space, compares a revision with -1.
    for _ in 0..2 {
        proxy.on_request(b"\x30\xff\xff\xff\xff", Fault::None).await;
    }
    assert_eq!(leader.leads().await, 1);
    assert_eq!(server.revision().unwrap(), revision);
}
