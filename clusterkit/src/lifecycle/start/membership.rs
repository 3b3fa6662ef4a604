//! Makes a starting node a member: it resumes its membership, bootstraps a cluster, or joins one.
//!
//! Core's `member::joining` chooses among these paths, based on what `discovery/mod.rs` finds. Each
//! path ends by opening the Raft log and starting the driver; `settle.rs` continues from there.

use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::tasks::Task;
use clusterkit_base::transport::Transport;
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::coordinator::Coordinator;
use clusterkit_core::id::{ClusterId, DiskId, RaftId};
use clusterkit_core::member::joining::Next;
use clusterkit_core::member::{IDENTIFY_LIMIT, Input, Member, MemberSettings, RETURN_LIMIT};
use clusterkit_core::state::ClusterState;
use clusterkit_raft::{RaftControlPlane, RaftOptions, Rejoin, is_recovery_ordered, recover};
use tokio::sync::mpsc;

use super::floor::reach_floor;
use super::outcome::{Aborted, abandon};
use super::retries::Retries;
use crate::config::address::HostPort;
use crate::driver;
use crate::error::{JoinError, StartError};
use crate::lifecycle::identity::{Forget, record_member};
use crate::lifecycle::join::{check_key_hasher, request_admission, wanted};
use crate::lifecycle::timing::Steps;
use crate::member::control::Control;
use crate::member::handle::INBOX;
use crate::member::local::Phase;
use crate::member::peer_addresses::Routes;
use crate::member::versions;
use crate::node::inner::Inner;
use crate::service::bind::duplicate_directory_error;

/// How long a node requests admission from one cluster before it looks for other clusters again.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(8);

/// The minimum timeout of a round of requests, even when the join timeout has nearly expired.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// Resumes the membership that this directory belongs to, unless another process runs on a copy of
/// the directory.
pub(super) async fn resume(
    inner: &Arc<Inner>,
    cluster: ClusterId,
    raft_id: RaftId,
    steps: &mut Steps,
) -> Result<Task<()>, Aborted> {
    // A recovery must not remove a node that is reachable, so wait longer for responses.
    let limit = match is_recovery_ordered(&*inner.local.storage) {
        Ok(true) => IDENTIFY_LIMIT,
        _ => RETURN_LIMIT,
    };
    loop {
        inner.discovery.greet_all(limit, &BTreeSet::new()).await;
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(false, now);
        match next {
            Next::Copy(original) => {
                return Err(duplicate_directory_error(&*inner.local.storage, &original).into());
            }
            Next::Abandon => return Err(abandon(&inner.discovery, inner.clock.now())),
            Next::GivenUp(member) => {
                let reason = format!(
                    "the cluster lost its quorum and went on without this node, says node `{}`",
                    member.node
                );
                return Err(StartError::Join(JoinError::Removed { reason }).into());
            }
            Next::Return | Next::Outdated => {
                match inner.discovery.rejoin(cluster, raft_id, &next).await? {
                    None => break,
                    Some(Rejoin::NoQuorum) => {}
                    Some(Rejoin::SameMember(_)) => return Err(Aborted::Retry),
                    Some(Rejoin::NewMember) => {
                        let disk = DiskId::from_bytes(inner.settings.environment.entropy.id());
                        return Err(Aborted::JoinAsNew(Forget::Disk(disk)));
                    }
                }
            }
            next => tracing::debug!(?next, "looking for another process of this node"),
        }
    }
    steps.ended("contacting the known members");
    record_member(&inner.local, cluster, raft_id)?;
    begin_generation(inner, raft_id)?;
    open_control(inner, cluster, raft_id).await?;
    steps.ended("opening the Raft log");
    check_key_hasher(inner, &inner.view().state)?;
    let view = inner.view();
    if raft_id == RaftId::BOOTSTRAP && view.state.cluster().is_none() {
        // The previous process died while it bootstrapped the cluster, so no other node can have
        // joined.
        bootstrap(inner).await?;
    }
    check_feature_level(inner, &view.state)?;
    reach_floor(inner).await?;
    Ok(start_driver(inner, cluster, raft_id, false)?)
}

