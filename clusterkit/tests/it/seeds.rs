//! One set of seeds bootstraps one cluster, in any order. Members find each other again at new
//! addresses, and a copied data directory never runs beside its original.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::cluster::NodeStatus;
use clusterkit::error::StartError;
use clusterkit::options::Environment;
use clusterkit::{ClusterKit, Options};
use clusterkit_base::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit_http::client::{HttpClient, HttpRequest};
use futures_util::future::join_all;
use tempfile::TempDir;

use crate::support::{LIMIT, Nodes, copy_files, free_port, options, work_for};

/// Starts one node for each list of seeds, all at the same time, and expects one cluster.
async fn form_one_cluster(addresses: &[String], seeds: &[Vec<String>], environment: &Environment) {
    let dirs: Vec<TempDir> = seeds.iter().map(|_| tempfile::tempdir().unwrap()).collect();
    let starts = seeds.iter().enumerate().map(|(at, seeds)| {
        let base = Options::new(format!("node-{}", at + 1), &addresses[at])
            .data_dir(dirs[at].path())
            .partitions(8)
            .expect(seeds.len().max(3))
            .environment(environment.clone());
        ClusterKit::start(seeds.iter().fold(base, Options::join))
    });
    let started = tokio::time::timeout(LIMIT, join_all(starts)).await;
    let nodes: Vec<ClusterKit> = started.unwrap().into_iter().map(Result::unwrap).collect();
    for node in &nodes {
        assert_eq!(node.cluster().id, nodes[0].cluster().id, "{seeds:?}");
        node.wait_ready(LIMIT).await.unwrap();
    }
    join_all(nodes.iter().map(ClusterKit::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_21_three_nodes_form_one_cluster_with_any_lists_of_seeds() {
    let addresses = || -> Vec<String> {
        let ports = [free_port(), free_port(), free_port()];
        ports.map(|port| format!("127.0.0.1:{port}")).to_vec()
    };
    let environment = Environment::default();
    // Each list names the other nodes; or starts with the node itself; or ends with it.
    for own in [None, Some(0), Some(2)] {
        let all = addresses();
        let lists: Vec<Vec<String>> = (0..3)
            .map(|at| {
                let mut others = all.clone();
                let me = others.remove(at);
                if let Some(place) = own {
                    others.insert(place, me);
                }
                others
            })
            .collect();
        form_one_cluster(&all, &lists, &environment).await;
    }
}

/// A network in which one host name resolves to three machines.
#[derive(Debug)]
struct OneName(Arc<dyn Network>);

#[async_trait]
impl Network for OneName {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.0.connect(to).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        self.0.bind(host, port).await
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        assert_eq!(host, "cluster.test");
        Ok([2, 3, 4]
            .map(|last| IpAddr::from([127, 0, 77, last]))
            .to_vec())
    }

    fn is_own(&self, host: &str) -> bool {
        self.0.is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.0.address_toward(host, port)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_21_one_host_name_may_resolve_to_all_nodes() {
    let mut environment = Environment::default();
    environment.network = Arc::new(OneName(TcpNetwork::shared()));
    let port = free_port();
    let addresses = [2, 3, 4].map(|last| format!("127.0.77.{last}:{port}"));
    let seeds = vec![vec![format!("cluster.test:{port}")]; 3];
    form_one_cluster(&addresses, &seeds, &environment).await;
}

/// Stops all nodes and starts them again at `addresses`, each with `seeds`.
async fn move_all(cluster: &mut Nodes, addresses: &[String], seeds: &[String]) {
    let id = cluster.nodes[0].cluster().id;
    let written = cluster.nodes[0].set_data("kept", &b"yes"[..]).await;
    written.unwrap();
    join_all(cluster.nodes.iter().map(ClusterKit::shutdown)).await;
    cluster.nodes.clear();
    let starts = addresses.iter().enumerate().map(|(at, address)| {
        let base = Options::new(format!("node-{}", at + 1), address).data_dir(cluster.dir(at));
        ClusterKit::start(seeds.iter().fold(base, Options::join))
    });
    let started: Vec<_> = join_all(starts).await;
    cluster.nodes = started.into_iter().map(Result::unwrap).collect();
    cluster.settled().await;
    for (node, address) in cluster.nodes.iter().zip(addresses) {
        assert_eq!(node.cluster().id, id);
        assert_eq!(&*node.get_data("kept").unwrap().value, b"yes");
        let topology = cluster.nodes[0].topology();
        let shown = topology.node(node.node_id().as_str()).unwrap();
        assert_eq!(*shown.address, **address);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_that_return_with_other_addresses_find_each_other() {
    let mut cluster = Nodes::form(3, 16).await;
    let addresses = |cluster: &Nodes| -> Vec<String> {
        let nodes = cluster.nodes.iter();
        nodes.map(|node| node.address().to_owned()).collect()
    };
    // All addresses are new: the nodes find each other only through the seeds.
    let new: Vec<String> = (0..3)
        .map(|_| format!("127.0.0.1:{}", free_port()))
        .collect();
    move_all(&mut cluster, &new, &new).await;
    // The same addresses, assigned to other nodes: each node answers at the old address of another
    // one.
    let mut dealt = addresses(&cluster);
    dealt.rotate_left(1);
    move_all(&mut cluster, &dealt, &[]).await;
    // One node moves, and its seeds do not answer: it finds the others through its directory.
    let mut one = addresses(&cluster);
    one[0] = format!("127.0.0.1:{}", free_port());
    move_all(&mut cluster, &one, &[]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copied_directory_is_refused_until_an_operator_adopts_it() {
    let mut cluster = Nodes::form(3, 16).await;
    let stopped = cluster.nodes.remove(2);
    let address = stopped.address().to_owned();
    stopped.shutdown().await;
    let copied = tempfile::tempdir().unwrap();
    copy_files(cluster.dir(2), copied.path());
    let original = Options::new("node-3", &address).data_dir(cluster.dir(2));
    cluster
        .nodes
        .push(ClusterKit::start(original).await.unwrap());
    cluster.settled().await;
    let incarnation = cluster.nodes[2].incarnation();
    // The copy starts at the address of the original, and at one of its own.
    for listen in [address.as_str(), "127.0.0.1:0"] {
        let twin = Options::new("node-3", listen).data_dir(copied.path());
        let refused = ClusterKit::start(twin).await.unwrap_err();
        let StartError::Copy { address: at, .. } = &refused else {
            panic!("expected a copy, got {refused}");
        };
        assert_eq!(*at, address, "{refused}");
    }
    let shown = cluster.nodes[0].topology().node("node-3").cloned();
    let shown = shown.unwrap();
    assert_eq!(
        (shown.incarnation, shown.status),
        (incarnation, NodeStatus::Active)
    );
    cluster.settled().await;

    // The copy is older than the cluster's record of the node, so it joins as a new node.
    let before = shown.raft_id;
    let gone = cluster.nodes.remove(2);
    gone.shutdown().await;
    let refused = ClusterKit::start(options("node-3", copied.path())).await;
    let refused = clusterkit::error::describe(&refused.unwrap_err());
    assert!(refused.contains("clusterkit.copy to adopt"), "{refused}");
    std::fs::remove_file(copied.path().join("clusterkit.copy")).unwrap();
    let twin = options("node-3", copied.path());
    cluster.nodes.push(ClusterKit::start(twin).await.unwrap());
    cluster.settled().await;
    let now = cluster.nodes[0].topology().node("node-3").unwrap().raft_id;
    assert!(now > before, "{now} replaces {before}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_whose_node_left_joins_the_same_cluster_again() {
    let mut cluster = Nodes::form(3, 16).await;
    let id = cluster.nodes[0].cluster().id;
    let leaver = cluster.nodes.remove(2);
    leaver.leave().await.unwrap();
    leaver.shutdown().await;
    cluster.settled().await;
    // The options name no seed: the directory contains the members.
    let again = options("node-3", cluster.dir(2));
    cluster.nodes.push(ClusterKit::start(again).await.unwrap());
    assert_eq!(cluster.nodes[2].cluster().id, id);
    cluster.settled().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_seed_finds_its_cluster_again_after_it_lost_its_disk() {
    let address = format!("127.0.0.1:{}", free_port());
    let dirs: Vec<TempDir> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    let node = |number: usize, dir: usize| {
        let own = if number == 1 { &address } else { "127.0.0.1:0" };
        let options = Options::new(format!("node-{number}"), own).data_dir(dirs[dir].path());
        options.partitions(8).join(&address)
    };
    let first = ClusterKit::start(node(1, 0)).await.unwrap();
    let second = ClusterKit::start(node(2, 1)).await.unwrap();
    let third = ClusterKit::start(node(3, 2)).await.unwrap();
    second.wait_settled(LIMIT).await.unwrap();
    first.shutdown().await;
    second.read_barrier().await.unwrap();
    // The returning node knows no other address, so the others have to contact it, even while the
    // state keeps changing.
    let returned = ClusterKit::start(node(1, 3).bootstrap(false));
    let writes = async {
        loop {
            second.set_data("news", vec![1]).await.unwrap();
            work_for(Duration::from_millis(200)).await;
        }
    };
    let returned = tokio::select! {
        returned = tokio::time::timeout(LIMIT, returned) => returned.unwrap().unwrap(),
        () = writes => unreachable!(),
    };
    assert_eq!(returned.cluster().id, second.cluster().id);
    join_all([&returned, &second, &third].map(ClusterKit::shutdown)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_node_without_seeds_rejoins_after_it_lost_its_disk() {
    let mut cluster = Nodes::form(3, 8).await;
    let first = cluster.nodes.remove(0);
    first.shutdown().await;
    let empty = tempfile::tempdir().unwrap();
    let options = Options::new("node-1", first.address()).data_dir(empty.path());
    let returned = ClusterKit::start(options).await.unwrap();
    assert_eq!(returned.cluster().id, cluster.nodes[0].cluster().id);
    cluster.nodes.push(returned);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_seeds_wait_for_the_third_and_say_so() {
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let start = async |index: usize| {
        let options = Options::new(format!("node-{index}"), &addresses[index]);
        let options = options.data_dir(dirs[index].path()).partitions(8);
        let options = addresses.iter().fold(options, Options::join);
        ClusterKit::start(options).await.unwrap()
    };
    let third = async {
        // Wait for longer than a node ever searches for a cluster.
        work_for(Duration::from_secs(4)).await;
        let client = HttpClient::default();
        for address in &addresses[..2] {
            let response = client.send(address, HttpRequest::get("/v1/status")).await;
            let message = response.unwrap().problem().unwrap().message;
            assert!(message.contains(&addresses[2]), "{message}");
        }
        start(2).await
    };
    let nodes: [ClusterKit; 3] =
        tokio::join!(Box::pin(start(0)), Box::pin(start(1)), Box::pin(third)).into();
    assert!(
        nodes
            .iter()
            .all(|node| node.cluster().id == nodes[0].cluster().id)
    );
    join_all(nodes.iter().map(ClusterKit::shutdown)).await;
}

/// The network of `node-1`, whose hosts file maps that name to a loopback address. It reaches no
/// other machine.
#[derive(Debug)]
struct Debian(Arc<dyn Network>);

#[async_trait]
impl Network for Debian {
    async fn connect(&self, _to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        Err(io::ErrorKind::HostUnreachable.into())
    }

    async fn bind(&self, _host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        self.0.bind("127.0.0.1", port).await
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let address = if host == "node-1" {
            [127, 0, 1, 1]
        } else {
            [10, 0, 0, 2]
        };
        Ok(vec![address.into()])
    }

    fn is_own(&self, host: &str) -> bool {
        host == "node-1"
    }

    fn address_toward(&self, host: &str, _port: u16) -> Option<IpAddr> {
        let is_local = matches!(host, "node-1" | "127.0.1.1");
        Some(
            if is_local {
                [127, 0, 0, 1]
            } else {
                [10, 0, 0, 1]
            }
            .into(),
        )
    }
}

#[tokio::test]
async fn a_node_whose_own_name_is_a_loopback_address_never_announces_that() {
    let directory = tempfile::tempdir().unwrap();
    let start = |listen: &str| {
        let mut environment = Environment::default();
        environment.network = Arc::new(Debian(TcpNetwork::shared()));
        let options = Options::new("node-1", listen)
            .data_dir(directory.path())
            .insecure_network();
        let options = options.environment(environment).bootstrap(true);
        ClusterKit::start(options.join("node-1:7000").join("node-2:7000"))
    };
    let refused = start("node-1:0").await.unwrap_err().to_string();
    assert!(
        refused.contains("seed node-2:7000") && refused.contains("ADVERTISE_ADDR"),
        "{refused}"
    );
    let node = start(":0").await.unwrap();
    assert!(
        node.address().starts_with("10.0.0.1:"),
        "{}",
        node.address()
    );
    node.shutdown().await;
}
