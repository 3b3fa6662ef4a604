//! The control plane on a real etcd. Each [`Process`] stands for one process of a node, without its
//! heartbeats.

mod fork;
mod leader;
mod log;
mod outage;
mod process;
mod proxy;
mod restore;
mod setup;

use clusterkit_base::testing::check_engine;
use clusterkit_etcd::Etcd;

use process::{Process, start_etcd};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_passes_the_conformance_suite_beside_another_cluster() {
    let (server, etcd) = start_etcd();
    let neighbour = Process::found(&etcd).await;
    neighbour.write("neighbour").await;

    check_engine(&Etcd::new(server.endpoints())).await.unwrap();

    neighbour.log.read_barrier().await.unwrap();
    assert_eq!(neighbour.index(), 2);
    assert!(neighbour.log.view().leadership.is_leader);
}
