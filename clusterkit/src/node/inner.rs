//! [`Inner`]: the parts of a running node, wired together.
//!
//! `lifecycle/start.rs` creates it. Code that spans the parts holds all of it: the driver, the HTTP backend, admin
//! commands, readiness and shutdown. Security, ownership and discovery never see it, only the handles that they need.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwapOption;
use clusterkit_core::control::View;
use clusterkit_core::load::rules::{LoadBook, Sketch};
use clusterkit_core::member::joining::ClusterSearch;
use clusterkit_core::node::NodeSpec;
use clusterkit_core::platform::DesiredSize;
use clusterkit_core::slowness::OutlierDetector;
use clusterkit_core::time::Instant;
use clusterkit_http::server::Handler;
use clusterkit_raft::storage::{Identity, Storage};
use tokio::sync::{Notify, watch};

use crate::config::options::Settings;
use crate::discovery::Discovery;
use crate::hooks::{Copies, HookCounters};
use crate::member::alarms::OwnAlarms;
use crate::member::delays::Delays;
use crate::member::handle::MemberHandle;
use crate::member::health::OwnHealth;
use crate::member::local::LocalNode;
use crate::member::peer_addresses::Routes;
use crate::member::periods::{PeriodTable, Periods};
use crate::member::raft::RaftHandle;
use crate::member::relay_table::Relays;
use crate::member::round_trips::RoundTrips;
use crate::ownership::lease::OwnershipManager;
use crate::rt::clock::Clock;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::run_queue::RunQueue;
use crate::rt::runtime::Runtimes;
use crate::rt::signals::SignalGate;
use crate::security::credentials::Credentials;
use crate::security::manager::SecurityManager;
use crate::telemetry::meter::Meter;
use crate::telemetry::metrics::Measured;
use crate::telemetry::notices::Notices;

/// The parts of a running node.
pub(crate) struct Inner {
    pub(crate) settings: Arc<Settings>,
    pub(crate) runtimes: Runtimes,
    /// The time of the cluster. `cluster_clock` is the same value.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster_clock: Arc<ClusterClock>,
    pub(crate) periods: PeriodTable,
    pub(crate) round_trips: RoundTrips,
    pub(crate) delays: Delays,
    /// The search for a slow node, while this node is the leader.
    pub(crate) outliers: Mutex<OutlierDetector>,
    pub(crate) round_due: Notify,
    pub(crate) transport: Arc<Routes>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(crate) member: Arc<MemberHandle>,
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) security: Arc<SecurityManager>,
    pub(crate) ownership: Arc<OwnershipManager>,
    pub(crate) hook_counters: Arc<HookCounters>,
    /// The progress of the partition copies to this node.
    pub(crate) copies: Arc<Copies>,
    /// The health of this node, as the node itself knows it.
    pub(crate) health: watch::Sender<OwnHealth>,
    pub(crate) alarms: OwnAlarms,
    pub(crate) notices: Arc<Notices>,
    pub(crate) relays: Relays,
    /// How many requests have failed because of the cluster.
    pub(crate) failed_requests: AtomicU64,
    /// How many requests of each client's address are waiting.
    pub(crate) waiting: Mutex<BTreeMap<IpAddr, usize>>,
    /// Whether this process has had all its replicas in sync.
    pub(crate) was_synced: AtomicBool,
    pub(crate) pending_stop: Mutex<Option<PendingStop>>,
    pub(crate) run_queue: Arc<RunQueue>,
    /// Whether the next start of this node is ordered to recover from a lost quorum.
    pub(crate) recovery_ordered: AtomicBool,
    /// How often the systematic layout was used instead of a computed placement.
    pub(crate) fallbacks: AtomicU64,
    pub(crate) signals: SignalGate,
    pub(crate) measured: Arc<Measured>,
    pub(crate) meter: Meter,
    /// The load of the whole cluster, while this node is the leader.
    pub(crate) load_book: ArcSwapOption<LoadBook>,
    /// Notifies the balancer that this node has become the leader, or is no longer.
    pub(crate) leads: Notify,
    /// The application's handler for paths that are not the cluster's.
    pub(crate) program: ArcSwapOption<Arc<dyn Handler>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("id", &self.local.spec.id)
            .field("phase", &self.local.phase())
            .finish_non_exhaustive()
    }
}

