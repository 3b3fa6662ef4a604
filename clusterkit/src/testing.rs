//! [`TestCluster`]: a cluster in one process, for the integration tests of an application.
//!
//! Its nodes are real: they use disks, sockets and Raft. Only the links between them can be cut. To
//! test an application under thousands of random faults in virtual time, use the crate
//! `clusterkit-sim` instead.

mod application;
mod hooks;
mod test_clock;
mod transport;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_base::clock::SystemClock;
use clusterkit_base::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit_core::alarm::AlarmKind;
use futures_util::future::{BoxFuture, join_all};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpSocket;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::config::environment::Environment;
use crate::config::options::Options;
use crate::config::profile::Profile;
use crate::error::StartError;
use crate::node::ClusterKit;
pub use application::{Application, ApplicationCluster};
pub use hooks::{HookDefect, LostWrite, check_hooks};
use test_clock::TestClock;
pub use transport::{TransportViolation, check_transport};

/// How long a test waits for a condition. This is much longer than normal, so that only a hang
/// fails.
const LIMIT: Duration = Duration::from_secs(60);
/// How long a node may take to stop. A node that is cut off takes all of this time.
const STOP_LIMIT: Duration = Duration::from_millis(500);

/// Starts the instance of the application on a node. Nodes are numbered from 1.
type Start = Arc<dyn Fn(usize, Options) -> Starting + Send + Sync>;
type Starting = BoxFuture<'static, Result<Box<dyn Application>, StartError>>;

/// Several nodes in this process, with the ids `node-1`, `node-2` and so on. They notice a failure
/// after about 0.2 s ([`Profile::Fast`]). So they also lose their leases for a moment when the
/// machine stalls for that long. On a shared machine, set [`Profile::Lan`] in
/// [`start_with`](Self::start_with), or retry requests that get 503.
///
/// [`start_application`](Self::start_application) runs an application that starts its node itself,
/// such as a `Replica`. If its replicas diverge, [`shutdown`](Self::shutdown) or dropping the
/// cluster panics, with a message that names the call that caused the divergence.
///
/// # Examples
/// ```
/// use clusterkit::testing::TestCluster;
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let mut cluster = TestCluster::start(3).await?;
///     cluster.kill(1).await;
///     cluster.settled().await; // others have taken over
///     assert_ne!(cluster.node(2).locate(b"user:1")?.primary.id, "node-1");
///     cluster.restart(1).await?;
///     cluster.settled().await; // and node-1 has caught up
///     Ok(())
/// }
/// ```
pub struct TestCluster {
    nodes: Vec<TestNode>,
    cuts: Cuts,
    /// What [`Self::advance`] has added to the wall clocks, in milliseconds.
    ahead_ms: Arc<AtomicU64>,
    start: Start,
    directory: TempDir,
    /// The number of nodes with which the cluster was formed.
    expected: usize,
    /// Whether the test has seen the alarm `divergence`, or has asked for it.
    knows_divergence: AtomicBool,
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.assert_no_divergence();
        }
    }
}

/// A loopback port that the system gives to no other socket while this value lives, for a server
/// that starts later or restarts. A port that was merely free a moment ago can be taken by any test
/// that runs in parallel.
///
/// Connections are refused until a server listens there. The server must set `SO_REUSEADDR`, as
/// nodes and the listeners of `std` and tokio do. The port is held only on Linux; other systems
/// would refuse the server.
#[derive(Debug)]
pub struct ReservedPort {
    port: u16,
    _held: Option<TcpSocket>,
}

impl ReservedPort {
    /// Reserves a port.
    ///
    /// # Panics
    /// When the system has no port left.
    #[must_use]
    pub fn any() -> Self {
        let reserve = || -> io::Result<Self> {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
            Ok(Self {
                port: socket.local_addr()?.port(),
                _held: cfg!(target_os = "linux").then_some(socket),
            })
        };
        reserve().expect("a test needs a loopback port")
    }

    /// Returns the number of the port.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns `127.0.0.1:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("{}:{}", Ipv4Addr::LOCALHOST, self.port)
    }
}

struct TestNode {
    /// The address stays the same when the node restarts.
    address: String,
    _port: ReservedPort,
    running: Option<Box<dyn Application>>,
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ids = self.running().map(ClusterKit::node_id);
        f.debug_set().entries(ids).finish()
    }
}

impl TestCluster {
    /// Starts a cluster of `count` nodes, and waits until it is [`settled`](Self::settled).
    ///
    /// # Errors
    /// The error of the first node that fails to start.
    pub async fn start(count: usize) -> Result<Self, StartError> {
        Self::start_with(count, |_, options| options).await
    }

