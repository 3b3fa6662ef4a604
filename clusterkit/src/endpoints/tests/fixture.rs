//! A node with all its parts but none of its tasks, so that only the test changes its cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::clock::Clock;
use clusterkit_base::engine::LocalState;
use clusterkit_base::storage::{Identity, MemoryStorage};
use clusterkit_base::tasks::Execution;
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind};
use clusterkit_core::command::Command;
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::ControlPlane as _;
use clusterkit_core::event::PlanTrigger;
use clusterkit_core::hash::{HashAlgorithm, HashConfig};
use clusterkit_core::id::{ClusterId, DiskId, NodeId, PartitionId, RaftId};
use clusterkit_core::lease::{Lease, LeaseGrant};
use clusterkit_core::member::joining::{ClusterSearch, Peer, Rules};
use clusterkit_core::member::{MemberView, Participation};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::Proof;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use clusterkit_http::server::{RunningServer, Server, ServerLimits};

use super::memory::Memory;
use crate::config::options::Options;
use crate::endpoints::{ApiLimits, ClusterApi, Port};
use crate::member::control::Control;
use crate::member::local::Phase;
use crate::member::peer_addresses::Routes;
use crate::node::inner::Inner;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::runtime::Runtimes;
use crate::security::access::Access;

pub(crate) const NOW: UnixMillis = UnixMillis(1_700_000_000_000);
pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([0xab; 16]);

const UPTIME: Duration = Duration::from_nanos(16_006_647_521);

/// A clock that stands still. Its wall-clock time is [`NOW`].
#[derive(Debug, Default)]
struct StillClock(Mutex<Instant>);

impl Clock for StillClock {
    fn now(&self) -> Instant {
        *self.0.lock().unwrap()
    }

    fn wall(&self) -> UnixMillis {
        NOW
    }
}

/// Member 1, with a [`Memory`] as its control plane.
pub(crate) struct DrivenNode {
    pub(crate) inner: Arc<Inner>,
    pub(crate) control: Arc<Memory>,
    pub(crate) peers: Arc<Echo>,
    /// How every caller is authenticated.
    pub(crate) access: Arc<Mutex<Access>>,
}

impl DrivenNode {
    /// Publishes another leader. Without a leader, the node also loses its lease.
    pub(crate) fn lead(&self, leader: Option<u64>) {
        self.control.lead(leader);
        self.set_lease(leader.is_some());
    }

    /// Publishes a lease that was granted just now, and is live or has ended.
    pub(crate) fn set_lease(&self, is_live: bool) {
        let incarnation = self.inner.local.spec.incarnation;
        let now = self.inner.clock.now();
        let mut lease = Lease::new(RaftId(1), incarnation, Duration::from_secs(1));
        let grant = LeaseGrant {
            incarnation,
            number: lease.request_at(now, NOW).number,
            fence: self.control.topology().epoch(),
        };
        lease.handle_grant(grant, now);
        if !is_live {
            lease.end();
        }
        self.inner.member.published.store(Some(Arc::new(MemberView {
            status: Participation::Member,
            refused: None,
            lease: lease.view().clone(),
            has_owned: true,
            protected: Some(false),
            copies: Arc::default(),
        })));
    }

    /// Makes the node a member of the cluster in its control plane.
    fn join(&self) {
        let inner = &self.inner;
        let mut identity = inner.local.identity();
        identity.cluster = Some(CLUSTER);
        identity.raft_id = Some(RaftId(1));
        inner.local.set_identity(identity);
        inner.raft.set_control(Control::External {
            log: Arc::<Memory>::clone(&self.control),
            state: Arc::new(LocalState::new(Arc::clone(&inner.clock))),
            me: RaftId(1),
        });
        inner.local.set_phase(Phase::Member);
        self.set_lease(true);
    }
}

/// Echoes the body of a peer request, and counts the requests.
#[derive(Default)]
pub(crate) struct Echo(pub(crate) AtomicU64);

#[async_trait]
impl PeerHandler for Echo {
    async fn handle(&self, _: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        self.0.fetch_add(1, Ordering::SeqCst);
        match kind {
            RpcKind::Heartbeat => Err(PeerError::Unavailable {
                detail: "stopping".into(),
            }),
            _ => Ok(body),
        }
    }
}

/// Builds the parts of a node that has run for [`UPTIME`].
fn parts(options: &Options) -> Arc<Inner> {
    let spec = spec("node-1", 1, "127.0.0.1:8080");
    let still = Arc::<StillClock>::default();
    let clock = Arc::new(ClusterClock::new(Arc::clone(&still) as _));
    let mut settings = options.validate().unwrap();
    settings.environment.clock = Arc::clone(&clock) as _;
    settings.environment.execution = Execution::Inline;
    let (runtimes, _) = Runtimes::start(Execution::Inline, false).unwrap();
    let transport = Routes::new(&settings.peer_transport, &settings.environment.network);
    let me = Peer {
        node: spec.id.clone(),
        disk: spec.disk,
        incarnation: spec.incarnation,
        raft_id: None,
        address: Arc::clone(&spec.address),
    };
    let rules = Rules {
        expect: 1,
        listens: false,
        bootstrap: None,
        cluster_name: None,
    };
    let search = ClusterSearch::new(me, spec.incarnation, None, false, rules, Instant::ZERO);
    let identity = Identity::new(spec.id.clone(), spec.disk);
    let inner = Inner::new(
        settings,
        clock,
        runtimes,
        spec,
        Arc::new(MemoryStorage::new()),
        None,
        Arc::new(transport),
        identity,
        search,
    );
    *still.0.lock().unwrap() = Instant::ZERO + UPTIME;
    Arc::new(inner)
}

