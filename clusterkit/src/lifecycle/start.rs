//! From options to a running node: open, bind, find the cluster, then form, join or resume.
//!
//! Order matters: the node writes nothing before its options are checked and its port is bound, and
//! proposes nothing before it knows which member its data directory belongs to.
//! `clusterkit_core::member::joining` decides whether a node forms a cluster, joins one, or must
//! not run. `seeds.rs` asks the other nodes.

mod reminder;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::command::Rejected;
use clusterkit_core::control::ControlPlane;
use clusterkit_core::coordinator::Coordinator;
use clusterkit_core::id::{ClusterId, DiskId, Incarnation, RaftId};
use clusterkit_core::member::joining::{ClusterSearch, Next, Peer, Rules};
use clusterkit_core::member::{
    IDENTIFY_LIMIT, Input, Member, MemberSettings, Participation, RETURN_LIMIT, ROUND_PAUSE,
};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::text::clean;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::server::RunningServer;
use clusterkit_http::transport::HttpTransport;
use clusterkit_raft::storage::{Identity, RedbStorage, Storage, StorageError};
use clusterkit_raft::transport::Transport;
use clusterkit_raft::{RaftControlPlane, RaftOptions, Rejoin, is_recovery_ordered, recover};
use tokio::sync::mpsc;

use crate::config::address::{self, HostPort};
use crate::config::environment::{Environment, WallOf};
use crate::config::options::Settings;
use crate::error::{JoinError, StartError};
use crate::lifecycle::join::{ask_admission, refused, wanted};
use crate::lifecycle::timing::Steps;
use crate::member::driver;
use crate::member::handle::INBOX;
use crate::member::inner::Inner;
use crate::member::local::Phase;
use crate::member::peer_addresses::Routes;
use crate::ownership::store_label;
use crate::rt::runtime::Runtimes;
use crate::rt::tasks::Task;
use crate::security::credentials::Credentials;
use crate::security::external_cert;
use crate::service::bind::{self, copy_of};
use crate::service::server;

use reminder::Reminder;

/// How long a restarted node tries to announce itself during its start. After that, it tries in the
/// background.
const ANNOUNCE_AT_START: Duration = Duration::from_secs(2);

/// How long a node asks one cluster for admission before it looks for other clusters again.
const ADMISSION_LIMIT: Duration = Duration::from_secs(8);

/// How long other nodes have at least for their answers, also when the time to join is nearly over.
const LEAST_ROUND: Duration = Duration::from_millis(300);

/// A node that has started: its state, its server, and the task that drives its part in the cluster.
type Started = (Arc<Inner>, RunningServer, Task<()>);

/// The reason why a start ended before the node was a member.
enum Ended {
    /// The node cannot start.
    Failed(StartError),
    /// The node starts again and joins, after its directory has forgotten a part of its identity.
    Anew(Forget),
    /// The node starts again on its directory as it is.
    Again,
}

/// The part of its identity that a directory forgets, besides its membership.
enum Forget {
    /// Nothing more: the node joins the same cluster again.
    Member,
    /// The cluster that this node formed and then abandoned. The addresses belong to the cluster
    /// that other nodes formed.
    Cluster(Vec<Arc<str>>),
    /// Its disk id, which this new one replaces. The directory is an old copy, so its log lacks
    /// entries that the member has acknowledged.
    Disk(DiskId),
}

impl From<StartError> for Ended {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Join(JoinError::Dismissed { reason }) => {
                tracing::info!(
                    %reason,
                    "the cluster does not have the member of this data directory any more: joining as a new node"
                );
                Self::Anew(Forget::Member)
            }
            error => Self::Failed(error),
        }
    }
}

/// Opens the storage, binds the port, and makes the node a member.
pub(crate) async fn start(settings: Settings, runtimes: Runtimes) -> Result<Started, StartError> {
    let storage = open_storage(&settings).await?;
    let started = start_on(&storage, &settings, &runtimes).await;
    if started.is_err() {
        storage.close();
    }
    started
}

