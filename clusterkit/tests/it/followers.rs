//! The endpoints of followers: they pass changes to the leader, and outlast it.

use clusterkit_http::Method;
use clusterkit_http::api::TopologyDocument;
use clusterkit_http::api::compat::ConsensusStatsDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::support::{LIMIT, Nodes, soon, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_write_read_and_watch_across_a_change_of_the_leader() {
    let cluster = Nodes::steady(3, 8).await;
    let [leader, writer, reader] = &cluster.nodes[..] else {
        panic!("three nodes were started");
    };
    wait_until("three voters", || leader.metrics().log.voters.len() == 3).await;
    let client = HttpClient::default();
    let write_and_read = async |value: &'static str| {
        let put = HttpRequest::new(Method::Put, "/v1/data/greeting").body(value);
        let written = client.send(writer.address(), put).await.unwrap();
        assert_eq!(written.status(), 200, "{:?}", written.problem());
        let get = HttpRequest::get("/v1/data/greeting?consistent=true");
        let read = client.send(reader.address(), get).await.unwrap();
        assert_eq!(read.body(), value, "{:?}", read.problem());
    };
    write_and_read("hello").await;

    let stats = client.json(writer.address(), HttpRequest::get("/consensus/stats"));
    let stats: ConsensusStatsDocument = stats.await.unwrap();
    assert_eq!((stats.state.as_str(), stats.num_peers), ("Follower", 2));
    assert_eq!(stats.leader, "node-1");
    assert!(stats.term > 0 && stats.commit_index > 0);
    let join = HttpRequest::post("/join").body(r#"{"node":{"id":"node-9","ip":"127.0.0.1:9"}}"#);
    let redirected = client.send(writer.address(), join).await.unwrap();
    assert_eq!(redirected.status(), 307);

    let watch = client.events(reader.address(), HttpRequest::get("/v1/watch"), LIMIT);
    let mut watch = watch.await.unwrap();
    let mut next_epoch = async || {
        let event = soon(watch.next()).await.unwrap().unwrap();
        let topology: TopologyDocument = serde_json::from_str(&event.data).unwrap();
        topology.epoch
    };
    let first = next_epoch().await;
    leader.shutdown().await;
    wait_until("another leader", || {
        let known = writer.cluster().leader;
        known.is_some_and(|known| known.id != "node-1")
    })
    .await;
    write_and_read("again").await;
    assert!(next_epoch().await > first);
    cluster.stop().await;
}
