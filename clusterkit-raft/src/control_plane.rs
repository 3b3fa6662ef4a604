//! The embedded control plane: [`RaftControlPlane`], core's `ControlPlane` on Raft.
//!
//! This file opens and stops a member, and bootstraps a cluster. `member/propose.rs` has proposals
//! and linearizable reads; `membership` reconciles the Raft membership with the nodes of the
//! cluster.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::storage::{Storage, StorageError, WriteOp};
use clusterkit_base::tasks::{self, TaskGroup};
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind, Transport};
use clusterkit_base::views::{Role, ViewCell};
use clusterkit_base::{clock, codec};
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::config::{ClusterConfig, ConfigError};
use clusterkit_core::control::{Confirmation, ControlPlane, ControlStats, ProposeError, View};
use clusterkit_core::id::{ClusterId, DiskId, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::security::Proof;
use clusterkit_core::time::UnixMillis;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join};
use openraft::Instant as _;
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError as RaftInitializeError, RaftError};
use openraft::impls::BasicNode;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::log::state_machine::{self, StateMachine};
use crate::log::store::{COMMITTED_KEY, LogStore, PURGED_KEY, VOTE_KEY};
use crate::log::writer::Writer;
use crate::member::compaction;
use crate::member::relay::Relay;
use crate::member::shared::{Local, Raft};
use crate::membership;
use crate::observer::follow;
use crate::options::RaftOptions;
use crate::recovery::divergence;
use crate::recovery::quorum_loss::ORDER_KEY;
use crate::recovery::reversion::REVERTED_KEY;
use crate::rpc::grace::Grace;
use crate::rpc::network::Network;
use crate::rpc::peers::Peers;
use crate::rpc::piggyback::Piggyback;
use crate::supervise::{fail_on_panic, supervise};
use crate::types::TypeConfig;

/// The storage key of the [`MemberRecord`].
const MEMBER_KEY: &str = "member";

/// The reason given to calls that were in flight when the runtime shut down.
const RUNTIME_GONE: &str = "this node's async runtime has shut down";

/// The control plane of one node, embedded in its process. Clones share it.
///
/// Call [`shutdown`](ControlPlane::shutdown) before the process ends. Dropping the last clone also
/// stops the tasks, but does not wait for them.
#[derive(Clone)]
pub struct RaftControlPlane {
    inner: Arc<Inner>,
}

struct Inner {
    node: Arc<Local>,
    writer: Writer,
    tasks: TaskGroup,
    stopping: Mutex<Option<tokio::task::JoinHandle<()>>>,
    stopped: watch::Sender<bool>,
    /// The runtime that the control plane was opened on.
    home: Handle,
}

/// Why a control plane cannot be opened. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// An option is out of bounds.
    #[error("bad option: {0}")]
    Options(ConfigError),
    /// The storage cannot be used.
    #[error(transparent)]
    Storage(StorageError),
    /// openraft cannot start on the stored Raft log.
    #[error("the Raft log cannot be recovered: {detail}")]
    Recovery {
        /// The error from openraft.
        detail: String,
    },
}

/// Why a cluster cannot be bootstrapped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InitializeError {
    /// Only the member [`RaftId::BOOTSTRAP`] bootstraps a cluster. Nothing was changed.
    #[error(
        "member {raft_id} cannot bootstrap a cluster, only member {} can",
        RaftId::BOOTSTRAP
    )]
    NotFirst {
        /// The member that was asked to bootstrap.
        raft_id: RaftId,
    },
    /// Raft is initialized, but the bootstrap command failed or its outcome is unknown.
    /// Initializing again is safe.
    #[error("bootstrapping the cluster: {0}")]
    Propose(ProposeError),
}

/// The member that a storage belongs to.
#[derive(Debug, Serialize, Deserialize)]
struct MemberRecord {
    cluster: ClusterId,
    raft_id: RaftId,
    disk: DiskId,
}

impl RaftControlPlane {
    /// Deletes the Raft log, vote and snapshot in `storage`, so that it can be opened as another
    /// member, in the same cluster or in another one. The
    /// [`Identity`](clusterkit_base::storage::Identity) stays. Use this for a member that left or
    /// that the cluster removed.
    ///
    /// # Errors
    /// [`StorageError`] when the storage fails.
    pub fn forget_member(storage: &dyn Storage) -> Result<(), StorageError> {
        let mut emptied = vec![
            WriteOp::TruncateFrom(0),
            WriteOp::SaveSnapshot(Bytes::new()),
        ];
        emptied.extend(
            [
                MEMBER_KEY,
                VOTE_KEY,
                COMMITTED_KEY,
                PURGED_KEY,
                ORDER_KEY,
                REVERTED_KEY,
            ]
            .map(|key| {
                let value = Bytes::new();
                WriteOp::SetMeta { key, value }
            }),
        );
        storage.write(&emptied)?;
        storage.forget_lost_writes()
    }

