//! Makes a starting node a member of a cluster whose log is in a [`ControlEngine`].
//!
//! The log names the members, so the node needs no seeds, and the engine decides which node
//! bootstraps the cluster. `membership.rs` does the same for embedded Raft.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::engine::{ControlEngine, EngineContext, EngineError, ExternalLog, LocalState};
use clusterkit_base::tasks::Task;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::command::Command;
use clusterkit_core::hooks::HookKind;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::member::RETURN_LIMIT;
use clusterkit_core::member::joining::{KNOWN_MAX, Next};
use clusterkit_core::node::Node;
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::describe;

use super::floor::reach_floor;
use super::membership::{
    attach_control, check_feature_level, check_versions, control_error, create_ca,
    record_bootstrap, start_driver,
};
use super::outcome::Aborted;
use super::retries::Retries;
use crate::error::{JoinError, StartError};
use crate::lifecycle::identity::{Forget, record_member, save};
use crate::lifecycle::join::{check_key_hasher, request_admission, wanted};
use crate::lifecycle::timing::Steps;
use crate::member::control::Control;
use crate::member::takeover;
use crate::node::inner::Inner;
use crate::service::bind::duplicate_directory_error;

/// How long a new node requests admission before it tries to take the cluster over.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens the log of `engine`, and resumes, bootstraps or joins its cluster.
pub(super) async fn enter(
    inner: &Arc<Inner>,
    engine: &dyn ControlEngine,
    steps: &mut Steps,
) -> Result<Task<()>, Aborted> {
    let entering = Entering::open(inner, engine).await?;
    steps.ended("opening the control plane");
    let entered = entering.enter().await;
    steps.ended("becoming a member");
    if entered.is_err() {
        entering.log.shutdown().await;
    }
    entered
}

/// A starting node with its open log.
struct Entering<'a> {
    inner: &'a Arc<Inner>,
    log: Arc<dyn ExternalLog>,
    state: Arc<LocalState>,
}

impl<'a> Entering<'a> {
    async fn open(inner: &'a Arc<Inner>, engine: &dyn ControlEngine) -> Result<Self, StartError> {
        let mut retries = Retries::new(&inner.settings, &inner.local);
        loop {
            let context = context(inner);
            let state = Arc::clone(&context.state);
            match engine.open(context).await {
                Ok(log) => return Ok(Self { inner, log, state }),
                Err(error @ EngineError::Unavailable(_)) => {
                    if !retries.pause(&describe(&error)).await {
                        return Err(control_error(error));
                    }
                }
                Err(error) => return Err(control_error(error)),
            }
        }
    }

    async fn enter(&self) -> Result<Task<()>, Aborted> {
        let identity = self.inner.local.identity();
        let state = Arc::clone(&self.state.view().state);
        check_key_hasher(self.inner, &state)?;
        check_versions(self.inner, &state)?;
        let found = state.cluster();
        match identity.cluster.zip(identity.raft_id) {
            Some((cluster, _)) if is_unformed(self.inner) && found != Some(cluster) => {
                Err(Aborted::JoinAsNew(Forget::Cluster(Vec::new())))
            }
            Some((cluster, me)) => self.resume(cluster, me).await,
            None => self.bootstrap_or_join().await,
        }
    }

    /// Resumes the membership of this directory, unless another process runs on a copy of it.
    async fn resume(&self, cluster: ClusterId, me: RaftId) -> Result<Task<()>, Aborted> {
        let Inner {
            discovery, local, ..
        } = &**self.inner;
        let view = self.state.view();
        let logged = view.state.node(me);
        if logged.is_none() && view.applied.0 >= me.0 && !self.log.is_halted() {
            return Err(self.dismissed(&view.state, me));
        }
        let last_address = logged.map(|node| Arc::from(node.peer_address()));
        discovery.search().look_at(Vec::from_iter(last_address));
        loop {
            discovery.greet_all(RETURN_LIMIT, &BTreeSet::new()).await;
            let next = discovery.search().decide(false, self.inner.clock.now());
            match next {
                Next::Copy(original) => {
                    return Err(duplicate_directory_error(&*local.storage, &original).into());
                }
                Next::Wait(why) => tracing::debug!(why, "looking for another process of this node"),
                _ => break,
            }
        }
        // The log is not in the directory, so an old directory has lost nothing that the cluster
        // needs.
        if let Some(known) = logged.map(|node| node.incarnation)
            && known > local.identity().active
        {
            tracing::warn!("the data directory is stale: rejoining as the same member");
            let mut identity = local.identity();
            identity.skip_incarnations(known);
            save(local, identity)?;
            return Err(Aborted::Retry);
        }
        check_feature_level(self.inner, &view.state)?;
        self.become_member(cluster, me)?;
        reach_floor(self.inner).await?;
        Ok(start_driver(self.inner, cluster, me, false)?)
    }

