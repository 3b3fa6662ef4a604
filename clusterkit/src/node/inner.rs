//! [`Inner`]: the parts of a running node, wired together.
//!
//! `lifecycle/start.rs` creates it. Code that spans several parts holds the whole `Inner`: the
//! driver, the endpoints, readiness and shutdown. Each part owns its state, holds only the other
//! parts that it uses, and never sees `Inner`.

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use clusterkit_base::clock::Clock;
use clusterkit_base::storage::{Identity, Storage};
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::member::joining::ClusterSearch;
use clusterkit_core::node::NodeSpec;
use clusterkit_http::server::Handler;
use clusterkit_http::server::LoopbackGuard;
use non_structural_derive::non_structural_derive;
use tokio::sync::watch;

use crate::config::options::Settings;
use crate::discovery::Discovery;
use crate::hooks::{Copies, HookCounters};
use crate::member::alarms::OwnAlarms;
use crate::member::delays::Delays;
use crate::member::handle::MemberHandle;
use crate::member::health::OwnHealth;
use crate::member::local::{LocalNode, Phase};
use crate::member::parts::SharedParts;
use crate::member::peer_addresses::Routes;
use crate::member::raft::RaftHandle;
use crate::node::local_finding::Reported;
use crate::ownership::contact::Contact;
use crate::ownership::lease::OwnershipManager;
use crate::peers::clocks::ClockCheck;
use crate::peers::deaths::Deaths;
use crate::peers::messenger::Messenger;
use crate::peers::relays::Relays;
use crate::peers::slow_nodes::SlowNodes;
use crate::planning::balancer::LoadBalancer;
use crate::planning::planner::Planner;
use crate::planning::prestop::StopPreparation;
use crate::planning::recovery::Recovery;
use crate::rt::cluster_clock::ClusterClock;
use crate::rt::run_queue::RunQueue;
use crate::rt::runtime::Runtimes;
use crate::rt::signals::SignalGate;
use crate::rt::supervisor::Supervisor;
use crate::security::credentials::Credentials;
use crate::security::manager::SecurityManager;
use crate::telemetry::metrics::Measured;
use crate::telemetry::notices::Notices;
use crate::telemetry::requests::Requests;

/// The parts of a running node.
#[non_structural_derive(Send, Sync)]
pub(crate) struct Inner {
    pub(crate) settings: Arc<Settings>,
    pub(crate) runtimes: Runtimes,
    /// The time of the cluster. `cluster_clock` is the same value.
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) cluster_clock: Arc<ClusterClock>,
    pub(crate) delays: Arc<Delays>,
    pub(crate) transport: Arc<Routes>,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(crate) member: Arc<MemberHandle>,
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) security: Arc<SecurityManager>,
    pub(crate) ownership: Arc<OwnershipManager>,
    pub(crate) contact: Contact,
    pub(crate) hook_counters: Arc<HookCounters>,
    /// The progress of the partition copies to this node.
    pub(crate) copies: Arc<Copies>,
    /// The health of this node, as the node itself knows it.
    pub(crate) health: watch::Sender<OwnHealth>,
    pub(crate) alarms: Arc<OwnAlarms>,
    pub(crate) notices: Arc<Notices>,
    pub(crate) reported: Reported,
    pub(crate) messenger: Arc<Messenger>,
    pub(crate) relays: Relays,
    pub(crate) slow_nodes: Arc<SlowNodes>,
    pub(crate) clocks: ClockCheck,
    pub(crate) deaths: Deaths,
    pub(crate) planner: Arc<Planner>,
    pub(crate) balancer: Arc<LoadBalancer>,
    pub(crate) recovery: Arc<Recovery>,
    pub(crate) prestop: StopPreparation,
    pub(crate) requests: Requests,
    /// Whether all replicas of this node have been in sync at some point since this process
    /// started.
    pub(crate) was_synced: AtomicBool,
    /// Set if the node is not secured, and its port is on loopback.
    pub(crate) loopback_guard: OnceLock<LoopbackGuard>,
    pub(crate) run_queue: Arc<RunQueue>,
    pub(crate) signals: SignalGate,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) measured: Arc<Measured>,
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
        let discovery = Arc::new(Discovery::new(
            joining,
            Arc::clone(&settings),
            Arc::clone(&local),
            Arc::clone(&raft),
            Arc::clone(&member),
            Arc::clone(&transport),
            credentials.clone(),
        ));
        let notices = Arc::clone(&discovery.notices);
        let security = Arc::new(SecurityManager::new(
            credentials,
            Arc::clone(&settings),
            Arc::clone(&raft),
            Arc::clone(&transport),
            Arc::clone(&notices),
            local.stop.clone(),
        ));
        let ownership = Arc::new(OwnershipManager::new(
            Arc::clone(&settings),
            Arc::clone(&cluster_clock),
            runtimes.clone(),
            Arc::clone(&local),
            Arc::clone(&raft),
            Arc::clone(&member),
        ));
        let shared = SharedParts {
            settings,
            runtimes,
            clock,
            local,
            raft,
            transport,
            notices,
            measured,
            alarms: Arc::default(),
            member,
        };
        let delays = Arc::default();
        let messenger = Arc::new(Messenger::new(&shared));
        let planner = Arc::new(Planner::new(&shared));
        let recovery = Arc::new(Recovery::new(&shared, &ownership, &discovery));
        Self {
            contact: Contact::new(&shared, &ownership),
            relays: Relays::new(&shared, &messenger),
            slow_nodes: Arc::new(SlowNodes::new(&shared, &messenger, &delays)),
            clocks: ClockCheck::new(&shared, &cluster_clock, &ownership, &delays),
            deaths: Deaths::new(&shared, &ownership, &security),
            balancer: Arc::new(LoadBalancer::new(&shared)),
            prestop: StopPreparation::new(&shared, &ownership, &planner, &recovery),
            messenger,
            planner,
            recovery,
            delays,
            cluster_clock,
            discovery,
            security,
            ownership,
            settings: shared.settings,
            runtimes: shared.runtimes,
            clock: shared.clock,
            local: shared.local,
            raft: shared.raft,
            transport: shared.transport,
            notices: shared.notices,
            measured: shared.measured,
            alarms: shared.alarms,
            member: shared.member,
            hook_counters: Arc::default(),
            copies: Arc::default(),
            health: watch::Sender::default(),
            requests: Requests::default(),
            reported: Reported::default(),
            was_synced: AtomicBool::new(false),
            loopback_guard: OnceLock::new(),
            run_queue: Arc::default(),
            signals: SignalGate::default(),
            supervisor: Arc::default(),
            program: ArcSwapOption::from_pointee(program),
        }
    }

    /// Returns the control plane whose state the endpoints serve. Returns `None` before this node
    /// has joined, and after it was removed, because it must not serve its last topology.
    pub(crate) fn served_control(&self) -> Option<Arc<dyn ControlPlane>> {
        if self.local.phase() >= Phase::Left {
            return None;
        }
        Some(self.raft.try_control()?.plane())
    }

    /// Returns the applied Raft state of a node that has started.
    pub(crate) fn view(&self) -> Arc<View> {
        self.raft.view()
    }
}