/// Starts the node on its open storage. Starts it again if the directory has to forget something
/// first.
async fn start_on(
    storage: &Arc<dyn Storage>,
    settings: &Settings,
    runtimes: &Runtimes,
) -> Result<Started, StartError> {
    let mut known = Vec::new();
    loop {
        let opened = open(
            settings.clone(),
            runtimes.clone(),
            Arc::clone(storage),
            known,
        )
        .await;
        let forget = match opened {
            Ok(started) => return Ok(started),
            Err(Ended::Failed(error)) => return Err(error),
            Err(Ended::Anew(forget)) => forget,
            Err(Ended::Again) => {
                known = Vec::new();
                continue;
            }
        };
        let forgotten = forget_member(&**storage, forget);
        known = forgotten.map_err(|source| StartError::Storage {
            path: storage.location(),
            source: Box::new(source),
        })?;
    }
}

/// Removes the membership from the data directory. Returns further addresses at which to look for
/// members.
fn forget_member(storage: &dyn Storage, forget: Forget) -> Result<Vec<Arc<str>>, StorageError> {
    let Some(mut identity) = Identity::load(storage)? else {
        return Ok(Vec::new());
    };
    // The log first: after a crash in between, the identity still names the member, and the next
    // start forgets it again.
    RaftControlPlane::forget_member(storage)?;
    if let Forget::Disk(_) = forget {
        Credentials::renew_key(storage).map_err(|error| StorageError::damaged(storage, error))?;
    }
    identity.raft_id = None;
    identity.settled = false;
    let known = match forget {
        Forget::Member => Vec::new(),
        Forget::Cluster(others) => {
            identity.cluster = None;
            identity.members.clear();
            others
        }
        Forget::Disk(new) => {
            identity.disk = new;
            Vec::new()
        }
    };
    identity.save(storage)?;
    Ok(known)
}

async fn open(
    mut settings: Settings,
    runtimes: Runtimes,
    storage: Arc<dyn Storage>,
    mut known: Vec<Arc<str>>,
) -> Result<Started, Ended> {
    let at_storage = |source: StorageError| StartError::Storage {
        path: storage.location(),
        source: Box::new(source),
    };
    let mut identity = Identity::load(&*storage).map_err(at_storage)?;
    if let Some(identity) = &mut identity {
        if identity.cluster.is_none() {
            // An earlier start with another id failed before it reached a cluster.
            identity.node = settings.id.clone();
        } else if clean(identity.node.as_str()) == settings.id.as_str() {
            // The member may have joined with quotes around its id.
            settings.id = identity.node.clone();
        }
        identity
            .check(&*storage, &settings.id, None)
            .map_err(at_storage)?;
    }
    let credentials = Credentials::of(&settings, &storage, identity.as_ref())?;
    external_cert::show(&settings, credentials.as_deref()).map_err(StartError::Config)?;
    if let Some(credentials) = &credentials {
        settings.environment.network = credentials.over(&settings.environment.network);
    }
    let environment = settings.environment.clone();
    let Environment {
        network, entropy, ..
    } = &environment;
    let transport = HttpTransport::over(network, &ClientLimits::default());
    let disk = identity.as_ref().map(|identity| identity.disk);
    let server = bind::bind(&settings, &transport, &*storage, disk).await?;
    let server = bind::add_peer_port(server, &settings, credentials.is_some()).await;
    let mut identity = identity
        .unwrap_or_else(|| Identity::new(settings.id.clone(), DiskId::from_bytes(entropy.id())));
    let last = identity.active;
    identity.incarnation = identity.incarnation.next(entropy.number());
    // The label is written before the start is counted. Otherwise, after a crash in between, the
    // store would look like an old copy.
    let store = store_label::renew(&settings, &identity).await?;
    identity.save(&*storage).map_err(at_storage)?;

    let mut spec = spec(&settings, &identity, server.local_addr().port())?;
    spec.store = store;
    spec.key = credentials.as_ref().map(|it| it.key().id());
    let is_self = |peer: &&Peer| peer.disk == identity.disk;
    let original = identity.members.iter().find(is_self).cloned();
    let others = identity.members.iter().filter(|peer| !is_self(peer));
    known.extend(others.map(|peer| Arc::clone(&peer.address)));
    let joining = search(&settings, &identity, &spec, last, environment.clock.now());
    let joining = joining.used_by(original).knowing(known);
    let inner = Arc::new(Inner::new(
        settings,
        runtimes,
        spec,
        Arc::clone(&storage),
        credentials,
        Arc::new(Routes::new(transport)),
        identity.clone(),
        joining,
    ));
    let server = server::serve(server, &inner);
    let mut steps = Steps::begin(&inner.clock);
    let became = match (identity.cluster, identity.raft_id) {
        (Some(cluster), Some(raft_id)) => come_back(&inner, cluster, raft_id, &mut steps).await,
        _ => enter(&inner, &mut steps).await,
    };
    let (became, driver) = match became {
        Ok(driver) => (settle(&inner, &mut steps).await, Some(driver)),
        Err(ended) => (Err(ended), None),
    };
    match (became, driver) {
        (Ok(()), Some(driver)) => {
            steps.log();
            warn_of_untrimmed_zones(&inner);
            if inner.settings.catch_signals
                && let Err(error) = inner.signals.catch()
            {
                tracing::warn!(%error, "cannot catch signals yet");
            }
            Ok((inner, server, driver))
        }
        (became, driver) => {
            let ended = became.err();
            let ended = ended.expect("invariant: a member has a driver");
            inner.local.stop.cancel();
            if let Some(mut driver) = driver {
                driver.join().await;
            }
            if let Some(control) = inner.raft.try_control() {
                control.shutdown().await;
            }
            server.shutdown(Duration::ZERO).await;
            Err(ended)
        }
    }
}

