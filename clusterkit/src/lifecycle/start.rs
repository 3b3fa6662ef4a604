//! From options to a running node: opens the storage, binds the ports, and builds the parts of the
//! node.
//!
//! `membership.rs` (on Raft) or `external.rs` then resumes, bootstraps or joins, and `settle.rs`
//! waits for the cluster. Order matters: the node writes nothing before its options are validated
//! and its port is bound, and proposes nothing before it knows which member its data directory
//! belongs to.

mod checks;
mod external;
mod floor;
mod membership;
mod outcome;
mod retries;
mod settle;

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::storage::{Identity, Storage, StorageError};
use clusterkit_base::tasks::Task;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::id::{DiskId, Incarnation, NodeId};
use clusterkit_core::member::joining::{ClusterSearch, LISTEN, Peer, Rules};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::text::{canonical_name, shell_word};
use clusterkit_http::server::RunningServer;
use clusterkit_raft::storage::RedbStorage;

use crate::config::address::{self, HostPort};
use crate::config::environment::Environment;
use crate::config::options::Settings;
use crate::config::profile::Profile;
use crate::error::StartError;
use crate::lifecycle::aside::{report_aside, set_aside};
use crate::lifecycle::directory::remember_refusal;
use crate::lifecycle::identity::{claim_for_control_plane, forget_member};
use crate::lifecycle::timing::Steps;
use crate::member::peer_addresses::Routes;
use crate::member::store_label;
use crate::node::inner::Inner;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::runtime::Runtimes;
use crate::security::credentials::Credentials;
use crate::security::external_cert;
use crate::service::{bind, server};

use checks::{check_cluster_is_named, check_store_is_declared, check_store_is_moved};
use membership::{bootstrap_or_join, resume};
use outcome::Aborted;
use settle::settle;

/// A node that has started: its state, its server, and the task that drives its part in the
/// cluster.
type Started = (Arc<Inner>, RunningServer, Task<()>);

/// Opens the storage, binds the port, and makes the node a member.
pub(crate) async fn start(settings: Settings, runtimes: Runtimes) -> Result<Started, StartError> {
    settings.check_directory()?;
    check_store_is_declared(&settings)?;
    let storage = open_storage(&settings).await?;
    let started = start_on(&storage, &settings, &runtimes).await;
    if started.is_err() {
        storage.close();
    }
    started
}

/// Starts the node on its open storage. Repeats the start if the data directory first has to forget
/// a part of its identity.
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
            Ok(started) => {
                if let Err(error) = report_aside(&started.0, &*settings.directory).await {
                    tracing::warn!(%error, "could not check for data that was set aside");
                }
                return Ok(started);
            }
            Err(Aborted::Failed(error)) => return Err(error),
            Err(Aborted::JoinAsNew(forget)) => forget,
            Err(Aborted::Retry) => {
                known = Vec::new();
                continue;
            }
        };
        known = forget_member(&**storage, forget).map_err(|source| StartError::Storage {
            path: storage.location(),
            source: Box::new(source),
        })?;
    }
}