    /// Starts a cluster whose nodes have the options that `change` returns, for example with the
    /// application's hooks. `change` gets the number of the node, counted from 1, and is called for
    /// each start of a node.
    ///
    /// # Errors
    /// The error of the first node that fails to start.
    ///
    /// # Panics
    /// When the directory for temporary files cannot be used.
    pub async fn start_with(
        count: usize,
        change: impl Fn(usize, Options) -> Options + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let start = move |number, options| ClusterKit::start(change(number, options));
        Ok(Self::start_application(count, start).await?.0)
    }

    async fn form(count: usize, start: Start) -> Result<Self, StartError> {
        // The tests of a binary share one process, and macOS limits it to 256 open files, which is
        // only enough for two clusters.
        clusterkit_base::net::raise_open_file_limit();
        let directory = tempfile::tempdir().expect("a test needs a directory for temporary files");
        let mut cluster = Self {
            nodes: Vec::new(),
            cuts: Cuts::default(),
            ahead_ms: Arc::default(),
            start,
            directory,
            expected: count,
            knows_divergence: AtomicBool::new(false),
        };
        cluster.add().await?;
        let others = (2..=count).map(|number| cluster.start_node(number));
        for node in join_all(others).await {
            cluster.nodes.push(node?);
        }
        cluster.all_vote().await;
        cluster.settled().await;
        Ok(cluster)
    }

    /// Starts a new node, whose seeds are the nodes so far.
    async fn start_node(&self, number: usize) -> Result<TestNode, StartError> {
        let port = ReservedPort::any();
        let options = self.options(number, &port.address(), &self.addresses());
        let instance = (self.start)(number, options).await?;
        Ok(TestNode {
            address: instance.node().address().to_owned(),
            _port: port,
            running: Some(instance),
        })
    }

    fn options(&self, number: usize, address: &str, seeds: &[String]) -> Options {
        let links = Links {
            node: number,
            cuts: Arc::clone(&self.cuts),
        };
        let environment = Environment {
            network: Arc::new(links),
            clock: Arc::new(TestClock {
                system: SystemClock::new(),
                ahead_ms: Arc::clone(&self.ahead_ms),
            }),
            ..Environment::default()
        };
        let id = format!("node-{number}");
        let options = Options::new(&id, address)
            .data_dir(self.directory.path().join(id))
            .profile(Profile::Fast)
            .expect(self.expected)
            .stop_limit(STOP_LIMIT)
            .check_every_write(true)
            .environment(environment);
        seeds
            .iter()
            .fold(options, |options, seed| options.join(seed))
    }

    /// Returns the node with this number, from 1 on.
    ///
    /// # Panics
    /// When the node is not running.
    #[must_use]
    pub fn node(&self, number: usize) -> &ClusterKit {
        self.instance(number).node()
    }

    fn instance(&self, number: usize) -> &dyn Application {
        let node = self.nodes.get(number.wrapping_sub(1));
        let running = node.and_then(|node| node.running.as_deref());
        running.unwrap_or_else(|| panic!("node-{number} does not run"))
    }

    /// Returns the nodes that run.
    pub fn running(&self) -> impl Iterator<Item = &ClusterKit> {
        self.instances().map(Application::node)
    }

    fn instances(&self) -> impl Iterator<Item = &dyn Application> {
        self.nodes.iter().filter_map(|node| node.running.as_deref())
    }

    /// Starts one more node, and returns its number.
    ///
    /// # Errors
    /// The error of the node, if it fails to start.
    pub async fn add(&mut self) -> Result<usize, StartError> {
        let number = self.nodes.len() + 1;
        let node = self.start_node(number).await?;
        self.nodes.push(node);
        Ok(number)
    }

    fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// Kills a node: the others hear nothing more from it. The application's code still shuts down
    /// gracefully, so use real processes to test what a crash does to its files.
    pub async fn kill(&mut self, number: usize) {
        let instance = self.take(number);
        let port = port_of(instance.node().address());
        let before = locked(&self.cuts).clone();
        // Cut its links first, or the other nodes would hear its goodbye.
        self.cut(|from, to| from == number || to == port);
        instance.shutdown().await;
        *locked(&self.cuts) = before;
    }

    /// Kills the [primary](Self::primary) of `key`, and returns its number.
    pub async fn kill_primary(&mut self, key: &[u8]) -> usize {
        let number = self.primary(key).await;
        self.kill(number).await;
        number
    }

