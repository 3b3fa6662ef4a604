//! Starting nodes on free ports and waiting for conditions.

#[path = "../../../tests/wait.rs"]
mod wait;

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use clusterkit::error::StartError;
use clusterkit::options::Profile;
use clusterkit::testing::{ReservedPort, TestCluster};
use clusterkit::{ClusterKit, Options};
use futures_util::future::join_all;
use tempfile::TempDir;
use tracing_subscriber::EnvFilter;

pub(crate) use wait::{soon, wait_until};

/// How long a condition may take. Much longer than normal, so that only a hang fails.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// The profile for a test that expects no elections and no expired leases other than those it
/// causes. With the default profile, a pause of the machine of 0.3 s starts an election.
pub(crate) const STEADY: Profile = Profile::Wan;

/// Several nodes and their directories.
pub(crate) struct Nodes {
    /// The directory and the port of each node, kept for its restarts.
    homes: Vec<(TempDir, ReservedPort)>,
    pub(crate) nodes: Vec<ClusterKit>,
}

impl Nodes {
    /// Starts without nodes.
    pub(crate) fn none() -> Self {
        log();
        Self {
            homes: Vec::new(),
            nodes: Vec::new(),
        }
    }

    /// Forms a cluster of `count` nodes with `partitions` partitions, and waits until it is ready.
    pub(crate) async fn form(count: usize, partitions: u32) -> Self {
        Self::form_with(count, |options| options.partitions(partitions)).await
    }

    /// Forms a cluster with the profile [`STEADY`].
    pub(crate) async fn steady(count: usize, partitions: u32) -> Self {
        // New work waits for two leases before it is refused. A handover must be able to outlast
        // that.
        let steady = |options: Options| options.profile(STEADY).handover_deadline(LIMIT);
        Self::form_with(count, |options| steady(options).partitions(partitions)).await
    }

    pub(crate) async fn form_with(count: usize, options: impl Fn(Options) -> Options) -> Self {
        let mut nodes = Self::none();
        for i in 0..count {
            nodes
                .add(&format!("node-{}", i + 1), &options)
                .await
                .unwrap();
        }
        nodes.settled().await;
        nodes
    }

    /// Starts one more node, which joins through the first one if there is one.
    pub(crate) async fn add(
        &mut self,
        id: &str,
        change: impl FnOnce(Options) -> Options,
    ) -> Result<(), StartError> {
        let dir = tempfile::tempdir().unwrap();
        let port = ReservedPort::any();
        let mut options = options_at(id, &port.address(), dir.path());
        for seed in &self.nodes {
            options = options.join(seed.address());
        }
        self.nodes.push(ClusterKit::start(change(options)).await?);
        self.homes.push((dir, port));
        Ok(())
    }

    /// Waits until every node is ready, the cluster is settled, and all nodes know that.
    pub(crate) async fn settled(&self) {
        for node in &self.nodes {
            node.wait_settled(LIMIT).await.unwrap();
            node.wait_ready(LIMIT).await.unwrap();
        }
        let count = self.nodes.len();
        wait_until("all nodes know one balanced topology", || {
            let topologies = self.nodes.iter().map(|node| node.topology().epoch());
            let epochs: Vec<_> = topologies.collect();
            let agree = epochs.windows(2).all(|pair| pair[0] == pair[1]);
            agree && self.nodes.iter().all(|node| is_settled(node, count))
        })
        .await;
    }

    pub(crate) fn dir(&self, node: usize) -> &Path {
        self.homes[node].0.path()
    }

    /// Starts the stopped node at `index` again, with default options, on its directory and its
    /// address.
    pub(crate) async fn restart(&mut self, index: usize) -> ClusterKit {
        let old = &self.nodes[index];
        let options = Options::new(old.node_id().as_str(), old.address()).data_dir(self.dir(index));
        self.nodes[index] = ClusterKit::start(options).await.unwrap();
        self.nodes[index].clone()
    }

    pub(crate) async fn stop(&self) {
        join_all(self.nodes.iter().map(ClusterKit::shutdown)).await;
    }
}

/// Makes a test print the log lines of its nodes: warnings, and more if `RUST_LOG` says so.
fn log() {
    let warnings = tracing::Level::WARN.into();
    let filter = EnvFilter::builder().with_default_directive(warnings);
    let log = tracing_subscriber::fmt().with_test_writer();
    // Another test of this process may have set the subscriber already.
    let _ = log.with_env_filter(filter.from_env_lossy()).try_init();
}

/// Returns the options that all tests share.
pub(crate) fn options(id: &str, dir: &Path) -> Options {
    options_at(id, "127.0.0.1:0", dir)
}

fn options_at(id: &str, address: &str, dir: &Path) -> Options {
    Options::new(id, address)
        .data_dir(dir)
        .join_timeout(Duration::from_secs(20))
}

/// Starts a [`TestCluster`] with the profile [`STEADY`].
pub(crate) async fn steady_cluster(
    count: usize,
    change: impl Fn(Options) -> Options + Send + Sync + 'static,
) -> TestCluster {
    let change = move |_, options: Options| change(options.profile(STEADY));
    TestCluster::start_with(count, change).await.unwrap()
}

/// Returns whether every partition has as many in-sync replicas as `nodes` nodes allow.
pub(crate) fn is_settled(node: &ClusterKit, nodes: usize) -> bool {
    let topology = node.topology();
    let copies = (topology.replication_factor() as usize).min(nodes);
    topology.nodes().len() == nodes
        && topology.partitions().all(|partition| {
            topology.primary(partition).is_some()
                && topology.in_sync(partition).count() == copies
                && topology.members(partition).count() == copies
                && topology.joining(partition).count() == 0
        })
}

/// Takes as long as `duration`, like a job of an application.
pub(crate) async fn work_for(duration: Duration) {
    let _ = tokio::time::timeout(duration, std::future::pending::<()>()).await;
}

/// Returns a port that stays reserved until the process ends.
pub(crate) fn free_port() -> u16 {
    static RESERVED: Mutex<Vec<ReservedPort>> = Mutex::new(Vec::new());
    let reserved = ReservedPort::any();
    let port = reserved.port();
    RESERVED.lock().unwrap().push(reserved);
    port
}

pub(crate) fn primaries(node: &ClusterKit, of: &str) -> usize {
    let topology = node.topology();
    let primaries = topology
        .partitions()
        .filter_map(|partition| topology.primary(partition));
    primaries.filter(|primary| primary.id == *of).count()
}

/// Returns the holders of each partition, in any role.
pub(crate) fn members(node: &ClusterKit) -> Vec<Vec<String>> {
    let topology = node.topology();
    let rows = topology.partitions().map(|partition| {
        let members = topology.members(partition);
        let mut row: Vec<String> = members.map(|node| node.id.to_string()).collect();
        row.sort_unstable();
        row
    });
    rows.collect()
}

/// Copies the files of a data directory.
pub(crate) fn copy_files(from: &Path, to: &Path) {
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}