/// Fails if `state` already shows that the cluster uses features that this node does not announce.
pub(super) fn check_feature_level(inner: &Inner, state: &ClusterState) -> Result<(), StartError> {
    check_versions(inner, state)?;
    let given = inner.local.spec.feature_level;
    let current = state.feature_level();
    if given >= current {
        return Ok(());
    }
    let id = inner.local.spec.id.clone();
    let reason = Rejected::OlderFeatureLevel { id, given, current }.to_string();
    Err(StartError::Join(JoinError::OlderFeatureLevel { reason }))
}

/// Fails if the cluster uses a version of the application that this build does not have.
pub(super) fn check_versions(inner: &Inner, state: &ClusterState) -> Result<(), StartError> {
    versions::check_versions(&inner.settings.application.versions, state).map_err(|error| {
        StartError::Join(JoinError::OlderApplication {
            reason: error.to_string(),
        })
    })
}

/// Starts a new generation without the lost nodes, if an operator has ordered a recovery.
fn begin_generation(inner: &Inner, me: RaftId) -> Result<(), StartError> {
    let now = inner.clock.now();
    let is_reachable = |node| inner.discovery.search().has_met(node, now);
    let recovered =
        recover(&*inner.local.storage, me, is_reachable).map_err(|source| StartError::Storage {
            path: inner.local.storage.location(),
            source: Box::new(source),
        })?;
    let Some((before, after)) = recovered else {
        return Ok(());
    };
    let gone = before
        .nodes()
        .filter(|node| after.node(node.raft_id).is_none());
    let gone: Vec<&str> = gone.map(|node| node.id.as_str()).collect();
    let lost = before.without_complete_copy(|node| after.node(node).is_some());
    tracing::warn!(
        without = gone.join(", "),
        partitions_with_lost_writes = lost.len(),
        "recovered from the lost quorum: the cluster continues in a new generation"
    );
    Ok(())
}

/// Looks for a cluster, and bootstraps or joins one.
pub(super) async fn bootstrap_or_join(
    inner: &Arc<Inner>,
    steps: &mut Steps,
) -> Result<Task<()>, Aborted> {
    let settings = &inner.settings;
    let may_bootstrap = settings.bootstrap != Some(false) && inner.local.cluster().is_none();
    if settings.seeds.is_empty() && !may_bootstrap && inner.local.identity().members.is_empty() {
        return Err(Aborted::Failed(StartError::NothingToJoin {
            node: settings.id.clone(),
        }));
    }
    let mut retries = Retries::new(&inner.settings, &inner.local);
    let mut admission = None;
    let mut unverified = None::<String>;
    loop {
        // Even the last round needs enough time to yield the reason for the failure, and not just a
        // timeout.
        let round = retries.left().max(ROUND_TIMEOUT_MIN);
        let unreachable = inner
            .discovery
            .greet_all(IDENTIFY_LIMIT.min(round), &BTreeSet::new())
            .await;
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(false, now);
        let why = match next {
            Next::Bootstrap => {
                steps.ended("looking for a cluster");
                let cluster = ClusterId::from_bytes(settings.environment.entropy.id());
                create_ca(inner, cluster)?;
                record_member(&inner.local, cluster, RaftId::BOOTSTRAP)?;
                open_control(inner, cluster, RaftId::BOOTSTRAP).await?;
                bootstrap(inner).await?;
                steps.ended("bootstrapping a new one");
                return Ok(start_driver(inner, cluster, RaftId::BOOTSTRAP, true)?);
            }
            Next::Copy(original) => {
                return Err(duplicate_directory_error(&*inner.local.storage, &original).into());
            }
            Next::Join(through) => {
                let limit = ADMISSION_TIMEOUT.min(round);
                // A secured cluster presents its CA on new connections. The node needs the CA to
                // authenticate the leader.
                inner.transport.reconnect();
                match request_admission(inner, through.clone(), limit).await {
                    // If the node gets no certificate, it retries the join, and the cluster returns
                    // the same membership.
                    Ok((cluster, raft_id)) => {
                        match inner.security.first_certificate(&through).await {
                            Ok(()) => {
                                steps.ended("looking for a cluster and being admitted");
                                record_member(&inner.local, cluster, raft_id)?;
                                open_control(inner, cluster, raft_id).await?;
                                return Ok(start_driver(inner, cluster, raft_id, false)?);
                            }
                            Err(reason) => reason,
                        }
                    }
                    Err(JoinError::Timeout { mut attempts, .. }) => {
                        attempts.extend(unverified.take());
                        let why = attempts.join("; ");
                        admission = Some(attempts);
                        why
                    }
                    Err(JoinError::Unverified { reason }) => unverified.insert(reason).clone(),
                    Err(error) => return Err(StartError::Join(error).into()),
                }
            }
            // The seeds cover all pods that exist, and none of them belongs to a cluster. The disks
            // of the earlier pods are gone.
            Next::Wait(_)
                if settings.is_on_kubernetes
                    && settings.application.is_ephemeral
                    && inner.discovery.search().has_outlived_cluster() =>
            {
                tracing::error!("all pods of the cluster are gone, with their data: starting over");
                return Err(Aborted::Retry);
            }
            Next::Wait(why) => why,
            next => format!("{next:?}"),
        };
        if !retries.pause(&why).await {
            if let Some(reason) = unverified {
                return Err(StartError::Join(JoinError::Unverified { reason }).into());
            }
            let unreachable = unreachable.into_iter();
            let attempts = unreachable.map(|(address, reason)| format!("{address}: {reason}"));
            let attempts = admission.unwrap_or_else(|| attempts.chain([why]).collect());
            return Err(Aborted::Failed(StartError::Join(JoinError::Timeout {
                after: settings.join_timeout,
                attempts,
            })));
        }
    }
}

