//! [`Process`]: an open log with the identity and the storage of a node.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::engine::{ControlEngine, EngineContext, EngineError, ExternalLog};
use clusterkit_base::storage::MemoryStorage;
use clusterkit_core::command::{Applied, Command, Expected};
use clusterkit_core::config::ClusterConfig;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{ClusterId, DiskId, NodeId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use clusterkit_etcd::Etcd;

use crate::etcd_server::EtcdServer;
pub(super) use crate::published::wait::{wait_until as until, within};

pub(super) const PREFIX: &str = "/clusterkit/test/";

/// The timeout of every wait. Only a hang exceeds it.
const LIMIT: Duration = Duration::from_secs(60);

/// Starts an etcd of one member.
pub(super) fn start_etcd() -> (EtcdServer, Etcd) {
    let flags = ["--heartbeat-interval=20", "--election-timeout=200"];
    let server = EtcdServer::start(1, &flags).unwrap();
    let etcd = Etcd::new(server.endpoints());
    (server, etcd)
}

/// Returns the keys that begin with `start`, below the prefix of the cluster.
pub(super) fn keys(server: &EtcdServer, start: &str) -> Vec<String> {
    let start = format!("{PREFIX}{start}");
    let keys = server.etcdctl(&["get", "--prefix", "--keys-only", &start]);
    let keys = keys.unwrap();
    let keys = keys.lines().filter_map(|key| key.strip_prefix(&start));
    keys.map(str::to_owned).collect()
}

pub(super) fn set(key: &str, bytes: usize) -> Command {
    let value = (0..=250).cycle().take(bytes).collect();
    Command::write_data(key.to_owned(), Some(value), Expected::Any)
}

/// What a node starts with.
#[derive(Clone)]
pub(super) struct Setup {
    pub(super) spec: NodeSpec,
    pub(super) context: EngineContext,
}

impl Setup {
    pub(super) fn new(number: u8) -> Self {
        let id = NodeId::new(format!("node-{number}")).unwrap();
        let disk = DiskId::from_bytes([number; 16]);
        let address = format!("{id}:1");
        let mut spec = NodeSpec::new(id, disk, &address);
        spec.incarnation.random = number.into();
        let storage = Arc::new(MemoryStorage::new());
        let context = EngineContext::new("test", disk, spec.incarnation, storage);
        Self { spec, context }
    }

    /// Makes the election timeout longer than any test.
    pub(super) fn without_timer(mut self) -> Self {
        self.context.election_timeout = LIMIT * 10;
        self
    }

    pub(super) async fn try_open(self, etcd: &Etcd) -> Result<Process, EngineError> {
        let log = etcd.open(self.context.clone()).await?;
        Ok(Process { log, setup: self })
    }

    pub(super) async fn open(self, etcd: &Etcd) -> Process {
        self.try_open(etcd).await.unwrap()
    }
}

/// One process of a node. Until it is a member, it takes no part in elections, so it appends
/// nothing by itself.
pub(super) struct Process {
    pub(super) log: Arc<dyn ExternalLog>,
    pub(super) setup: Setup,
}

impl Process {
    /// Forms the cluster as node 1.
    pub(super) async fn found(etcd: &Etcd) -> Self {
        Setup::new(1).open(etcd).await.form().await
    }

    pub(super) async fn form(self) -> Self {
        assert!(self.log.form(self.bootstrap()).await.unwrap());
        self
    }

    pub(super) fn bootstrap(&self) -> Command {
        Command::Bootstrap {
            cluster: ClusterId::from_bytes(
                [self.setup.spec.incarnation.random.to_le_bytes()[0]; 16],
            ),
            config: ClusterConfig::default(),
            node: self.setup.spec.clone(),
            at: UnixMillis(0),
        }
    }

    pub(super) async fn join(self) -> Self {
        let node = self.setup.spec.clone();
        let replaces = None;
        let at = UnixMillis(0);
        let join = Command::Join { node, replaces, at };
        let node = self.log.propose(join).await.unwrap().node.unwrap();
        let activate = Command::Activate { node, at };
        self.log.propose(activate).await.unwrap();
        self.belong()
    }

    /// Adopts the cluster, with retries as a node does: the last request of a process that has
    /// ended may still delete a suspicion.
    pub(super) async fn adopt(&self) -> RaftId {
        within("an adoption", async {
            loop {
                if let Some(me) = self.log.adopt(self.setup.spec.clone()).await.unwrap() {
                    return me;
                }
            }
        })
        .await
    }

    /// Makes this process the member that has its disk.
    pub(super) fn belong(self) -> Self {
        self.log.belongs(self.id());
        self
    }

    /// Returns the setup of the next process of this node.
    pub(super) fn next(&self) -> Setup {
        let Setup { mut spec, context } = self.setup.clone();
        spec.incarnation = spec.incarnation.next(0);
        let mut next = EngineContext::new("test", spec.disk, spec.incarnation, context.storage);
        next.cluster = self.state().cluster();
        next.election_timeout = context.election_timeout;
        Setup {
            spec,
            context: next,
        }
    }

    pub(super) fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.log.view().state)
    }

    pub(super) fn id(&self) -> RaftId {
        let state = self.state();
        let disk = self.setup.spec.disk;
        let me = state.nodes().find(|node| node.disk == disk);
        me.unwrap().raft_id
    }

    pub(super) fn index(&self) -> u64 {
        self.log.view().applied.0
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.state().data(key).is_some()
    }

    pub(super) async fn try_write(&self, key: &str) -> Result<Applied, ProposeError> {
        self.log.propose(set(key, 1)).await
    }

    pub(super) async fn write(&self, key: &str) -> Applied {
        self.try_write(key).await.unwrap()
    }

    /// Writes as the leader until the log has reached `segment`.
    pub(super) async fn fill(&self, server: &EtcdServer, segment: u64) {
        let current = || current_segment(server);
        for next in current() + 1..=segment {
            // Four of these rejected commands make a snapshot due, and leave no large value in the
            // state.
            for _ in 0..4 {
                let refused = self.log.propose(set("filler", (1 << 20) + 1)).await;
                assert_matches!(refused, Err(ProposeError::Rejected(_)));
            }
            until("a snapshot", || current() == next).await;
        }
    }

    /// Waits until this process is the confirmed leader, and returns its term.
    pub(super) async fn leads(&self) -> u64 {
        until("a confirmation", || self.log.confirmed().is_some()).await;
        self.log.view().leadership.term
    }

    /// Waits until this process has the state of `other`.
    pub(super) async fn reaches(&self, other: &Self) {
        until("equal states", || self.state() == other.state()).await;
    }

    pub(super) async fn reports_outage(&self, part: &str) {
        let is_named = |text: String| text.starts_with("etcd") && text.contains(part);
        until(part, || self.log.outage().is_some_and(is_named)).await;
    }
}

/// Returns the segment that the last complete snapshot has begun.
pub(super) fn current_segment(server: &EtcdServer) -> u64 {
    let root = server.etcdctl(&["get", "--print-value-only", &format!("{PREFIX}log/root")]);
    let root: serde_json::Value = serde_json::from_str(&root.unwrap()).unwrap();
    root["segment"].as_u64().unwrap()
}