/// A member keeps its zone over a restart. If that is `"east"` with the quotes, a new node in `east` is in another zone.
fn warn_of_untrimmed_zones(inner: &Inner) {
    let view = inner.view();
    if let Some(node) = view.state.nodes().find(|it| clean(&it.zone) != &*it.zone) {
        let (id, zone, trimmed) = (&node.id, &node.zone, clean(&node.zone));
        tracing::warn!(
            "zone {zone:?} differs from {trimmed:?}: run `clusterkit set {id} --zone {trimmed:?}`"
        );
    }
}

/// Creates the search of this process for its cluster.
fn search(
    settings: &Settings,
    identity: &Identity,
    spec: &NodeSpec,
    last: Incarnation,
    now: clusterkit_core::time::Instant,
) -> ClusterSearch {
    let me = Peer {
        node: identity.node.clone(),
        disk: identity.disk,
        incarnation: identity.incarnation,
        raft_id: identity.raft_id,
        address: Arc::from(spec.peer_address()),
    };
    let rules = Rules {
        expect: settings.expect,
        bootstrap: settings.bootstrap,
        cluster_name: settings.fixed.cluster_name.clone(),
    };
    ClusterSearch::new(me, last, identity.cluster, identity.settled, rules, now)
}

async fn open_storage(settings: &Settings) -> Result<Arc<dyn Storage>, StartError> {
    if let Some(storage) = &settings.storage {
        return Ok(Arc::clone(storage));
    }
    let directory = Arc::clone(&settings.directory);
    let failed = |source: Box<dyn std::error::Error + Send + Sync>| StartError::Storage {
        path: settings.directory.path(),
        source,
    };
    match settings
        .environment
        .execution
        .run(move || RedbStorage::open_in(directory))
        .await
    {
        Ok(Ok(storage)) => Ok(Arc::new(storage)),
        Ok(Err(error)) => Err(failed(Box::new(error))),
        Err(panicked) => Err(failed(panicked.into())),
    }
}

/// Returns the record that this process announces, with `port` in its address.
fn spec(settings: &Settings, identity: &Identity, port: u16) -> Result<NodeSpec, StartError> {
    let mut listen = settings.listen.clone();
    listen.port = port;
    let advertise = match &settings.advertise {
        Some(advertise) => advertise.clone(),
        None => address::advertised(&listen, &settings.seeds, &*settings.environment.network),
    };
    let mut spec = NodeSpec::new(settings.id.clone(), identity.disk, &advertise.to_string());
    spec.incarnation = identity.incarnation;
    spec.name = Arc::from(settings.name.as_str());
    let told = |address: &HostPort| address.clone().on(&advertise.host).to_string();
    spec.peer_address = settings.peer_address.as_ref().map(|it| Arc::from(told(it)));
    let services = settings.services.iter();
    let services = services.map(|(name, address)| (name.clone(), told(address)));
    spec.services = Arc::new(services.collect());
    spec.zone = Arc::from(settings.zone.as_str());
    spec.weight = settings.weight;
    spec.feature_level = settings.feature_level;
    spec.validate().map_err(StartError::Config)?;
    Ok(spec)
}