/// The stop that a platform has asked for: see `admin/prestop.rs`.
#[derive(Clone)]
pub(crate) struct PendingStop {
    pub(crate) since: Instant,
    pub(crate) desired: Option<DesiredSize>,
}

impl Inner {
    #[allow(
        clippy::too_many_arguments,
        reason = "called once, by the start of the node"
    )]
    pub(crate) fn new(
        settings: Settings,
        cluster_clock: Arc<ClusterClock>,
        runtimes: Runtimes,
        spec: NodeSpec,
        storage: Arc<dyn Storage>,
        credentials: Option<Arc<Credentials>>,
        transport: Arc<Routes>,
        identity: Identity,
        joining: ClusterSearch,
    ) -> Self {
        let settings = Arc::new(settings);
        let clock = Arc::clone(&settings.environment.clock);
        let local = Arc::new(LocalNode::new(spec, storage, identity, clock.now()));
        let program = settings.program.as_ref().map(|make| make(&runtimes));
        let measured = Arc::<Measured>::default();
        let raft = Arc::new(RaftHandle::new(Arc::clone(&clock), Arc::clone(&measured)));
        let member = Arc::<MemberHandle>::default();
        let discovery = Discovery::new(
            joining,
            Arc::clone(&settings),
            Arc::clone(&local),
            Arc::clone(&raft),
            Arc::clone(&member),
            Arc::clone(&transport),
            credentials.clone(),
        );
        let notices = Arc::clone(&discovery.notices);
        let security = SecurityManager::new(
            credentials,
            Arc::clone(&settings),
            Arc::clone(&raft),
            Arc::clone(&transport),
            Arc::clone(&notices),
            local.stop.clone(),
        );
        let ownership = OwnershipManager::new(
            Arc::clone(&settings),
            Arc::clone(&cluster_clock),
            runtimes.clone(),
            Arc::clone(&local),
            Arc::clone(&raft),
            Arc::clone(&member),
        );
        let sketch = Sketch::new(
            settings.environment.entropy.number(),
            settings.load.hot_key_names,
        );
        Self {
            meter: Meter::new(sketch, clock.now()),
            load_book: ArcSwapOption::empty(),
            leads: Notify::new(),
            cluster_clock,
            periods: PeriodTable::new(Periods {
                lease: settings.timing.leases.lease,
                lock_grace: settings.lock_grace,
                request_ids: settings.request_id_window,
            }),
            round_trips: RoundTrips::new(settings.timing.raft_heartbeat),
            delays: Delays::default(),
            outliers: Mutex::default(),
            round_due: Notify::new(),
            settings,
            runtimes,
            clock,
            transport,
            local,
            raft,
            member,
            discovery: Arc::new(discovery),
            security: Arc::new(security),
            ownership: Arc::new(ownership),
            hook_counters: Arc::default(),
            copies: Arc::default(),
            health: watch::Sender::default(),
            alarms: OwnAlarms::default(),
            notices,
            relays: Relays::default(),
            failed_requests: AtomicU64::new(0),
            waiting: Mutex::default(),
            was_synced: AtomicBool::new(false),
            run_queue: Arc::default(),
            pending_stop: Mutex::default(),
            recovery_ordered: AtomicBool::new(false),
            fallbacks: AtomicU64::new(0),
            signals: SignalGate::default(),
            measured,
            program: ArcSwapOption::from_pointee(program),
        }
    }

    /// Returns the applied Raft state of a node that has started.
    pub(crate) fn view(&self) -> Arc<View> {
        self.raft.view()
    }
}