    /// Returns how the start of the former member `me` is aborted. The node may join again only if
    /// that discards no data which the cluster lacks.
    fn dismissed(&self, state: &ClusterState, me: RaftId) -> Aborted {
        let settings = &self.inner.settings;
        let spec = &self.inner.local.spec;
        let moves_data = settings.hooks.handles(HookKind::PartitionChange);
        let mut reason = format!("{} is no longer a member", spec.id);
        if let Some(obstacle) = takeover::forbids_return(state, me, moves_data) {
            reason = format!(
                "{obstacle}. To continue from the old directories instead, stop all nodes, delete \
                 the cluster's keys in the control plane, start the nodes on the old directories, \
                 and run `clusterkit recover`"
            );
        } else if state.may_join_again(me) {
            return StartError::Join(JoinError::Dismissed { reason }).into();
        }
        StartError::Join(JoinError::Removed { reason }).into()
    }

    async fn bootstrap_or_join(&self) -> Result<Task<()>, Aborted> {
        let inner = self.inner;
        let may_bootstrap = inner.settings.bootstrap != Some(false);
        let mut retries = Retries::new(&inner.settings, &inner.local);
        loop {
            let found = self.state.view().state.cluster();
            let attempts = match found {
                None if may_bootstrap && inner.local.cluster().is_none() => {
                    return self.bootstrap().await;
                }
                None => vec![String::from(
                    "the control plane has no cluster, and this node may not bootstrap one",
                )],
                // While the log is halted, this node's copy of it would never show the admission.
                Some(_) if self.log.is_halted() => Vec::new(),
                Some(cluster) => match self.join(cluster).await {
                    Ok(me) => {
                        self.become_member(cluster, me)?;
                        reach_floor(inner).await?;
                        return Ok(start_driver(inner, cluster, me, false)?);
                    }
                    Err(JoinError::Timeout { attempts, .. }) => attempts,
                    Err(JoinError::Unverified { reason }) => vec![reason],
                    Err(error) => return Err(StartError::Join(error).into()),
                },
            };
            let attempts = Vec::from_iter(self.log.outage().into_iter().chain(attempts));
            if !retries.pause(&attempts.join("; ")).await {
                let after = inner.settings.join_timeout;
                return Err(StartError::Join(JoinError::Timeout { after, attempts }).into());
            }
        }
    }

    async fn bootstrap(&self) -> Result<Task<()>, Aborted> {
        let inner = self.inner;
        let me = RaftId::BOOTSTRAP;
        let cluster = ClusterId::from_bytes(inner.settings.environment.entropy.id());
        create_ca(inner, cluster)?;
        // Record the membership first. After a crash, the next process learns from the log whether
        // this process won the race to bootstrap the cluster.
        record_member(&inner.local, cluster, me)?;
        let bootstrap = Command::Bootstrap {
            cluster,
            config: inner.settings.config.clone(),
            node: inner.local.spec.clone(),
            at: inner.clock.wall(),
        };
        if !self.log.form(bootstrap).await.map_err(control_error)? {
            tracing::info!("another node has bootstrapped the cluster: joining it");
            return Err(Aborted::JoinAsNew(Forget::Cluster(Vec::new())));
        }
        self.become_member(cluster, me)?;
        record_bootstrap(inner).await?;
        Ok(start_driver(inner, cluster, me, true)?)
    }