/// Resumes the membership that this directory belongs to, unless another process runs on a copy of
/// the directory.
async fn come_back(
    inner: &Arc<Inner>,
    cluster: ClusterId,
    raft_id: RaftId,
    steps: &mut Steps,
) -> Result<Task<()>, Ended> {
    // A node that answers is not given up.
    let limit = match is_recovery_ordered(&*inner.local.storage) {
        Ok(true) => IDENTIFY_LIMIT,
        _ => RETURN_LIMIT,
    };
    loop {
        inner.discovery.ask_around(limit, &BTreeSet::new()).await;
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(false, now);
        match next {
            Next::Copy(original) => return Err(copy_of(&*inner.local.storage, &original).into()),
            Next::Abandon => return Err(abandon(inner)),
            Next::GivenUp(member) => {
                let reason = format!(
                    "the cluster lost its majority and went on without this node, says node `{}`",
                    member.node
                );
                return Err(StartError::Join(JoinError::Removed { reason }).into());
            }
            Next::Return | Next::Outdated => {
                match inner.discovery.rejoin((cluster, raft_id), &next).await? {
                    None => break,
                    Some(Rejoin::NoQuorum) => {}
                    Some(Rejoin::SameMember(_)) => return Err(Ended::Again),
                    Some(Rejoin::NewMember) => {
                        let disk = DiskId::from_bytes(inner.settings.environment.entropy.id());
                        return Err(Ended::Anew(Forget::Disk(disk)));
                    }
                }
            }
            next => tracing::debug!(?next, "looking for another process of this node"),
        }
    }
    steps.ended("asking the known members");
    remember(inner, cluster, raft_id)?;
    begin_generation(inner, raft_id)?;
    open_control(inner, cluster, raft_id).await?;
    steps.ended("opening the log");
    let view = inner.view();
    if raft_id == RaftId::BOOTSTRAP && view.state.cluster().is_none() {
        // The previous process died while it formed the cluster, so no other node can have joined.
        form(inner).await?;
    }
    let (given, current) = (inner.local.spec.feature_level, view.state.feature_level());
    if given < current {
        // The log in its own directory already shows that the cluster uses features that this node
        // does not announce.
        let id = inner.local.spec.id.clone();
        let reason = Rejected::OlderFeatureLevel { id, given, current }.to_string();
        return Err(StartError::Join(JoinError::OlderFeatureLevel { reason }).into());
    }
    Ok(take_part(inner, cluster, raft_id, false)?)
}

/// Goes on without the nodes that an operator has given up, if there are any.
fn begin_generation(inner: &Inner, me: RaftId) -> Result<(), StartError> {
    let now = inner.clock.now();
    let answers = |node| inner.discovery.search().has_met(node, now);
    let recovered =
        recover(&*inner.local.storage, me, answers).map_err(|source| StartError::Storage {
            path: inner.local.storage.location(),
            source: Box::new(source),
        })?;
    let Some((before, after)) = recovered else {
        return Ok(());
    };
    let gone = before.nodes().filter(|it| after.node(it.raft_id).is_none());
    let gone: Vec<&str> = gone.map(|node| node.id.as_str()).collect();
    let lost = before.without_complete_copy(|node| after.node(node).is_some());
    tracing::warn!(
        without = gone.join(", "),
        partitions_with_lost_writes = lost.len(),
        "the cluster goes on in a new generation"
    );
    Ok(())
}