async fn open(
    mut settings: Settings,
    runtimes: Runtimes,
    storage: Arc<dyn Storage>,
    mut known: Vec<Arc<str>>,
) -> Result<Started, Aborted> {
    let at_storage = |source: StorageError| StartError::Storage {
        path: storage.location(),
        source: Box::new(source),
    };
    let mut identity = Identity::load(&*storage).map_err(at_storage)?;
    if settings.generates_id {
        let generated = || {
            NodeId::new(format!(
                "node-{:08x}",
                settings.environment.entropy.number() & 0xffff_ffff
            ))
        };
        let known = identity.as_ref().map(|identity| Ok(identity.node.clone()));
        settings.id = known
            .unwrap_or_else(generated)
            .map_err(StartError::Config)?;
    }
    if let Some(identity) = &mut identity {
        if identity.cluster.is_none() {
            // An earlier start with another id failed before it reached a cluster.
            identity.node = settings.id.clone();
        } else if canonical_name(identity.node.as_str()) == settings.id.as_str() {
            // The member may have joined with quotes around its id.
            settings.id = identity.node.clone();
        }
        identity
            .check(&*storage, &settings.id, None)
            .map_err(at_storage)?;
    }
    if identity
        .as_ref()
        .is_none_or(|identity| identity.cluster.is_none())
    {
        check_cluster_is_named(&settings)?;
    }
    let clock = Arc::new(ClusterClock::new(settings.environment.clock));
    settings.environment.clock = Arc::clone(&clock) as _;
    let credentials = Credentials::of(&settings, &storage, identity.as_ref())?;
    external_cert::load(&settings, credentials.as_deref()).map_err(StartError::Config)?;
    if let Some(credentials) = &credentials {
        settings.environment.network = credentials.over(&settings.environment.network);
    }
    let environment = settings.environment.clone();
    let Environment {
        network, entropy, ..
    } = &environment;
    let transport = Routes::new(&settings.peer_transport, network);
    let disk = identity.as_ref().map(|identity| identity.disk);
    let server = bind::bind(&settings, &*storage, disk).await?;
    let server = bind::add_peer_port(server, &settings, credentials.is_some()).await;
    claim_for_control_plane(&*storage, identity.as_ref(), settings.control_plane_name())?;
    let mut identity = identity
        .unwrap_or_else(|| Identity::new(settings.id.clone(), DiskId::from_bytes(entropy.id())));
    let last = identity.active;
    identity.incarnation = identity.incarnation.next(entropy.number());
    // The label is written before the new incarnation is saved. Otherwise, after a crash in
    // between, the store would look stale.
    let store = store_label::renew(&settings, &identity).await?;
    identity.save(&*storage).map_err(at_storage)?;

    let mut spec = spec(&settings, &identity, server.local_addr().port())?;
    let server = bind::add_inbox(server, &settings.peer_transport, spec.peer_address()).await?;
    spec.store = store;
    check_store_is_moved(&settings, store)?;
    spec.key = credentials
        .as_ref()
        .map(|credentials| credentials.key().id());
    let is_self = |peer: &&Peer| peer.disk == identity.disk;
    let original = identity.members.iter().find(is_self).cloned();
    let has_moved = original
        .as_ref()
        .is_some_and(|last| *last.address != *spec.peer_address());
    let others = identity.members.iter().filter(|peer| !is_self(peer));
    known.extend(others.map(|peer| Arc::clone(&peer.address)));
    let joining = search(&settings, &identity, &spec, last, environment.clock.now());
    let joining = joining.used_by(original).knowing(known);
    let inner = Arc::new(Inner::new(
        settings,
        clock,
        runtimes,
        spec,
        Arc::clone(&storage),
        credentials,
        Arc::new(transport),
        identity.clone(),
        joining,
    ));
    let server = server::serve(server, &inner);
    let mut steps = Steps::begin(&inner.clock);
    let became = match (
        &inner.settings.engine,
        identity.cluster.zip(identity.raft_id),
    ) {
        (Some(engine), _) => external::enter(&inner, &**engine, &mut steps).await,
        (None, Some((cluster, raft_id))) => resume(&inner, cluster, raft_id, &mut steps).await,
        (None, None) => bootstrap_or_join(&inner, &mut steps).await,
    };
    let (became, driver) = match became {
        Ok(driver) => (settle(&inner, &mut steps).await, Some(driver)),
        Err(ended) => (Err(ended), None),
    };
    let became = became.and_then(|()| Ok(set_aside(&inner).map_err(at_storage)?));
    match (became, driver) {
        (Ok(()), Some(driver)) => {
            steps.log();
            warn_of_untrimmed_zones(&inner);
            warn_of_unsafe_settings(&inner);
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
            if let Aborted::Failed(error) = &ended {
                remember_refusal(&inner, error, has_moved);
            }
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

/// Adds a warning to the status for settings that can make a healthy cluster stop serving.
fn warn_of_unsafe_settings(inner: &Inner) {
    let settings = &inner.settings;
    if settings.engine.is_some() && settings.timing.leases == Profile::Fast.timing().leases {
        inner.notices.warn(
            "the profile `fast` has leases that are shorter than an election of the control \
             plane, so each election stops all primaries: set CLUSTERKIT_PROFILE=lan",
        );
    }
}

/// Warns of a zone name that has stray quotes or white space. A member keeps its zone across
/// restarts. If that zone is `"east"` including the quotes, a new node in `east` counts as being in
/// another zone.
fn warn_of_untrimmed_zones(inner: &Inner) {
    let view = inner.view();
    if let Some(node) = view
        .state
        .nodes()
        .find(|node| canonical_name(&node.zone) != &*node.zone)
    {
        let id = &node.id;
        let zone = &node.zone;
        let trimmed = canonical_name(&node.zone);
        tracing::warn!(
            "zone {zone:?} differs from {trimmed:?}: run `clusterkit set {} --zone {}`",
            shell_word(id.as_str()),
            shell_word(trimmed)
        );
    }
}

/// Creates the `ClusterSearch` with which this process looks for its cluster.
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
    // If the operating system has just chosen the port, no cluster can know this node's address.
    let has_known_address = settings.listen.port != 0
        || settings.advertise.is_some()
        || settings.peer_address.is_some();
    let rules = Rules {
        expect: settings.expect,
        listens: has_known_address && settings.join_timeout > 2 * LISTEN,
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
    spec.name = Arc::from(settings.name());
    let told = |address: &HostPort| address.clone().on(&advertise.host).to_string();
    spec.peer_address = settings
        .peer_address
        .as_ref()
        .map(|address| Arc::from(told(address)));
    let services = settings.services.iter();
    let services = services.map(|(name, address)| (name.clone(), told(address)));
    spec.services = Arc::new(services.collect_tree());
    spec.zone = Arc::from(settings.zone.as_str());
    spec.weight = settings.requested.weight.unwrap_or(spec.weight);
    spec.feature_level = settings.feature_level;
    spec.validate().map_err(StartError::Config)?;
    Ok(spec)
}