/// Starts the driver task. `has_bootstrapped` says whether this process has just bootstrapped the
/// cluster, in which case there is no earlier leader.
pub(super) fn start_driver(
    inner: &Arc<Inner>,
    cluster: ClusterId,
    me: RaftId,
    has_bootstrapped: bool,
) -> Result<Task<()>, StartError> {
    let settings = &inner.settings;
    let coordinator = Coordinator::new(settings.timing.detector).map_err(StartError::Config)?;
    let mut coordinator = coordinator
        .with_strategy(Arc::clone(&settings.strategy))
        .with_forget_delay(settings.forget_delay)
        .with_process(inner.local.spec.incarnation);
    coordinator.expect(settings.expect.max(1));
    // Nodes that name each other as seeds are usually started together.
    coordinator.expect_soon(settings.seeds.len());
    if has_bootstrapped {
        coordinator.leases().bootstrap();
    }
    let seeds = settings.seeds.iter();
    let part = MemberSettings {
        cluster,
        me,
        spec: inner.local.spec.clone(),
        wanted: wanted(inner),
        farewell: inner.ownership.load_farewell(),
        timing: settings.timing.leases,
        seeds: seeds.map(|seed| Arc::from(seed.to_string())).collect(),
    };
    let mut member = Member::new(part, coordinator).with_external_log(settings.engine.is_some());
    let (sender, inbox) = mpsc::channel(INBOX);
    let first = inner.member.inbox.set(sender).is_ok();
    assert!(first, "invariant: a process takes part in one cluster");
    // Members found later arrive through the inbox.
    for peer in inner.transport.all_found() {
        member.handle(Input::Found(peer), inner.time());
    }
    inner.local.set_phase(Phase::Announcing);
    let driving = Box::pin(driver::run(Arc::clone(inner), member, inbox));
    let driving = inner.supervisor.watch_timed("driver", driving);
    Ok(Task::spawn_on(&inner.runtimes.node, driving))
}