/// Looks for a cluster, and forms or joins one.
async fn enter(inner: &Arc<Inner>, steps: &mut Steps) -> Result<Task<()>, Ended> {
    let settings = &inner.settings;
    let may_form = settings.bootstrap != Some(false) && inner.local.cluster().is_none();
    if settings.seeds.is_empty() && !may_form && inner.local.identity().members.is_empty() {
        return Err(Ended::Failed(StartError::NothingToJoin {
            node: settings.id.clone(),
        }));
    }
    let begun = inner.clock.now();
    let mut reminder = Reminder::default();
    let mut pause = ROUND_PAUSE.0;
    let (mut admission, mut unverified) = (None, None::<String>);
    loop {
        // A node that expects others waits for them without a limit.
        let left = match settings.expect {
            0 | 1 => (begun + settings.join_timeout).saturating_since(inner.clock.now()),
            _ => Duration::MAX,
        };
        // Also the last round tells why the node does not get in, not only that its time is over.
        let round = left.max(LEAST_ROUND);
        let silent = inner
            .discovery
            .ask_around(IDENTIFY_LIMIT.min(round), &BTreeSet::new())
            .await;
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(false, now);
        let why = match next {
            Next::Form => {
                steps.ended("looking for a cluster");
                let cluster = ClusterId::from_bytes(settings.environment.entropy.id());
                if let Some(credentials) = &inner.security.credentials {
                    let address = HostPort::parse("address", &inner.local.spec.address);
                    let host = address.map_or_else(|_| String::from("localhost"), |it| it.host);
                    let founded = credentials.found(cluster, &[&host, "localhost"]);
                    founded.map_err(|source| StartError::Keys {
                        source: Box::new(source),
                    })?;
                    inner.transport.reconnect();
                }
                remember(inner, cluster, RaftId::BOOTSTRAP)?;
                open_control(inner, cluster, RaftId::BOOTSTRAP).await?;
                form(inner).await?;
                steps.ended("forming a new one");
                return Ok(take_part(inner, cluster, RaftId::BOOTSTRAP, true)?);
            }
            Next::Copy(original) => return Err(copy_of(&*inner.local.storage, &original).into()),
            Next::Join(through) => {
                let limit = ADMISSION_LIMIT.min(round);
                // On new connections, a secured cluster introduces its authority. The leader is recognised by it.
                inner.transport.reconnect();
                match ask_admission(inner, through.clone(), limit).await {
                    // Without a certificate, the node asks again: the cluster then returns the same member.
                    Ok((cluster, raft_id)) => {
                        match inner.security.first_certificate(&through).await {
                            Ok(()) => {
                                steps.ended("looking for a cluster and being admitted");
                                remember(inner, cluster, raft_id)?;
                                open_control(inner, cluster, raft_id).await?;
                                return Ok(take_part(inner, cluster, raft_id, false)?);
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
                    Err(JoinError::Unverified { reason }) if is_transient(&reason) => {
                        unverified.insert(reason).clone()
                    }
                    Err(error) => return Err(StartError::Join(error).into()),
                }
            }
            Next::Wait(why) => why,
            next => format!("{next:?}"),
        };
        reminder.waits(inner, &why);
        tokio::time::sleep(pause.min(left)).await;
        if left <= pause {
            if let Some(reason) = unverified {
                return Err(StartError::Join(JoinError::Unverified { reason }).into());
            }
            let silent = silent.into_iter();
            let attempts = silent.map(|(address, reason)| format!("{address}: {reason}"));
            let attempts = admission.unwrap_or_else(|| attempts.chain([why]).collect());
            return Err(Ended::Failed(StartError::Join(JoinError::Timeout {
                after: settings.join_timeout,
                attempts,
            })));
        }
        pause = (pause * 2).min(ROUND_PAUSE.1);
    }
}

/// Returns whether the leader may verify the announced address at a later attempt: a name may resolve late, or still lead
/// to another node. Leaders of all releases refuse a copied data directory with the same code, so only the text differs.
fn is_transient(unverified: &str) -> bool {
    !unverified.contains("a copy of the data directory")
}

/// Starts the task that drives the part of this node in its cluster. `has_formed`: whether this
/// process has just formed the cluster, so that there is no earlier leader.
fn take_part(
    inner: &Arc<Inner>,
    cluster: ClusterId,
    me: RaftId,
    has_formed: bool,
) -> Result<Task<()>, StartError> {
    let settings = &inner.settings;
    let coordinator = Coordinator::new(settings.timing.detector).map_err(StartError::Config)?;
    let mut coordinator = coordinator
        .with_strategy(Arc::clone(&settings.strategy))
        .with_process(inner.local.spec.incarnation);
    coordinator.expect(settings.expect);
    // Nodes that name each other as seeds are mostly started together.
    coordinator.expect_soon(settings.seeds.len());
    if has_formed {
        coordinator.leases().found();
    }
    let seeds = settings.seeds.iter();
    let part = MemberSettings {
        cluster,
        me,
        spec: inner.local.spec.clone(),
        wanted: wanted(inner),
        farewell: inner.ownership.found_farewell(),
        timing: settings.timing.leases,
        seeds: seeds.map(|seed| Arc::from(seed.to_string())).collect(),
    };
    let mut member = Member::new(part, coordinator);
    let (sender, inbox) = mpsc::channel(INBOX);
    let first = inner.member.inbox.set(sender).is_ok();
    assert!(first, "invariant: a process takes part in one cluster");
    // Members found later arrive through the inbox.
    for peer in inner.transport.all_found() {
        member.handle(Input::Found(peer), inner.time());
    }
    inner.local.set_phase(Phase::Announcing);
    let driving = driver::run(Arc::clone(inner), member, inbox);
    Ok(Task::spawn_on(&inner.runtimes.node, driving))
}

/// Waits until this process takes part in a settled cluster, and until the log shows it. Gives up the
/// latter when no leader answers: then the node announces itself later.
async fn settle(inner: &Inner, steps: &mut Steps) -> Result<(), Ended> {
    agree(inner).await?;
    steps.ended("agreeing on one cluster");
    inner.member.tell(Input::Settled).await;
    let taking_part = async {
        announced(inner).await?;
        steps.ended("announcing the process");
        catch_up(inner).await?;
        steps.ended("receiving the log");
        Ok(())
    };
    tokio::select! {
        biased;
        reverted = inner.discovery.until_reverted() => Err(reverted.map_or_else(Ended::Failed, |()| Ended::Again)),
        taken_part = taking_part => taken_part,
        () = inner.discovery.keep_in_touch() => Ok(()),
    }
}

/// Waits until the log shows this process, or refuses it. Returns after [`ANNOUNCE_AT_START`] in any
/// case.
async fn announced(inner: &Inner) -> Result<(), StartError> {
    let mut news = inner.member.changes.subscribe();
    let announcing = async {
        loop {
            if let Some(member) = &*inner.member.published.load() {
                let refusal = match &member.status {
                    Participation::Member => return Ok(()),
                    Participation::Left | Participation::Superseded => Some(JoinError::Removed {
                        reason: format!("{} is no member any more", inner.local.spec.id),
                    }),
                    Participation::Refused(refusal, reason) => {
                        Some(refused(*refusal, reason.clone()))
                    }
                    Participation::Announcing => {
                        let refused_now = member.refused.clone();
                        refused_now.map(|(refusal, reason)| refused(refusal, reason))
                    }
                };
                match refusal {
                    None | Some(JoinError::Refused { .. }) => {}
                    Some(JoinError::Unverified { reason }) if is_transient(&reason) => {}
                    Some(error) => return Err(StartError::Join(error)),
                }
            }
            // The sender lives as long as `inner`.
            let _ = news.changed().await;
        }
    };
    let announced = tokio::time::timeout(ANNOUNCE_AT_START, announcing).await;
    announced.unwrap_or_else(|_| {
        tracing::info!("no leader has accepted this start yet: it will be announced later");
        Ok(())
    })
}

/// Waits until the new cluster is final, which means that its nodes will not abandon it for another
/// one. Returns at once unless a number of nodes is expected.
async fn agree(inner: &Inner) -> Result<(), Ended> {
    let mut reminder = Reminder::default();
    let mut pause = ROUND_PAUSE.0;
    while !inner.local.identity().settled {
        let is_alone = || {
            let founded = inner.local.raft_id() == Some(RaftId::BOOTSTRAP);
            founded && inner.view().state.nodes().len() <= 1
        };
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(is_alone(), now);
        match next {
            Next::Settled => {
                let mut identity = inner.local.identity();
                identity.settled = true;
                save(inner, identity)?;
                return Ok(());
            }
            Next::Abandon => {
                let was_alone = is_alone();
                inner.member.tell(Input::Admits(false)).await;
                // After this barrier, every node that was admitted earlier is visible here.
                let _ = inner.raft.control().read_barrier().await;
                if is_alone() == was_alone {
                    return Err(abandon(inner));
                }
                inner.member.tell(Input::Admits(true)).await;
            }
            Next::Wait(why) => reminder.waits(inner, &why),
            next => tracing::debug!(?next, "waiting for the cluster to settle"),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(ROUND_PAUSE.1);
        inner
            .discovery
            .ask_around(IDENTIFY_LIMIT, &BTreeSet::new())
            .await;
    }
    Ok(())
}

/// Records in the data directory that this node has left. The directory keeps the cluster id and
/// the members, so that the next process can join them as a new node.
pub(crate) fn note_departure(storage: &dyn Storage) -> Result<(), StorageError> {
    forget_member(storage, Forget::Member).map(|_| ())
}

fn abandon(inner: &Inner) -> Ended {
    let now = inner.clock.now();
    let others = inner.discovery.search().members_met(now);
    tracing::info!(
        ?others,
        "other nodes have formed another cluster: joining that one"
    );
    Ended::Anew(Forget::Cluster(others))
}

/// Waits until this node has applied its own admission. The log index of the admission is its
/// `raft_id`.
async fn catch_up(inner: &Inner) -> Result<(), StartError> {
    let limit = inner.settings.join_timeout;
    let control = inner.raft.control();
    let raft_id = control.raft_id();
    let applying = async {
        let mut view = control.view();
        while view.state.applied().0 < raft_id.0 {
            view = control.changed(view.version).await;
        }
        view
    };
    match tokio::time::timeout(limit, applying).await {
        Ok(view) if inner.local.was_removed(&view) => Err(StartError::Join(JoinError::Removed {
            reason: format!("{} was removed while it joined", inner.local.spec.id),
        })),
        Ok(_) => Ok(()),
        Err(_) => Err(StartError::Join(JoinError::Timeout {
            after: limit,
            attempts: vec![String::from(
                "the cluster admitted this node, but did not send it the log in time",
            )],
        })),
    }
}

/// Records in the data directory that it belongs to the member `raft_id` of `cluster`.
fn remember(inner: &Inner, cluster: ClusterId, raft_id: RaftId) -> Result<(), StartError> {
    let mut identity = inner.local.identity();
    identity.cluster = Some(cluster);
    identity.raft_id = Some(raft_id);
    identity.active = identity.incarnation;
    save(inner, identity)
}

fn save(inner: &Inner, identity: Identity) -> Result<(), StartError> {
    identity
        .save(&*inner.local.storage)
        .map_err(|source| StartError::Storage {
            path: inner.local.storage.location(),
            source: Box::new(source),
        })?;
    inner.local.set_identity(identity);
    Ok(())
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
    options.execution = inner.settings.environment.execution;
    options.wall_clock = Arc::new(WallOf(Arc::clone(&inner.clock)));
    let transport: Arc<dyn Transport> = Arc::<Routes>::clone(&inner.transport);
    let opened = RaftControlPlane::open(Arc::clone(&inner.local.storage), transport, options).await;
    let control = opened.map_err(|source| StartError::Control {
        source: Box::new(source),
    })?;
    let control = Arc::new(control);
    if let Some(credentials) = &inner.security.credentials {
        credentials.follow(Arc::clone(&control));
    }
    inner.raft.set_control(control);
    inner.discovery.search().belongs(cluster, raft_id);
    Ok(())
}

/// Forms the cluster, with this node as its only member.
async fn form(inner: &Inner) -> Result<(), StartError> {
    let config = inner.settings.config.clone();
    let formed = inner
        .raft
        .control()
        .initialize(config, inner.local.spec.clone(), inner.clock.wall())
        .await;
    formed.map_err(|source| StartError::Control {
        source: Box::new(source),
    })?;
    let secured = inner.security.secure_founded().await;
    secured.map_err(|reason| StartError::Control {
        source: reason.into(),
    })
}