    /// Advances the time of the cluster by `time`, so that a test need not wait for a timer. The
    /// timers that are then due fire shortly afterwards. Timeouts, such as those of failure
    /// detection and of clients, still run in real time.
    pub fn advance(&self, time: Duration) {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.ahead_ms.fetch_add(millis, Ordering::Relaxed);
        for node in self.running() {
            node.inner.cluster_clock.follow_system();
        }
    }

    /// Shuts a node down gracefully, as in a rolling upgrade: its roles move to other nodes first.
    pub async fn stop(&mut self, number: usize) {
        self.take(number).shutdown().await;
    }

    fn take(&mut self, number: usize) -> Box<dyn Application> {
        let node = self.nodes.get_mut(number.wrapping_sub(1));
        let running = node.and_then(|node| node.running.take());
        running.unwrap_or_else(|| panic!("node-{number} does not run"))
    }

    /// Restarts a node that was killed or stopped, with its data.
    ///
    /// # Errors
    /// The error of the node, if it fails to start.
    pub async fn restart(&mut self, number: usize) -> Result<(), StartError> {
        self.nodes[number - 1].running = Some(self.start_again(number).await?);
        Ok(())
    }

    fn start_again(&self, number: usize) -> Starting {
        (self.start)(
            number,
            self.options(number, &self.nodes[number - 1].address, &self.addresses()),
        )
    }

    /// Cuts all links between the nodes `side` and the others, in both directions.
    pub fn partition_network(&self, side: &[usize]) {
        let ports: Vec<u16> = (side.iter())
            .map(|&number| port_of(&self.nodes[number - 1].address))
            .collect();
        self.cut(|from, to| side.contains(&from) != ports.contains(&to));
    }

    /// Cuts the link in one direction: the node `from` can no longer send requests to the node
    /// `to`.
    pub fn cut_link(&self, from: usize, to: usize) {
        let port = port_of(&self.nodes[to - 1].address);
        self.cut(|one, other| (one, other) == (from, port));
    }

    fn cut(&self, is_cut: impl Fn(usize, u16) -> bool) {
        let ports = self.nodes.iter().map(|node| port_of(&node.address));
        let ports: Vec<u16> = ports.collect();
        let links = (1..=ports.len()).flat_map(|from| ports.iter().map(move |&to| (from, to)));
        locked(&self.cuts).extend(links.filter(|&(from, to)| is_cut(from, to)));
    }

    /// Heals all links.
    pub fn heal_network(&self) {
        locked(&self.cuts).clear();
    }

    /// Shuts all nodes down gracefully. Dropping the cluster aborts them.
    ///
    /// # Panics
    /// When replicas have diverged, unless the test has called [`Self::divergence`].
    pub async fn shutdown(&self) {
        self.finish_checks().await;
        join_all(self.instances().map(Application::shutdown)).await;
        self.assert_no_divergence();
    }

    /// Waits until the replicas have checked the writes so far, and returns the text of the alarm
    /// `divergence`, if it is raised. After this call, the cluster does not panic because of that
    /// alarm.
    pub async fn divergence(&self) -> Option<String> {
        self.finish_checks().await;
        self.knows_divergence.store(true, Ordering::Relaxed);
        self.divergence_alarm()
    }

    async fn finish_checks(&self) {
        // In the first round, a follower may not have the hashes of its primary yet.
        for _ in 0..2 {
            join_all(self.instances().map(Application::finish_checks)).await;
        }
    }

    fn divergence_alarm(&self) -> Option<String> {
        self.running().find_map(|node| {
            let own = node.inner.alarms.raised(AlarmKind::Divergence);
            let mut alarms = own.into_iter().chain(node.log_view().state.alarms());
            let alarm = alarms.find(|alarm| alarm.kind == AlarmKind::Divergence)?;
            Some(alarm.text.to_string())
        })
    }

    fn assert_no_divergence(&self) {
        if let Some(text) = self.divergence_alarm()
            && !self.knows_divergence.swap(true, Ordering::Relaxed)
        {
            panic!("replicas have diverged: {text}");
        }
    }

