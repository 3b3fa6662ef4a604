//! What a watcher receives while a node joins a large cluster.

use clusterkit::Options;
use clusterkit::client::Client;
use clusterkit::cluster::Topology;
use clusterkit::options::Profile;
use clusterkit_http::api::{TopologyDelta, TopologyDocument};
use clusterkit_http::client::{HttpClient, HttpRequest};
use tokio::sync::watch;

use crate::support::{LIMIT, Nodes};

fn members(topology: &Topology) -> Vec<Vec<String>> {
    let ids = |partition| topology.members(partition).map(|node| node.id.to_string());
    topology
        .partitions()
        .map(|partition| ids(partition).collect())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_costs_a_watcher_at_most_128_bytes_per_moved_partition() {
    let large = |options: Options| options.partitions(16_384).profile(Profile::Wan);
    let mut cluster = Nodes::none();
    for id in ["node-1", "node-2", "node-3"] {
        let added = cluster.add(id, |options| large(options).expect(3));
        added.await.unwrap();
    }
    cluster.settled().await;
    let address = cluster.nodes[0].address().to_owned();
    let before = cluster.nodes[0].topology();
    let client = Client::connect([&address]).await.unwrap();
    let request = HttpRequest::get(format!("/v1/watch?after={}", before.epoch()));
    let request = request.header("prefer", "deltas");
    let events = HttpClient::default().events(&address, request, LIMIT).await;
    let mut events = events.unwrap();

    let (watched, mut progress) = watch::channel((Topology::clone(&before), 0));
    let watcher = async {
        while let Some(event) = events.next().await.unwrap() {
            watched.send_modify(|(topology, bytes)| {
                // Count the field names `event`, `id` and `data` of the event's lines too.
                *bytes += 21 + event.kind.len() + event.id.unwrap().len() + event.data.len();
                let next = match event.kind.as_str() {
                    "delta" => serde_json::from_str(&event.data)
                        .map(|delta: TopologyDelta| delta.apply(topology)),
                    _ => serde_json::from_str(&event.data)
                        .map(|document: TopologyDocument| document.to_topology()),
                };
                *topology = next.unwrap().unwrap();
            });
        }
    };
    let join = async {
        cluster.add("node-4", large).await.unwrap();
        cluster.settled().await;
        let after = cluster.nodes[0].topology();
        let caught_up = progress.wait_for(|(topology, _)| topology.epoch() >= after.epoch());
        let (topology, bytes) = caught_up.await.unwrap().clone();
        (after, topology, bytes)
    };
    let (after, topology, bytes) = tokio::select! {
        () = watcher => panic!("the node ended the watch"),
        joined = join => joined,
    };

    let before = members(&before);
    let expected = members(&after);
    assert!(members(&topology) == expected);
    assert!(members(&*client.wait_for_epoch(after.epoch()).await) == expected);
    let moved = before.iter().zip(&expected).filter(|(a, b)| a != b).count();
    println!("{bytes} bytes for {moved} moved partitions");
    assert!(moved >= 16_384 * 3 / 4 && bytes <= 128 * moved);
    cluster.stop().await;
}
