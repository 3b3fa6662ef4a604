//! Tests of CA rotation.

use std::assert_matches;
use std::time::Duration;

use clusterkit::admin::{Grant, Overlap, Permission, Token};
use clusterkit::client::http::HttpRequest;
use clusterkit::client::secured_http;
use clusterkit::error::NodeError;
use clusterkit::{ClusterKit, Options};

use crate::support::{LIMIT, Nodes, steady_cluster, wait_until, work_for};

/// Bootstraps a secured cluster. Its voters and one standby hold the CA key.
async fn form(count: usize, voters: u32) -> (Nodes, Token) {
    let mut cluster = Nodes::none();
    let small = |options: Options| options.partitions(8).max_voters(voters).standbys(1);
    let first = |options: Options| small(options).secure();
    cluster.add("node-1", first).await.unwrap();
    let token = cluster.nodes[0].join_token().unwrap();
    for number in 2..=count {
        let join = |options: Options| small(options).token(&token);
        cluster.add(&format!("node-{number}"), join).await.unwrap();
    }
    cluster.settled().await;
    (cluster, token)
}

/// Returns the certificates in the file for curl.
fn authorities(cluster: &Nodes, node: usize) -> Vec<String> {
    let file = std::fs::read_to_string(cluster.dir(node).join("ca.pem")).unwrap();
    let parts = file.split_inclusive("-----END CERTIFICATE-----\n");
    parts.map(str::to_owned).collect()
}

