//! Tests of the commands for a node that stops for a while.

use std::time::Duration;

use clusterkit::admin::StopRisk;
use clusterkit::id::NodeId;
use clusterkit::{ClusterKit, Options};
use clusterkit_http::api::v1::MayStopDocument;
use clusterkit_http::client::{HttpClient, HttpRequest};

use crate::support::{Nodes, is_settled, members, primaries, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_10_may_stop_says_what_would_be_lost() {
    let cluster = Nodes::form(4, 16).await;
    let ids: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| node.node_id().clone())
        .collect();
    for node in &cluster.nodes {
        assert!(node.admin().may_stop(&ids[1..2]).await.unwrap().is_yes());
        let three = node.admin().may_stop(&ids[..3]).await.unwrap();
        let no_copy = |risk: &StopRisk| matches!(risk, StopRisk::NoCopy { .. });
        let no_majority = |risk: &StopRisk| matches!(risk, StopRisk::NoMajority { .. });
        assert!(three.risks.iter().any(no_copy), "{three}");
        assert!(three.risks.iter().any(no_majority), "{three}");
    }
    let unknown = [NodeId::new("node-9").unwrap()];
    let refused = cluster.nodes[0]
        .admin()
        .may_stop(&unknown)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("node-9"), "{refused}");
    let ask = HttpRequest::get("/v1/may-stop?nodes=node-2");
    let client = HttpClient::default();
    let answer = client.send(cluster.nodes[3].address(), ask).await.unwrap();
    let shown: MayStopDocument = answer.json("").unwrap();
    assert_eq!((shown.may_stop, &shown.nodes[..]), (true, &ids[1..2]));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_10_roles_move_away_before_a_restart_and_return_after_it() {
    let mut cluster = Nodes::form(4, 16).await;
    let two = cluster.nodes[1].node_id().clone();
    let share = 4;
    wait_until(
        "every node knows that each has its share of the primaries",
        || {
            let mut nodes = cluster.nodes.iter();
            nodes.all(|seen_by| {
                let mut led = cluster
                    .nodes
                    .iter()
                    .map(|node| primaries(seen_by, node.node_id().as_str()));
                led.all(|led| led == share)
            })
        },
    )
    .await;
    let before = members(&cluster.nodes[0]);
    // Any node can be asked. The handover is complete when the call returns.
    cluster.nodes[3]
        .admin()
        .handover(&two, false)
        .await
        .unwrap();
    assert_eq!(primaries(&cluster.nodes[3], two.as_str()), 0);
    wait_until("it has no tokens any more", || {
        let node = &cluster.nodes[1];
        let mut all = node.topology().partitions();
        !all.any(|partition| node.is_primary(partition))
    })
    .await;
    cluster.nodes[2].admin().cancel_intent(&two).await.unwrap();
    wait_until("it has its share of the primaries again", || {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| primaries(node, two.as_str()) == share)
    })
    .await;

    let ttl = Duration::from_secs(600);
    cluster.nodes[1]
        .admin()
        .restart_intent(&two, ttl, false)
        .await
        .unwrap();
    assert_eq!(primaries(&cluster.nodes[1], two.as_str()), 0);
    let shown = cluster.nodes[1].admin().operations();
    let shown = shown
        .iter()
        .find(|operation| operation.id == "restart-node-2")
        .unwrap();
    assert_eq!((shown.progress.done, shown.cancellable), (4, true));
    let stopped = cluster.nodes.remove(1);
    let address = stopped.address().to_owned();
    stopped.shutdown().await;
    drop(stopped);
    let options = Options::new(two.as_str(), address).data_dir(cluster.dir(1));
    let started = ClusterKit::start(options).await.unwrap();
    cluster.nodes.insert(1, started);
    wait_until("every node has its former roles", || {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| {
            is_settled(node, 4)
                && node.admin().intent(&two).is_none()
                && primaries(node, two.as_str()) == share
        })
    })
    .await;
    assert_eq!(members(&cluster.nodes[0]), before, "no data was moved");

    let too_long = Duration::from_secs(24 * 60 * 60 + 1);
    let refused = cluster.nodes[0]
        .admin()
        .restart_intent(&two, too_long, false)
        .await;
    assert_eq!(
        refused.unwrap_err().to_string(),
        "ttl_ms is `86401000`, must be 1000 to 86400000"
    );
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_10_a_handover_transfers_raft_leadership_too() {
    let cluster = Nodes::form(4, 16).await;
    let leads = |node: &ClusterKit| node.log_view().leadership.is_leader;
    let leader = cluster.nodes.iter().position(leads).unwrap();
    let id = cluster.nodes[leader].node_id().clone();
    let asked = &cluster.nodes[(leader + 1) % 4];
    asked.admin().handover(&id, false).await.unwrap();
    wait_until("every node knows another leader", || {
        let raft_id = asked
            .log_view()
            .state
            .node_by_id(id.as_str())
            .unwrap()
            .raft_id;
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| {
            let leader = node.log_view().leadership.leader;
            leader.is_some_and(|leader| leader != raft_id)
        })
    })
    .await;
    assert_eq!(primaries(asked, id.as_str()), 0);
    asked.admin().cancel_intent(&id).await.unwrap();
    wait_until("it has its share of the primaries again", || {
        cluster
            .nodes
            .iter()
            .all(|node| primaries(node, id.as_str()) == 4)
    })
    .await;
    cluster.stop().await;
}