async fn open_control(
    inner: &Inner,
    cluster: ClusterId,
    raft_id: RaftId,
) -> Result<(), StartError> {
    inner.transport.identify(cluster, raft_id);
    let timing = &inner.settings.timing;
    let address = inner.local.spec.peer_address();
    let mut options = RaftOptions::new(cluster, raft_id, inner.local.spec.disk, address);
    options.heartbeat = timing.raft_heartbeat;
    (options.election_min, options.election_max) = timing.election;
    options.max_voters = inner.settings.max_voters;
    options.standbys = inner.settings.standbys;
    // A seed may be one host name for all nodes, this one included, so the members that this node
    // has met come first.
    let met = inner.discovery.search().members_met(inner.clock.now());
    let met = met.iter().map(ToString::to_string);
    let seeds = inner.settings.seeds.iter().map(ToString::to_string);
    options.seeds = met.chain(seeds).collect();
    options.key_hasher = inner.settings.config.hash.algorithm.custom();
    options.execution = inner.settings.environment.execution;
    options.clock = Arc::clone(&inner.clock);
    let transport: Arc<dyn Transport> = Arc::<Routes>::clone(&inner.transport);
    let opened = RaftControlPlane::open(Arc::clone(&inner.local.storage), transport, options).await;
    let control = opened.map_err(control_error)?;
    attach_control(inner, cluster, Control::Raft(Arc::new(control)));
    Ok(())
}

/// Gives the open control plane to the parts of the node.
pub(super) fn attach_control(inner: &Inner, cluster: ClusterId, control: Control) {
    let me = control.raft_id();
    if let Some(credentials) = &inner.security.credentials {
        credentials.follow(control.plane());
    }
    inner.raft.set_control(control);
    inner.discovery.search().belongs(cluster, me);
}

/// Creates the CA of the new `cluster`, if it is secured.
pub(super) fn create_ca(inner: &Inner, cluster: ClusterId) -> Result<(), StartError> {
    if let Some(credentials) = &inner.security.credentials {
        let address = HostPort::parse("address", &inner.local.spec.address);
        let host = address.map_or_else(|_| String::from("localhost"), |address| address.host);
        let created = credentials.bootstrap(cluster, &[&host, "localhost"]);
        created.map_err(|source| StartError::Keys {
            source: Box::new(source),
        })?;
        inner.transport.reconnect();
    }
    Ok(())
}

/// Bootstraps the cluster, with this node as its only member.
async fn bootstrap(inner: &Inner) -> Result<(), StartError> {
    let config = inner.settings.config.clone();
    let raft = inner.raft.control().raft();
    let formed = raft
        .expect("invariant: `open_control` has opened Raft")
        .initialize(config, inner.local.spec.clone(), inner.clock.wall())
        .await;
    formed.map_err(control_error)?;
    record_bootstrap(inner).await
}

/// Records the application's versions and the write policy in the log of a new cluster. If it is
/// secured, also the CA and the first token.
pub(super) async fn record_bootstrap(inner: &Inner) -> Result<(), StartError> {
    // Log the absolute path, because a relative path may have resolved to a different directory
    // than at the last start.
    let directory = inner.settings.directory.path();
    let directory = std::path::absolute(&directory).unwrap_or(directory);
    tracing::info!(
        "bootstrapped a new cluster, because the data directory {} was empty",
        directory.display()
    );
    let mut report = inner.settings.application.clone();
    if !report.versions.is_empty() {
        // A new cluster has no earlier version to roll back to, so there is no reason to hold the
        // version.
        report.holds_version = false;
        let command = Command::ReportApplication {
            node: inner.raft.control().raft_id(),
            incarnation: inner.local.spec.incarnation,
            report,
            at: inner.clock.wall(),
        };
        inner.raft.propose(command).await.map_err(control_error)?;
    }
    let policy = &inner.settings.requested.policy;
    if !policy.is_empty() {
        let command = Command::UpdatePolicy {
            policy: policy.clone(),
            change: ConfigChange::default(),
            at: inner.clock.wall(),
            by: None,
        };
        inner.raft.propose(command).await.map_err(control_error)?;
    }
    let recorded = inner.security.record_bootstrap().await;
    recorded.map_err(control_error)
}

pub(super) fn control_error(source: impl Into<Box<dyn Error + Send + Sync>>) -> StartError {
    StartError::Control {
        source: source.into(),
    }
}