pub(crate) fn spec(id: &str, disk: u8, address: &str) -> NodeSpec {
    let id = NodeId::new(id).unwrap();
    let mut spec = NodeSpec::new(id, DiskId::from_bytes([disk; 16]), address);
    spec.name = format!("Server-{}", spec.id.as_str().trim_start_matches("node-")).into();
    let port: u16 = address.rsplit_once(':').unwrap().1.parse().unwrap();
    let kv = format!("127.0.0.1:{}", port + 1_000);
    spec.services = Arc::new(BTreeMap::from([("kv".to_owned(), kv)]));
    spec
}

/// The settings of a cluster for a test.
pub(crate) struct Cluster {
    pub(crate) nodes: u8,
    pub(crate) partitions: u32,
    pub(crate) copies: u32,
    pub(crate) hash: HashAlgorithm,
    pub(crate) legacy: bool,
    pub(crate) grpc: bool,
    pub(crate) port: Port,
    pub(crate) limits: ApiLimits,
    pub(crate) server_limits: ServerLimits,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            nodes: 3,
            partitions: 4,
            copies: 3,
            hash: HashAlgorithm::Md5,
            legacy: false,
            grpc: true,
            port: Port::Cluster,
            limits: ApiLimits::default(),
            server_limits: ServerLimits::default(),
        }
    }
}

/// A running node.
pub(crate) struct Served {
    pub(crate) server: RunningServer,
    pub(crate) address: String,
    pub(crate) node: DrivenNode,
    pub(crate) api: Arc<ClusterApi>,
}

impl Cluster {
    /// Returns a cluster whose endpoints have no application behind them.
    pub(crate) fn mounted() -> Self {
        Self {
            port: Port::Application,
            ..Self::default()
        }
    }

    /// Bootstraps the cluster, places all partitions and starts the server of one node.
    pub(crate) async fn serve(self) -> Served {
        let served = self.serve_before_joining().await;
        served.node.join();
        served
    }

    /// As [`Self::serve`], but the node is not a member yet.
    pub(crate) async fn serve_before_joining(self) -> Served {
        let control = Memory::new();
        let config = ClusterConfig {
            partition_count: self.partitions,
            replication_factor: self.copies,
            hash: HashConfig::new(self.hash),
            ..ClusterConfig::default()
        };
        let mut commands = vec![Command::Bootstrap {
            cluster: CLUSTER,
            config,
            node: spec("node-1", 1, "127.0.0.1:8080"),
            at: NOW,
        }];
        for n in 2..=self.nodes {
            let address = format!("127.0.0.1:{}", 8_079 + u16::from(n));
            commands.push(Command::Join {
                node: spec(&format!("node-{n}"), n, &address),
                replaces: None,
                at: NOW,
            });
        }
        for command in &commands {
            control.apply(command).unwrap();
        }
        let ids: Vec<RaftId> = control.view().state.nodes().map(|n| n.raft_id).collect();
        for &node in &ids {
            control.apply(&Command::Activate { node, at: NOW }).unwrap();
        }
        place(&control, &ids, self.copies);
        let options = Options::new("node-1", "127.0.0.1:8080");
        let node = DrivenNode {
            inner: parts(&options.legacy_addresses(self.legacy).grpc(self.grpc)),
            control: Arc::new(control),
            peers: Arc::default(),
            access: Arc::new(Mutex::new(Access::Open)),
        };
        let peers = Arc::<Echo>::clone(&node.peers);
        let mut api = ClusterApi::new(&node.inner, self.port, peers, self.limits);
        let access = Arc::clone(&node.access);
        api.authenticate = Arc::new(move |_| access.lock().unwrap().clone());
        let api = Arc::new(api);
        let server = Server::bind("127.0.0.1:0").await.unwrap();
        let server = server.serve(Arc::clone(&api) as _, self.server_limits);
        let address = server.local_addr().to_string();
        Served {
            server,
            address,
            node,
            api,
        }
    }
}

/// Places partition p on the nodes p, p+1 and so on. This is the first placement, so nothing is
/// copied.
fn place(control: &Memory, ids: &[RaftId], copies: u32) {
    let view = control.view();
    let copies = (copies as usize).min(ids.len());
    let targets = (0..view.state.partitions().len())
        .map(|p| {
            let row = (0..copies).map(|i| ids[(p + i) % ids.len()]).collect();
            (PartitionId::from_index(p), row)
        })
        .collect();
    control
        .apply(&Command::Plan {
            base: view.topology.epoch(),
            eligibility_changed_at: view.state.eligibility_changed_at(),
            trigger: PlanTrigger::Bootstrap,
            trigger_node: None,
            basis: view.state.plan_basis(),
            targets,
            at: NOW,
            by: None,
        })
        .unwrap();
    let unplaced = |p: &clusterkit_core::partition::Partition| p.is_unplaced();
    assert!(!control.view().state.partitions().iter().any(unplaced));
}

pub(crate) async fn send(served: &Served, request: HttpRequest) -> HttpResponse {
    let client = HttpClient::default();
    client.send(&served.address, request).await.unwrap()
}