    /// Waits until all running nodes know the same topology, each partition has a primary among
    /// them, and their replicas are in sync. Heal the network first: a node that is cut off does
    /// not know the newest topology.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub async fn settled(&self) {
        wait_for("the cluster is not settled", || {
            self.unsettled().map_or(Ok(()), Err)
        })
        .await;
    }

    /// Waits until the newest topology names a running node as the primary of `key`, and returns
    /// its number.
    ///
    /// # Panics
    /// When that takes longer than a minute.
    pub async fn primary(&self, key: &[u8]) -> usize {
        let find = || {
            let topologies = self.running().map(ClusterKit::topology);
            let newest = topologies.max_by_key(|topology| topology.epoch())?;
            let primary = newest.primary(newest.partition(key))?;
            let mut instances = self.nodes.iter().map(|node| node.running.as_ref());
            let index = instances.position(|running| {
                running.is_some_and(|instance| *instance.node().node_id() == primary.id)
            });
            Some(index? + 1)
        };
        wait_for("no primary runs", || {
            find().ok_or_else(|| format!("key {}", key.escape_ascii()))
        })
        .await
    }

    /// Waits until Raft has all its voters. Before that, it may not survive the loss of a node.
    async fn all_vote(&self) {
        let is_complete = |node: &ClusterKit| {
            let most = node.inner.settings.max_voters as usize;
            let wanted = self.nodes.len().min(most);
            // The number of voters is always odd.
            node.inner.settings.engine.is_some()
                || node.metrics().log.voters.len() >= wanted - (wanted + 1) % 2
        };
        let check = || match self.running().find(|node| !is_complete(node)) {
            Some(node) => Err(format!("{} knows too few", node.node_id())),
            None => Ok(()),
        };
        wait_for("Raft does not have all its voters", check).await;
    }

    /// Returns what keeps the cluster from being settled.
    fn unsettled(&self) -> Option<String> {
        let runs = |id: &str| self.running().any(|node| node.node_id().as_str() == id);
        let mut epoch = None;
        for node in self.running() {
            let topology = node.topology();
            if *epoch.get_or_insert_with(|| topology.epoch()) != topology.epoch() {
                return Some(format!("{} knows an older topology", node.node_id()));
            }
            if !node.is_ready() {
                return Some(format!("{} is not ready", node.node_id()));
            }
            for partition in topology.partitions() {
                let primary = topology.primary(partition);
                if !primary.is_some_and(|primary| runs(primary.id.as_str())) {
                    return Some(format!("partition {partition} has no running primary"));
                }
                let held = topology
                    .members(partition)
                    .filter(|member| runs(member.id.as_str()));
                let complete = topology
                    .in_sync(partition)
                    .filter(|member| runs(member.id.as_str()));
                if topology.joining(partition).next().is_some() || held.count() != complete.count()
                {
                    return Some(format!("partition {partition} is being copied"));
                }
            }
        }
        None
    }
}

/// Polls `check` until it succeeds. After [`LIMIT`], panics with `problem` and the last error.
async fn wait_for<T>(problem: &str, check: impl Fn() -> Result<T, String>) -> T {
    let mut reason = String::new();
    let waiting = async {
        let mut ticks = interval(Duration::from_millis(5));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            match check() {
                Ok(found) => return found,
                Err(error) => reason = error,
            }
        }
    };
    let found = timeout(LIMIT, waiting).await;
    found.unwrap_or_else(|_| panic!("{problem} within {LIMIT:?}: {reason}"))
}

fn port_of(address: &str) -> u16 {
    let port = address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok());
    port.unwrap_or_default()
}

/// The links that are cut, each as the number of a node and a port that it cannot reach.
type Cuts = Arc<Mutex<BTreeSet<(usize, u16)>>>;

fn locked(cuts: &Cuts) -> std::sync::MutexGuard<'_, BTreeSet<(usize, u16)>> {
    cuts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The TCP network of one node.
#[derive(Clone, Debug)]
struct Links {
    node: usize,
    cuts: Cuts,
}

impl Links {
    fn check(&self, port: u16) -> io::Result<()> {
        if locked(&self.cuts).contains(&(self.node, port)) {
            Err(io::ErrorKind::ConnectionReset.into())
        } else {
            Ok(())
        }
    }
}

#[async_trait]
impl Network for Links {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.check(to.port)?;
        let (stream, proof) = TcpNetwork::default().connect(to).await?;
        let connection = Connection {
            stream,
            links: self.clone(),
            port: to.port,
        };
        Ok((Box::new(connection), proof))
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        TcpNetwork::default().bind(host, port).await
    }

    fn is_own(&self, host: &str) -> bool {
        TcpNetwork::default().is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        TcpNetwork::default().address_toward(host, port)
    }
}

/// A connection that a node has opened. It works until the link is cut.
struct Connection {
    stream: BoxStream,
    links: Links,
    port: u16,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.links.check(self.port)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.links.check(self.port)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
