//! Tests of nodes that report themselves as unhealthy: the cluster reacts at once, and copies
//! nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use clusterkit::cluster::NodeStatus;
use clusterkit::event::{ChangeStage, HealthStatus};
use clusterkit::status::Health;
use clusterkit::{ClusterKit, Hooks, Options};
use clusterkit_http::api::v1::NodeDetailDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::support::{Nodes, primaries, wait_until};

fn counting(copies: &Arc<AtomicUsize>) -> Hooks {
    let copies = Arc::clone(copies);
    Hooks::new().on_partition_change(move |change| {
        if change.local && change.stage == ChangeStage::Syncing {
            copies.fetch_add(1, Ordering::SeqCst);
        }
        async { Ok(()) }
    })
}

async fn form(copies: &Arc<AtomicUsize>) -> Nodes {
    let mut cluster = Nodes::none();
    for i in 1..=3 {
        let hooks = counting(copies);
        let change = |options: Options| options.partitions(12).expect(3).stateless().hooks(hooks);
        cluster.add(&format!("node-{i}"), change).await.unwrap();
    }
    cluster.settled().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unhealthy_node_has_no_primaries_and_no_data_is_copied() {
    let copies = Arc::new(AtomicUsize::new(0));
    let cluster = form(&copies).await;
    copies.store(0, Ordering::SeqCst);
    for unfit in &cluster.nodes {
        unfit
            .set_health(Health::Unhealthy, "the disk is slow")
            .unwrap();
        wait_until("every node knows that it has no primaries", || {
            let all = cluster.nodes.iter();
            all.clone()
                .all(|node| primaries(node, unfit.node_id().as_str()) == 0)
                && all
                    .clone()
                    .all(|node| node.health().status == HealthStatus::Degraded)
        })
        .await;
        let client = HttpClient::default();
        let path = format!("/v1/nodes/{}", unfit.node_id());
        let answer = client
            .send(unfit.address(), HttpRequest::get(path))
            .await
            .unwrap();
        let shown: NodeDetailDocument = answer.json("").unwrap();
        let health = client.json(unfit.address(), HttpRequest::get("/health/detailed"));
        let health: serde_json::Value = health.await.unwrap();
        assert_eq!(health["unhealthy_nodes"][0]["reason"], "the disk is slow");
        assert_eq!(shown.unhealthy.unwrap().reason, "the disk is slow");
        assert_eq!((shown.primaries, shown.replicas), (0, 12));

        unfit.set_health(Health::Healthy, "").unwrap();
        wait_until("it has its share of the primaries again", || {
            let all = cluster.nodes.iter();
            all.clone().all(|node| {
                primaries(node, unfit.node_id().as_str()) == 4
                    && node.admin().unhealthy_report(unfit.node_id()).is_none()
            })
        })
        .await;
    }
    assert_eq!(copies.load(Ordering::SeqCst), 0);
    let long = cluster.nodes[0]
        .set_health(Health::Down, &"x".repeat(257))
        .unwrap_err();
    assert_eq!(long.limit, "at most 256 bytes");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_reports_itself_down_transfers_leadership_and_has_no_tokens() {
    let copies = Arc::new(AtomicUsize::new(0));
    let cluster = form(&copies).await;
    let leads = |node: &ClusterKit| {
        let leader = cluster.nodes[0].cluster().leader;
        leader.is_some_and(|leader| leader.id == *node.node_id())
    };
    let leader = cluster.nodes.iter().find(|node| leads(node)).unwrap();
    let owned = |node: &ClusterKit| {
        let topology = node.topology();
        topology
            .partitions()
            .filter(|&partition| node.ownership(partition).is_ok())
            .count()
    };
    wait_until("it has tokens for its share", || owned(leader) == 4).await;
    leader.set_health(Health::Down, "fire").unwrap();
    assert_eq!(owned(leader), 0);
    let others = || {
        cluster
            .nodes
            .iter()
            .filter(|node| node.node_id() != leader.node_id())
    };
    let status = |seen_by: &ClusterKit| {
        let topology = seen_by.topology();
        topology
            .node(leader.node_id().as_str())
            .map(|node| node.status)
    };
    wait_until("the other nodes have tokens for all partitions", || {
        others().all(|node| status(node) == Some(NodeStatus::Down))
            && others().map(owned).sum::<usize>() == 12
    })
    .await;
    assert!(!leads(leader));
    let client = HttpClient::default();
    let own = client.json(leader.address(), HttpRequest::get("/v1/status"));
    let own: serde_json::Value = own.await.unwrap();
    assert_eq!(own["text"], "this node reports itself as down: fire");

    leader.set_health(Health::Healthy, "").unwrap();
    cluster.settled().await;
    wait_until("it has tokens for its share again", || owned(leader) == 4).await;
    cluster.stop().await;
}
