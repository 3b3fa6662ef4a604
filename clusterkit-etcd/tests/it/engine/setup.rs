//! Connections and logins: when they are replaced, and when they are not.

use std::time::Duration;

use clusterkit_client::TopologySource;
use clusterkit_etcd::EtcdSource;

use super::process::{PREFIX, Setup, start_etcd, within};
use super::proxy::{Fault, Proxy};
use crate::etcd_server::EtcdServer;

/// Returns why `source` finds no topology behind `proxy`.
async fn failure(source: &EtcdSource, proxy: &Proxy) -> String {
    source
        .fetch(&proxy.address, None)
        .await
        .unwrap_err()
        .to_string()
}

/// Delays the first login for longer than a request is retried, and waits for another one.
async fn second_login(proxy: &Proxy) {
    let slow = Fault::Slow(Duration::from_secs(7));
    proxy.on_request(b"secret", slow).await;
    proxy.on_request(b"secret", Fault::None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_leader_is_left_behind_one_address() {
    let flags = ["--heartbeat-interval=20", "--election-timeout=200"];
    let mut leaderless = EtcdServer::start(2, &flags).unwrap();
    let (healthy, _) = start_etcd();
    let proxy = Proxy::start(&leaderless).await;
    leaderless.kill(1);
    let source = EtcdSource::new(&proxy.etcd, "test").unwrap();
    let fails_with = async |part| {
        let mut ticks = tokio::time::interval(Duration::from_millis(20));
        while !failure(&source, &proxy).await.contains(part) {
            ticks.tick().await;
        }
    };
    within("the lost quorum", fails_with("no leader")).await;
    proxy.redirect(&healthy);
    within("the other member", fails_with("has no key")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_that_is_slower_than_every_request_is_awaited() {
    let (mut server, _) = start_etcd();
    let added = server.add_user("node", "secret", "readwrite", PREFIX);
    added.unwrap();
    server.enable_auth().unwrap();
    let of_node = Proxy::start(&server).await;
    let of_client = Proxy::start(&server).await;
    let [node, client] =
        [&of_node, &of_client].map(|proxy| proxy.etcd.clone().user("node", "secret"));
    let source = EtcdSource::new(&client, "test").unwrap();
    let both = async { tokio::join!(Setup::new(1).open(&node), failure(&source, &of_client)) };
    tokio::select! {
        biased;
        () = second_login(&of_node) => panic!("the node has logged in again"),
        () = second_login(&of_client) => panic!("the client has logged in again"),
        (_, failure) = both => assert!(failure.contains("has no key"), "{failure}"),
    }
}
