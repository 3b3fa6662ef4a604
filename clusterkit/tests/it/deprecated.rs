//! The deprecated names of release f3c2f78 still do what they did.
#![allow(deprecated, reason = "they are what is tested")]

use std::sync::Arc;
use std::time::Duration;

use clusterkit::client::http::{HttpClient, HttpRequest};
use clusterkit::{Health, HookResult, Options, PartitionChange, Subscriber, Veto, Work};
use clusterkit_http::Method;
use clusterkit_http::server::{Handler, Request, Response, Server, ServerLimits};
use tokio::sync::Notify;

use crate::support::{LIMIT, Nodes, wait_until, work_for};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_commands_work_on_the_node_itself() {
    let cluster = Nodes::form(2, 4).await;
    let (one, two) = (&cluster.nodes[0], cluster.nodes[1].node_id());
    one.pause(Work::Balance, "peak hours").await.unwrap();
    assert_eq!(one.paused().len(), 1);
    one.resume(Work::Balance).await.unwrap();
    assert!(one.admin().paused().is_empty());

    assert!(one.veto(two).is_none());
    cluster.nodes[1]
        .set_health(Health::Unhealthy, "slow disk")
        .unwrap();
    wait_until("the report arrives", || one.veto(two).is_some()).await;
    let veto: Veto = one.veto(two).unwrap();
    assert_eq!(&*veto.reason, "slow disk");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_leave_on_shutdown_a_shutdown_leaves_and_a_stop_does_not() {
    let mut cluster = Nodes::form(3, 4).await;
    for id in ["leaves", "stops"] {
        let options = |options: Options| options.leave_on_shutdown(true);
        cluster.add(id, options).await.unwrap();
    }
    cluster.settled().await;
    cluster.nodes[3].shutdown().await;
    cluster.nodes[4].stop().await;
    cluster.nodes[0].read_barrier().await.unwrap();
    let members = cluster.nodes[0].cluster().nodes;
    let mut members: Vec<&str> = members.iter().map(|node| node.id.as_str()).collect();
    members.sort_unstable();
    assert_eq!(members, ["node-1", "node-2", "node-3", "stops"]);
    cluster.stop().await;
}

/// A hook that outlasts the shutdown deadline of its node, and reports its end.
struct Slow(Arc<Notify>);

#[async_trait::async_trait]
impl Subscriber for Slow {
    async fn on_partition_change(&self, _: PartitionChange) -> HookResult {
        work_for(Duration::from_secs(1)).await;
        self.0.notify_one();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hook_grace_lets_a_hook_outlast_the_stop_limit() {
    let (mut cluster, ended) = (Nodes::none(), Arc::new(Notify::new()));
    let options = |options: Options| {
        let options = options.partitions(1).hooks(Slow(Arc::clone(&ended)));
        options
            .stop_limit(Duration::from_millis(100))
            .hook_grace(Duration::MAX)
    };
    cluster.add("node-1", options).await.unwrap();
    let hooks = || cluster.nodes[0].metrics().hooks;
    wait_until("the hook is called", || {
        hooks().running > 0 || hooks().succeeded > 0
    })
    .await;
    cluster.stop().await;
    tokio::time::timeout(LIMIT, ended.notified()).await.unwrap();
}

struct FourBytes;

#[async_trait::async_trait]
impl Handler for FourBytes {
    fn body_limit_bytes(&self, _: Method, _: &str) -> usize {
        4
    }

    async fn handle(&self, _: Request) -> Response {
        Response::text(200, "taken")
    }
}

#[tokio::test]
async fn a_handler_that_only_limits_bodies_is_obeyed() {
    let server = Server::bind("127.0.0.1:0").await.unwrap();
    let server = server.serve(Arc::new(FourBytes), ServerLimits::default());
    let (client, address) = (HttpClient::default(), server.local_addr().to_string());
    for (bytes, status) in [(4, 200), (5, 413)] {
        let request = HttpRequest::post("/").body(vec![0; bytes]);
        assert_eq!(
            client.send(&address, request).await.unwrap().status(),
            status
        );
    }
}