/// Asks every node for the topology, on new connections.
async fn ask_all(cluster: &Nodes, token: &Token) -> Result<(), String> {
    let http = secured_http(&token.to_string()).unwrap();
    for node in &cluster.nodes {
        let answer = http
            .send(node.address(), HttpRequest::get("/v1/topology"))
            .await;
        let answer = answer.map_err(|error| clusterkit::error::describe(&error))?;
        if answer.status() != 200 {
            return Err(format!("{}: {:?}", answer.status(), answer.problem()));
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_go_on_while_the_authority_is_replaced() {
    let (mut cluster, join) = form(3, 3).await;
    let admin = cluster.nodes[1].admin();
    let read = Grant::Use(Permission::Read);
    let old = admin.create_token(read, "old").await.unwrap();
    let first = authorities(&cluster, 0);
    assert_eq!(first.len(), 1);

    let overlap = Overlap::For(Duration::from_secs(8));
    let end = admin.rotate_authority(overlap).await.unwrap().unwrap();
    let refused = admin.rotate_authority(overlap).await.unwrap_err();
    assert!(refused.to_string().contains("still trusted"), "{refused}");
    let new = admin.create_token(read, "new").await.unwrap();
    cluster.nodes[0].read_barrier().await.unwrap();
    cluster.nodes[2].read_barrier().await.unwrap();
    let mut rounds = 0;
    loop {
        let mut both = Ok(());
        for token in [&old, &new] {
            both = both.and(ask_all(&cluster, token).await);
        }
        if cluster.nodes[0].wall() >= end {
            break;
        }
        both.unwrap();
        rounds += 1;
    }
    assert!(rounds > 2, "{rounds}");
    wait_until("only the new authority is left", || {
        (0..3).all(|node| authorities(&cluster, node).len() == 1)
    })
    .await;
    assert_ne!(authorities(&cluster, 0), first);
    ask_all(&cluster, &new).await.unwrap();
    let refused = ask_all(&cluster, &old).await.unwrap_err();
    assert!(refused.contains("does not know the token"), "{refused}");
    // The nodes hold this token, so they have already signed the new CA with it for its other
    // holders.
    let late = |options: Options| options.partitions(8).token(&join);
    cluster.add("node-4", late).await.unwrap();
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_theft_only_new_tokens_count_also_if_a_node_without_the_key_is_asked() {
    let (mut cluster, join) = form(3, 1).await;
    let observes = |node: &ClusterKit| node.metrics().log.state == "Observer";
    wait_until("one node observes", || cluster.nodes.iter().any(observes)).await;
    let observer = cluster.nodes.iter().position(observes).unwrap();
    let admin = cluster.nodes[observer].admin();
    let refused = Overlap::For(Duration::ZERO);
    let refused = admin.rotate_authority(refused).await.unwrap_err();
    assert_matches!(refused, NodeError::Invalid(_), "{refused}");
    assert!(
        admin
            .rotate_authority(Overlap::DAYS_30)
            .await
            .unwrap()
            .is_some()
    );
    assert!(
        admin
            .rotate_authority(Overlap::None)
            .await
            .unwrap()
            .is_none()
    );

    let gone = || cluster.nodes.iter().all(|node| node.join_token().is_none());
    wait_until("the former token is not offered any more", gone).await;
    let file = cluster.dir(0).join("join-token");
    wait_until("its file is gone", || !file.exists()).await;
    let short = |options: Options| options.partitions(8).join_timeout(Duration::from_secs(2));
    let refused = cluster
        .add("node-4", |options| short(options).token(&join))
        .await;
    assert!(refused.is_err());

    let made = cluster.nodes[observer]
        .admin()
        .create_token(Grant::Join, "again");
    let made = made.await.unwrap();
    let add = |options: Options| options.partitions(8).token(&made);
    cluster.add("node-4", add).await.unwrap();
    cluster.settled().await;
    cluster.stop().await;
}

/// Returns the value of `metric` on `node`.
pub(crate) async fn metric(node: &ClusterKit, token: &Token, metric: &str) -> u64 {
    let http = secured_http(&token.to_string()).unwrap();
    let answer = http.send(node.address(), HttpRequest::get("/metrics"));
    let text = String::from_utf8(answer.await.unwrap().body().to_vec()).unwrap();
    let mut lines = text.lines();
    let value = lines.find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    value
        .unwrap_or_else(|| panic!("no {metric}"))
        .parse()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_renew_their_certificates_without_a_majority() {
    let joining = Token::generate(Grant::Join).unwrap().to_string();
    let change = move |options: Options| {
        let options = options.token(joining.clone()).partitions(8);
        options.max_voters(3).standbys(1)
    };
    let cluster = steady_cluster(5, change).await;
    let state = |number: usize| cluster.node(number).metrics().log.state;
    let find = |wanted: &str| (1..=5).find(|&number| state(number) == wanted);
    wait_until("one node observes", || find("Observer").is_some()).await;
    let voter = find("Follower").unwrap();
    let observer = find("Observer").unwrap();
    let voter_node = cluster.node(voter);
    let observer_node = cluster.node(observer);
    let read = Grant::Use(Permission::Read);
    let token = cluster.node(1).admin().create_token(read, "test").await;
    let token = token.unwrap();
    // Certificates expire at whole seconds, so wait until a renewed certificate would have a
    // different expiry time.
    work_for(Duration::from_millis(1_100)).await;

    let ends = "clusterkit_certificate_ends_timestamp_seconds";
    let mut before = Vec::new();
    for node in [voter_node, observer_node] {
        node.read_barrier().await.unwrap();
        before.push(metric(node, &token, ends).await);
    }
    let overlap = Overlap::For(Duration::from_secs(20));
    voter_node.admin().rotate_authority(overlap).await.unwrap();
    observer_node.read_barrier().await.unwrap();
    while metric(voter_node, &token, "clusterkit_authority_copies").await == 0 {
        work_for(Duration::from_millis(10)).await;
    }
    cluster.partition_network(&[voter, observer]);

    let renewed = async {
        for (node, before) in [voter_node, observer_node].into_iter().zip(before) {
            while metric(node, &token, ends).await == before {
                work_for(Duration::from_millis(100)).await;
            }
        }
    };
    tokio::time::timeout(LIMIT, renewed).await.unwrap();
    assert!(observer_node.read_barrier().await.is_err(), "a majority");
    cluster.heal_network();
    cluster.settled().await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_key_outlives_the_node_that_has_just_made_it() {
    let joining = Token::generate(Grant::Join).unwrap().to_string();
    let change = move |options: Options| options.token(joining.clone()).partitions(8);
    let cluster = steady_cluster(3, change).await;
    let read = Grant::Use(Permission::Read);
    let token = cluster.node(1).admin().create_token(read, "test").await;
    let token = token.unwrap();
    let leads = |number: &usize| cluster.node(*number).metrics().log.state == "Leader";
    let leader = (1..=3).find(leads).unwrap();

    let admin = cluster.node(leader).admin();
    admin.rotate_authority(Overlap::DAYS_30).await.unwrap();
    cluster.partition_network(&[leader]);

    let other = cluster.node(leader % 3 + 1);
    let knows_rotation = async {
        while other.read_barrier().await.is_err() {
            work_for(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LIMIT, knows_rotation).await.unwrap();
    assert_eq!(
        metric(other, &token, "clusterkit_authority_copies").await,
        1
    );
    cluster.heal_network();
    cluster.settled().await;
    cluster.shutdown().await;
}