    /// Opens this member on `storage`. It reaches other members over `transport`.
    ///
    /// An empty storage is assigned to `options.raft_id`. The member then waits until a leader adds
    /// it, or for [`initialize`](Self::initialize). The caller's server must pass requests from
    /// peers to [`PeerHandler::handle`].
    ///
    /// # Errors
    /// - [`OpenError::Options`] naming the option;
    /// - [`OpenError::Storage`] if the storage is damaged, or belongs to another cluster
    ///   ([`StorageError::WrongCluster`]) or member ([`StorageError::WrongRaftId`]);
    /// - [`OpenError::Recovery`] if Raft cannot start on the stored log.
    ///
    /// # Cancel safety
    /// The storage can be opened again after the future was dropped.
    pub async fn open(
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
        options: RaftOptions,
    ) -> Result<Self, OpenError> {
        Self::open_boxed(storage, transport, options).await
    }

    /// Without the box, each crate that awaits [`Self::open`] would compile openraft's generic code
    /// again.
    #[inline(never)]
    fn open_boxed(
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
        options: RaftOptions,
    ) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::open_log(storage, transport, options))
    }

    async fn open_log(
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
        options: RaftOptions,
    ) -> Result<Self, OpenError> {
        options.validate().map_err(OpenError::Options)?;
        let config = options
            .raft_config()
            .validate()
            .map_err(|error| OpenError::Recovery {
                detail: error.to_string(),
            })?;
        claim(&*storage, &options).map_err(OpenError::Storage)?;

        let state = state_machine::load_state(&*storage).map_err(OpenError::Storage)?;
        let view = Arc::new(ViewCell::new(
            options.raft_id,
            state,
            Arc::clone(&options.clock),
        ));
        if let Some(own) = options.key_hasher {
            view.set_key_hasher(own);
        }
        let writer = Writer::start(Arc::clone(&storage), options.execution).map_err(|source| {
            OpenError::Storage(StorageError::Io {
                path: storage.location(),
                source,
            })
        })?;
        let log =
            LogStore::open(Arc::clone(&storage), writer.clone()).map_err(OpenError::Storage)?;
        let machine = StateMachine::open(
            Arc::clone(&storage),
            writer.clone(),
            Arc::clone(&view),
            options.execution,
        )
        .map_err(OpenError::Storage)?;
        let peers = Arc::new(Peers::new(&options, transport, Arc::clone(&view)));
        let piggyback = Piggyback::default();
        let grace = Arc::new(Grace::new(&options));
        let network = Network::new(
            Arc::clone(&peers),
            log.clone(),
            piggyback.clone(),
            Arc::clone(&grace),
            options.heartbeat,
        );
        let opened = Raft::new(
            options.raft_id.0,
            Arc::new(config),
            network,
            log.clone(),
            machine,
        );
        let raft = match Box::pin(opened).await {
            Ok(raft) => raft,
            Err(error) => {
                writer.stop().await;
                return Err(match log.take_failure() {
                    Some(failure) => OpenError::Storage(failure),
                    None => OpenError::Recovery {
                        detail: error.to_string(),
                    },
                });
            }
        };
        let node = Arc::new(Local {
            raft: Box::new(Box::new(raft)),
            view,
            peers,
            piggyback,
            grace,
            options,
            log,
            relay: Relay::default(),
            opened: clock::now(),
            heard: Mutex::default(),
            failure: watch::Sender::new(None),
            reverted: watch::Sender::new(None),
            unaudited: watch::Sender::new(None),
            headroom: tokio::sync::Mutex::default(),
        });
        let tasks = TaskGroup::here();
        // One task for both, because they wake for each change of openraft's metrics.
        let supervising = supervise(Arc::clone(&node), writer.clone());
        let spawn = |task| tasks.spawn(fail_on_panic(Arc::clone(&node), task));
        spawn(
            join(supervising, compaction::compact(Arc::clone(&node)))
                .map(drop)
                .boxed(),
        );
        spawn(Arc::clone(writer.monitor()).detect_stalls(storage).boxed());
        spawn(divergence::audit(Arc::clone(&node)).boxed());
        spawn(membership::reconcile(Arc::clone(&node)).boxed());
        spawn(follow::follow(Arc::clone(&node)).boxed());
        Ok(Self {
            inner: Arc::new(Inner {
                node,
                writer,
                tasks,
                stopping: Mutex::default(),
                stopped: watch::Sender::new(false),
                home: Handle::current(),
            }),
        })
    }

    /// Bootstraps the cluster with this node as its first member.
    ///
    /// It is safe to call this again after an error, a crash or a success.
    ///
    /// # Errors
    /// [`InitializeError`]; for example, the first command is rejected if `config` is invalid.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown; initialize again.
    #[doc(alias = "bootstrap")]
    pub async fn initialize(
        &self,
        config: ClusterConfig,
        node: NodeSpec,
        at: UnixMillis,
    ) -> Result<(), InitializeError> {
        let local = &self.inner.node;
        if local.options.raft_id != RaftId::BOOTSTRAP {
            return Err(InitializeError::NotFirst {
                raft_id: local.options.raft_id,
            });
        }
        let members =
            BTreeMap::from([(RaftId::BOOTSTRAP.0, BasicNode::new(&local.options.address))]);
        match local.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(RaftInitializeError::NotAllowed(_))) => {}
            Err(error) => {
                return Err(InitializeError::Propose(ProposeError::Stopped {
                    reason: error.to_string(),
                }));
            }
        }
        self.read_barrier()
            .await
            .map_err(InitializeError::Propose)?;
        let cluster = local.options.cluster;
        if self.view().state.cluster() == Some(cluster) {
            return Ok(());
        }
        let command = Command::Bootstrap {
            cluster,
            config,
            node,
            at,
        };
        match self.propose(command).await {
            Ok(_) => Ok(()),
            Err(_) if self.view().state.cluster() == Some(cluster) => Ok(()),
            Err(error) => Err(InitializeError::Propose(error)),
        }
    }

    /// Returns the id of this member.
    #[must_use]
    pub fn raft_id(&self) -> RaftId {
        self.inner.node.options.raft_id
    }

    /// Returns the cell in which the views are published. Unlike [`ControlPlane::view`], it can be
    /// read without changing a shared reference count.
    #[must_use]
    #[inline]
    pub fn views(&self) -> &ViewCell {
        &self.inner.node.view
    }

    /// Returns the cluster that this member belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.inner.node.options.cluster
    }

    /// Waits until this member fails, and returns the reason: its storage failed or reverted, or it
    /// could not apply a command. Never returns if the member is stopped by
    /// [`shutdown`](ControlPlane::shutdown).
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn failed(&self) -> String {
        let mut failure = self.inner.node.failure.subscribe();
        let found = failure.wait_for(Option::is_some).await;
        match found.ok().and_then(|reason| reason.clone()) {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }

    /// Returns the reason that [`failed`](Self::failed) would return, or `None` while this member
    /// has not failed.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.inner.node.failure()
    }

    /// Reports that this member's storage has reverted to an earlier state. The member
    /// [marks](crate::is_reverted) its storage and [fails](Self::failed) with `reason`.
    pub fn report_reversion(&self, reason: String) {
        self.inner.node.report_reversion(reason);
    }

    /// Calls `observe` with the duration of each durable write to the Raft log. `observe` must not
    /// block. Only the first registration takes effect.
    pub fn observe_fsyncs(&self, observe: impl Fn(Duration) + Send + Sync + 'static) {
        let _ = self.inner.writer.monitor().observer.set(Box::new(observe));
    }

    /// Adds the result of `grace` to the timeouts after which this member suspects its peers: see
    /// [`LocalHealth`](clusterkit_core::detector::LocalHealth). `grace` must not block. Only the
    /// first call has an effect.
    pub fn set_grace(&self, grace: impl Fn() -> Duration + Send + Sync + 'static) {
        let _ = self.inner.node.grace.source.set(Box::new(grace));
    }

    /// Waits until the disk is stalled or, if `is_stalled` is false, until it is not stalled. See
    /// [`Storage::progress`].
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn wait_stalled(&self, is_stalled: bool) {
        let mut stalled = self.inner.writer.monitor().stalled.subscribe();
        // The sender lives as long as `self`.
        let _ = stalled.wait_for(|now| *now == is_stalled).await;
    }

    /// Tells this member that `leader` is probably dead. If the leader stays silent, this voter
    /// campaigns before its election timeout.
    pub async fn suspect_leader(&self, leader: RaftId) {
        self.inner.node.campaign_early(leader).await;
    }
}