    /// Requests admission from the members. If none responds and none has data, tries to take the
    /// cluster over.
    async fn join(&self, cluster: ClusterId) -> Result<RaftId, JoinError> {
        let inner = self.inner;
        let view = self.state.view();
        if let Some(mismatch) = wanted(inner).mismatch(cluster, view.state.config()) {
            let reason = mismatch.to_string();
            return Err(JoinError::Mismatch { reason });
        }
        let mut members = Vec::from_iter(view.state.nodes());
        members.retain(|node| node.peer_address() != inner.local.spec.peer_address());
        let leader = view.leadership.leader;
        members.order_by_key(|node| (Some(node.raft_id) != leader, !node.status.is_live()));
        let addresses = members.iter().take(KNOWN_MAX);
        let addresses = Vec::from_iter(addresses.map(|node| Arc::from(node.peer_address())));
        // A secured cluster presents its CA on new connections.
        inner.transport.reconnect();
        let is_secured = view.state.is_secured() || inner.security.credentials.is_some();
        let attempts = match request_admission(inner, addresses.clone(), ADMISSION_TIMEOUT).await {
            Ok((_, me)) => match inner.security.first_certificate(&addresses).await {
                Ok(()) => return Ok(me),
                Err(reason) => vec![reason],
            },
            Err(JoinError::Timeout { attempts, .. }) if let Some(reason) = self.obstacle() => {
                [vec![reason], attempts].concat()
            }
            // A secured cluster cannot be taken over, because only its members have the key of the
            // CA.
            Err(JoinError::Timeout { attempts, .. }) if is_secured => attempts,
            Err(JoinError::Timeout { attempts, .. }) => {
                match self.log.adopt(inner.local.spec.clone()).await {
                    Ok(Some(me)) => return Ok(me),
                    Ok(None) => attempts,
                    Err(error) => [attempts, vec![describe(&error)]].concat(),
                }
            }
            Err(error) => return Err(error),
        };
        let after = ADMISSION_TIMEOUT;
        Err(JoinError::Timeout { after, attempts })
    }

    /// Returns a message that names the members whose data prevents this node from taking over the
    /// cluster, or from joining it.
    fn obstacle(&self) -> Option<String> {
        let state = &self.state.view().state;
        let spec = &self.inner.local.spec;
        let adoption = takeover::forbids_adoption(state)?;
        let predecessor = state
            .node_by_id(spec.id.as_str())
            .filter(|node| node.disk != spec.disk);
        // The advice to run `clusterkit remove` only helps if some member is running.
        let is_down = |node: &&Arc<Node>| !node.status.is_live();
        let predecessor = predecessor
            .filter(is_down)
            .filter(|_| self.state.view().leadership.leader.is_some());
        let replacement =
            predecessor.and_then(|node| takeover::forbids_replacement(state, node.raft_id));
        Some(replacement.unwrap_or(adoption))
    }

    fn become_member(&self, cluster: ClusterId, me: RaftId) -> Result<(), StartError> {
        let local = &self.inner.local;
        // There is only one log, so there is no rival cluster to yield to.
        let mut identity = local.identity();
        identity.settled = true;
        local.set_identity(identity);
        record_member(local, cluster, me)?;
        self.inner.transport.identify(cluster, me);
        self.state.set_member(me);
        self.log.belongs(me);
        let log = Arc::clone(&self.log);
        let state = Arc::clone(&self.state);
        attach_control(self.inner, cluster, Control::External { log, state, me });
        Ok(())
    }
}

/// Returns whether an earlier process began to bootstrap a cluster, and never learned whether it
/// won the race against other nodes.
fn is_unformed(inner: &Inner) -> bool {
    let identity = inner.local.identity();
    identity.raft_id == Some(RaftId::BOOTSTRAP) && !identity.settled
}

fn context(inner: &Inner) -> EngineContext {
    let Inner {
        settings, local, ..
    } = inner;
    let name = &settings.config.name;
    let storage = Arc::clone(&local.storage);
    let mut context = EngineContext::new(name, local.spec.disk, local.spec.incarnation, storage);
    context.cluster = local.cluster().filter(|_| !is_unformed(inner));
    context.leases = settings.timing.leases;
    context.heartbeat = settings.timing.raft_heartbeat;
    context.election_timeout = settings.timing.election.0;
    context.execution = settings.environment.execution;
    context.clock = Arc::clone(&inner.clock);
    context.state = Arc::new(LocalState::new(Arc::clone(&context.clock)));
    if let Some(own) = settings.config.hash.algorithm.custom() {
        context.state.set_key_hasher(own);
    }
    context
}
