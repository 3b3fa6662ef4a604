//! The certificates of a node whose clock was wrong.

use std::time::Duration;

use clusterkit::Options;
use clusterkit::admin::{Grant, Permission};
use clusterkit::client::http::HttpRequest;
use clusterkit::client::secured_http;

use crate::stepped_clock::SteppedClock;
use crate::support::{LIMIT, Nodes};

const TWO_YEARS_MS: i64 = 2 * 365 * 86_400_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_formed_with_a_clock_far_ahead_is_accepted_once_the_clock_is_right() {
    let mut cluster = Nodes::none();
    let clock = SteppedClock::new();
    clock.step(TWO_YEARS_MS);
    let ahead = |options: Options| {
        options
            .partitions(4)
            .secure()
            .environment(clock.environment())
    };
    cluster.add("node-1", ahead).await.unwrap();
    let node = &cluster.nodes[0];
    let admin = node.admin();
    let token = admin
        .create_token(Grant::Use(Permission::Read), "reader")
        .await;
    let http = secured_http(&token.unwrap().to_string()).unwrap();
    let status = || http.send(node.address(), HttpRequest::get("/v1/status"));
    status().await.unwrap_err();

    clock.step(-TWO_YEARS_MS);
    let accepted = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        while !status()
            .await
            .is_ok_and(|response| response.status() == 200)
        {
            ticks.tick().await;
        }
    };
    tokio::time::timeout(LIMIT, accepted).await.unwrap();

    let token = node.join_token().unwrap();
    cluster
        .add("node-2", |options| options.token(&token))
        .await
        .unwrap();
    cluster.stop().await;
}