impl fmt::Debug for RaftControlPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftControlPlane")
            .field("raft_id", &self.raft_id())
            .field("cluster", &self.cluster())
            .finish_non_exhaustive()
    }
}

#[async_trait]
impl PeerHandler for RaftControlPlane {
    async fn handle(&self, proof: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        self.inner.node.handle_peer(proof, kind, body).await
    }
}

#[async_trait]
impl ControlPlane for RaftControlPlane {
    async fn propose(&self, command: Command) -> Result<Applied, ProposeError> {
        let node = Arc::clone(&self.inner.node);
        let proposed = self.at_home(async move { node.propose(&command).await });
        // The command may already be in the log.
        proposed.await.unwrap_or_else(|| {
            Err(ProposeError::Unknown {
                reason: String::from(RUNTIME_GONE),
            })
        })
    }

    async fn propose_as_leader(
        &self,
        term: u64,
        command: Command,
    ) -> Result<Applied, ProposeError> {
        self.inner.node.propose_as_leader(term, &command).await
    }

    fn view(&self) -> Arc<View> {
        self.inner.node.view.current()
    }

    async fn changed(&self, after: u64) -> Arc<View> {
        self.inner.node.view.changed(after).await
    }

    async fn changed_for(&self, after: u64, key: Option<&str>) -> Arc<View> {
        self.inner.node.view.changed_for(after, key).await
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let node = Arc::clone(&self.inner.node);
        let read = self.at_home(async move { node.read_barrier().await });
        read.await.unwrap_or_else(|| {
            Err(ProposeError::Stopped {
                reason: String::from(RUNTIME_GONE),
            })
        })
    }

