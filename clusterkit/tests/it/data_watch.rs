//! A watch on a key of custom data.

use std::assert_matches;

use clusterkit::cluster::DataWatch;
use clusterkit::error::{NodeError, ProposeError};
use futures_util::FutureExt as _;
use tokio::time::timeout;

use crate::support::{LIMIT, Nodes};

async fn next(watch: &mut DataWatch) -> Option<Vec<u8>> {
    let value = timeout(LIMIT, watch.next()).await.unwrap().unwrap();
    value.map(|entry| entry.value.to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_yields_the_latest_value_of_its_key_until_the_node_stops() {
    let cluster = Nodes::steady(2, 4).await;
    let writer = &cluster.nodes[0];
    let reader = &cluster.nodes[1];
    let set = async |key: &str, value: &str| writer.set_data(key, value.as_bytes()).await.unwrap();
    let mut watch = reader.watch_data("mode");
    assert_eq!(next(&mut watch).await, None);
    let (value, _) = tokio::join!(next(&mut watch), set("mode", "on"));
    assert_eq!(value.unwrap(), b"on");
    assert_eq!(next(&mut reader.watch_data("mode")).await.unwrap(), b"on");

    set("modes", "other").await;
    reader.read_barrier().await.unwrap();
    assert!(watch.next().now_or_never().is_none());

    set("mode", "skipped").await;
    set("mode", "off").await;
    reader.read_barrier().await.unwrap();
    assert_eq!(next(&mut watch).await.unwrap(), b"off");
    writer.delete_data("mode").await.unwrap();
    assert_eq!(next(&mut watch).await, None);

    let (ended, ()) = tokio::join!(timeout(LIMIT, watch.next()), cluster.stop());
    let ended = ended.unwrap();
    assert_matches!(ended, Err(NodeError::Propose(ProposeError::Stopped { .. })));
}
