//! Failures of etcd that lose no data: the status names them, and the log continues afterwards.

use std::assert_matches;

use clusterkit_base::engine::EngineError;
use clusterkit_core::control::ProposeError;
use clusterkit_etcd::Etcd;

use super::process::{PREFIX, Process, Setup, start_etcd, until};
use crate::etcd_server::EtcdServer;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_member_is_avoided_and_a_lost_quorum_is_named() {
    let mut server = EtcdServer::start(3, &[]).unwrap();
    let first = (server.leader().unwrap() + 1) % 3;
    let [frozen, killed, _] = [0, 1, 2].map(|offset| (first + offset) % 3);
    let endpoints = [0, 1, 2].map(|offset| server.endpoint((first + offset) % 3));
    let node = Process::found(&Etcd::new(endpoints.join(","))).await;
    server.pause(frozen).unwrap();
    assert_eq!(node.write("frozen").await.index.0, 2);

    server.kill(frozen);
    server.kill(killed);
    node.reports_outage("is unreachable").await;
    node.reports_outage("no leader").await;
    server.restart_all().unwrap();
    until("no outage", || node.log.outage().is_none()).await;
    assert_eq!(node.write("back").await.index.0, 3);
    assert_eq!(node.leads().await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_etcd_is_named_until_its_alarm_is_cleared() {
    let server = EtcdServer::start(1, &["--quota-backend-bytes=2000000"]).unwrap();
    let node = Process::found(&Etcd::new(server.endpoints())).await;
    until("the alarm", || {
        server.put("junk", &[b'x'; 400_000]).is_err()
    })
    .await;
    until("the alarm", || server.put("junk", b"x").is_err()).await;
    let refused = node.try_write("refused").await;
    let is_unknown =
        matches!(&refused, Err(ProposeError::Unknown { reason }) if reason.contains("is full"));
    assert!(is_unknown, "{refused:?}");
    node.reports_outage("is full").await;

    server.etcdctl(&["del", "junk"]).unwrap();
    server.compact().unwrap();
    server.etcdctl(&["defrag"]).unwrap();
    server.etcdctl(&["alarm", "disarm"]).unwrap();
    until("no outage", || node.log.outage().is_none()).await;
    node.write("accepted").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_password_is_fatal_at_the_start_and_named_later() {
    let (mut server, etcd) = start_etcd();
    server
        .add_user("node", "right", "readwrite", PREFIX)
        .unwrap();
    server.enable_auth().unwrap();
    let wrong = etcd.clone().user("node", "wrong");
    let Err(EngineError::Fatal(error)) = Setup::new(1).try_open(&wrong).await else {
        panic!("a wrong password is not fatal");
    };
    assert!(error.to_string().contains("rejected the credentials"));

    let node = Process::found(&etcd.user("node", "right")).await;
    node.write("allowed").await;
    let change = ["user", "passwd", "node", "--interactive=false"];
    server.etcdctl_with_input(&change, b"changed\n").unwrap();
    node.reports_outage("rejected the credentials").await;
    let refused = node.try_write("refused").await;
    assert_matches!(refused, Err(ProposeError::NoLeader { .. }));
}