    fn confirmed(&self) -> Option<Confirmation> {
        let metrics = self.inner.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        let this = self.raft_id().0;
        if !metrics.state.is_leader() || metrics.current_leader != Some(this) {
            return None;
        }
        let membership = metrics.membership_config.membership();
        let alone = membership.voter_ids().all(|id| id == this);
        let acked = metrics.last_quorum_acked.as_ref();
        // A single voter is a quorum by itself, at any time.
        let begun_ago = if alone {
            Some(Duration::ZERO)
        } else {
            acked.map(|at| at.into_inner().elapsed())
        };
        begun_ago.map(|begun_ago| Confirmation {
            term: metrics.current_term,
            begun_ago,
        })
    }

    fn stats(&self) -> ControlStats {
        let metrics = self.inner.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        // After a crash, the commit index may be behind until there is a leader.
        let membership = match metrics.cluster_committed {
            Some(_) => metrics.committed_membership_config.membership(),
            None => metrics.membership_config.membership(),
        };
        // During joint consensus, only members of both configurations count as voters.
        let configs = membership.get_joint_config();
        let votes = |id: &u64| configs.iter().all(|config| config.contains(id));
        let members = membership.nodes().map(|(id, _)| *id);
        let (voters, learners): (Vec<u64>, Vec<u64>) = members.partition(votes);
        let [voters, learners] =
            [voters, learners].map(|ids| ids.into_iter().map(RaftId).collect::<Vec<_>>());
        let this = self.raft_id();
        let limit = self.inner.node.options.member_timeout;
        let answers = |id: &&RaftId| **id == this || membership::heard(&metrics, id.0, limit);
        // Raft reports a new leader only after an fsync.
        let is_deposed = self.views().read(|view| view.leadership.term) > metrics.current_term;
        let is_leader = metrics.state.is_leader() && !is_deposed;
        let answering = is_leader.then(|| voters.iter().filter(answers).count());
        let others = voters.iter().chain(&learners).filter(|id| **id != this);
        let effective = metrics.membership_config.membership();
        let observes = effective.nodes().next().is_some() && effective.get_node(&this.0).is_none();
        let state = match metrics.running_state {
            Ok(()) if observes && !metrics.state.is_leader() => String::from("Observer"),
            Ok(()) if metrics.state.is_leader() && is_deposed => String::from("Follower"),
            Ok(()) => format!("{:?}", metrics.state),
            Err(_) => String::from("Shutdown"),
        };
        ControlStats {
            state,
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            last_log_term: self.inner.node.log.last_term(),
            commit_index: metrics.local_committed.as_ref().map_or(0, |id| id.index()),
            applied_index: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
            peers: u64::try_from(others.count()).unwrap_or(u64::MAX),
            voters,
            answering,
            learners,
        }
    }

