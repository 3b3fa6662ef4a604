//! etcd loses committed entries: the log halts, and a recovery continues from the newest state of a
//! member.

use std::assert_matches;

use clusterkit_base::engine::EngineError;
use clusterkit_core::control::ProposeError;

use super::process::{PREFIX, Process, Setup, start_etcd, until};

async fn assert_halted(process: &Process) {
    process.reports_outage("restored from a backup").await;
    assert!(process.log.is_halted());
    assert_eq!(process.log.confirmed(), None);
    assert_eq!(process.log.view().leadership.leader, None);
    let refused = process.try_write("halted").await;
    assert_matches!(refused, Err(ProposeError::NoLeader { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_halts_running_nodes_until_one_recovers() {
    let (mut server, etcd) = start_etcd();
    let leader = Process::found(&etcd).await;
    let other = Setup::new(2).open(&etcd).await.join().await;
    assert!(leader.log.recover(&[]).await.is_err());
    let backup = server.snapshot().unwrap();

    // The second backup is of an earlier generation.
    for key in ["first", "second"] {
        leader.write(key).await;
        other.reaches(&leader).await;
        let before = leader.state();
        server.restore(&backup).unwrap();
        assert_halted(&leader).await;
        assert_halted(&other).await;

        let nodes = [&leader, &other];
        let newest = nodes
            .into_iter()
            .max_by_key(|process| process.index())
            .unwrap();
        newest.log.recover(&[]).await.unwrap();
        until("the recovery", || {
            !nodes.iter().any(|process| process.log.is_halted())
        })
        .await;
        other.write("after").await;
        leader.reaches(&other).await;
        assert!(leader.has(key) && leader.log.outage().is_none());
        assert!(leader.state().epoch() > before.epoch() && leader.state().term() > before.term());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_start_after_a_restore_halt_it_although_a_new_node_has_written_more() {
    let (mut server, etcd) = start_etcd();
    let newest = Process::found(&etcd).await;
    let older = Setup::new(2).open(&etcd).await.join().await;
    let backup = server.snapshot().unwrap();
    older.write("both").await;
    older.log.shutdown().await;
    newest.write("newest").await;
    newest.log.shutdown().await;

    server.restore(&backup).unwrap();
    let stranger = Setup::new(3).open(&etcd).await;
    while stranger.index() <= newest.index() {
        stranger.write("stranger").await;
    }
    let older = older.next().open(&etcd).await.belong();
    assert!(older.log.is_halted());
    assert_halted(&stranger).await;
    let newest = newest.next().open(&etcd).await.belong();
    older.reports_outage("on node `node-1`").await;
    let refused = older.log.recover(&[]).await.unwrap_err().to_string();
    assert!(refused.contains("`node-1` has more"), "{refused}");

    newest.log.recover(&[]).await.unwrap();
    assert!(newest.has("both") && newest.has("newest") && !newest.has("stranger"));
    until("a leader", || {
        [&newest, &older]
            .iter()
            .any(|process| process.log.confirmed().is_some())
    })
    .await;
    older.reaches(&newest).await;
    stranger.reaches(&newest).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_skips_the_epochs_of_a_later_generation_that_is_lost() {
    let (server, etcd) = start_etcd();
    let witness = Process::found(&etcd).await;
    let absent = Setup::new(2).open(&etcd).await.join().await;
    absent.log.shutdown().await;
    for is_first in [true, false] {
        server.etcdctl(&["del", "--prefix", PREFIX]).unwrap();
        witness.reports_outage("on node `node-1`").await;
        if is_first {
            witness.log.recover(&[]).await.unwrap();
        }
    }
    witness.log.shutdown().await;

    let survivor = absent.next().open(&etcd).await.belong();
    survivor.log.recover(&[witness.id()]).await.unwrap();
    let lost = witness.state();
    let state = survivor.state();
    assert!(state.epoch().0 > lost.epoch().0 + 1_000_000 && state.term() > lost.term() + 1_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_prefix_is_recovered_and_another_cluster_is_refused() {
    let (server, etcd) = start_etcd();
    let node = Process::found(&etcd).await;
    let lost = Setup::new(2).open(&etcd).await.join().await;
    lost.log.shutdown().await;
    node.write("kept").await;
    server.etcdctl(&["del", "--prefix", PREFIX]).unwrap();
    node.reports_outage("on node `node-1`").await;
    let new = Setup::new(3).open(&etcd).await;
    assert!(new.log.form(new.bootstrap()).await.is_err());

    node.log.recover(&[lost.id()]).await.unwrap();
    assert_eq!(node.leads().await, node.state().term());
    assert!(node.has("kept") && node.state().node(lost.id()).is_none());
    new.reaches(&node).await;

    let elsewhere = etcd.prefix("/elsewhere/");
    let refusal = async |setup: Setup| match setup.try_open(&elsewhere).await {
        Err(EngineError::Fatal(error)) => error.to_string(),
        _ => panic!("the directory was not refused"),
    };
    let mut without_checkpoint = Setup::new(4);
    without_checkpoint.context.cluster = node.state().cluster();
    assert!(refusal(without_checkpoint).await.contains("has no log"));
    let _foreign = Setup::new(5).open(&elsewhere).await.form().await;
    assert!(refusal(node.next()).await.contains("holds cluster 0505"));
}
