//! Tests of settings as people type them, where the result shows only in a running node.

use std::time::Duration;

use clusterkit::{Options, describe};

use crate::support::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_seed_with_another_cluster_name_is_reported_with_both_names() {
    let mut cluster = Nodes::none();
    let named = |name: &'static str| move |it: Options| it.partitions(4).cluster_name(name);
    cluster.add("a", named("prod\n")).await.unwrap();
    cluster.add("b", named("prod")).await.unwrap();
    let other = |it| named("test")(it).join_timeout(Duration::from_secs(3));
    let refused = describe(&cluster.add("c", other).await.unwrap_err());
    assert!(
        refused.contains("cluster_name is `test`, but node `"),
        "{refused}"
    );
    assert!(refused.contains("has `prod`"), "{refused}");
    cluster.stop().await;
}