    async fn transfer_leadership(&self) -> Result<(), ProposeError> {
        membership::hand_over(&self.inner.node, &[]).await
    }

    async fn transfer_leadership_to(&self, preferred: &[RaftId]) -> Result<(), ProposeError> {
        membership::hand_over(&self.inner.node, preferred).await
    }

    fn successors(&self) -> Option<Vec<RaftId>> {
        let metrics = self.inner.node.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(membership::successors(&metrics, self.raft_id()))
    }

    async fn vote_removed(&self) {
        let this = self.raft_id().0;
        // Until the second step of a joint-consensus change is committed, the old voters count too.
        let has_a_vote = |metrics: &RaftMetrics<TypeConfig>| {
            let membership = metrics.committed_membership_config.membership();
            membership.voter_ids().any(|id| id == this)
        };
        let mut metrics = self.inner.node.raft.metrics();
        while has_a_vote(&metrics.borrow_watched()) {
            // An error means that Raft has stopped.
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    async fn shutdown(&self) {
        let mut stopped = self.inner.stopped.subscribe();
        {
            let mut stopping = self
                .inner
                .stopping
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if stopping.is_none() {
                *stopping = Some(tasks::spawn_detached(stop(Arc::clone(&self.inner))));
            }
        }
        let _ = stopped.wait_for(|stopped| *stopped).await;
        let task = self
            .inner
            .stopping
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .as_mut()
            .is_some_and(|task| task.is_finished());
        tracing::debug!(raft_id = %self.raft_id(), joined = task, "the control plane has stopped");
    }
}

impl RaftControlPlane {
    /// Runs `work` on the runtime on which the control plane was opened. Otherwise a caller whose
    /// own runtime is blocked could block connections that the members need. Returns `None` if that
    /// runtime has ended.
    async fn at_home<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let home = &self.inner.home;
        if Handle::try_current().is_ok_and(|here| here.id() == home.id()) {
            return Some(work.await);
        }
        tasks::run_on(home, work).await
    }
}

async fn stop(inner: Arc<Inner>) {
    inner.node.relay.close();
    inner.tasks.end().await;
    if let Err(error) = inner.node.raft.shutdown().await {
        tracing::warn!(%error, "Raft did not shut down cleanly");
    }
    inner.writer.stop().await;
    inner.node.view.publish_role(Role::default());
    inner.stopped.send_replace(true);
}

/// Checks that `storage` belongs to this member. Assigns an unused storage to it.
fn claim(storage: &dyn Storage, options: &RaftOptions) -> Result<(), StorageError> {
    // The value is empty after `forget_member`.
    let known = storage.meta(MEMBER_KEY)?.filter(|bytes| !bytes.is_empty());
    let Some(bytes) = known else {
        let record = MemberRecord {
            cluster: options.cluster,
            raft_id: options.raft_id,
            disk: options.disk,
        };
        let bytes = codec::encode(MEMBER_KEY, &record)
            .expect("invariant: a member record is plain data and always encodes");
        return storage.write(&[WriteOp::SetMeta {
            key: MEMBER_KEY,
            value: Bytes::from(bytes),
        }]);
    };
    let record: MemberRecord = codec::decode_own(MEMBER_KEY, &bytes)
        .map_err(|error| StorageError::damaged(storage, error))?;
    if record.cluster != options.cluster {
        return Err(StorageError::WrongCluster {
            path: storage.location(),
            found: record.cluster,
            expected: options.cluster,
        });
    }
    if record.raft_id != options.raft_id {
        return Err(StorageError::WrongRaftId {
            path: storage.location(),
            found: record.raft_id,
            expected: options.raft_id,
        });
    }
    if record.disk != options.disk {
        return Err(StorageError::damaged(
            storage,
            format_args!(
                "written on data directory {}, opened as {}",
                record.disk, options.disk
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clusterkit_base::testing::check_own_golden;

    use super::*;

    #[test]
    fn members_of_every_feature_level_can_be_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
        let member = MemberRecord {
            cluster: ClusterId::from_bytes([5; 16]),
            raft_id: RaftId(7),
            disk: DiskId::from_bytes([2; 16]),
        };
        if let Err(violation) = check_own_golden(&directory, "member", &[member]) {
            panic!("{violation}");
        }
    }
}
