//! The state that the parts of a running node share.
//!
//! `start.rs` creates it. The loops in `driver.rs`, `feed.rs` and `seeds.rs` and the answers to peers
//! and HTTP all hold one [`Inner`]. It makes no decisions.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use arc_swap::ArcSwapOption;
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::id::{ClusterId, Incarnation, RaftId};
use clusterkit_core::member::joining::ClusterSearch;
use clusterkit_core::member::{Input, MemberView, PeerReply, PeerRequest};
use clusterkit_core::node::NodeSpec;
use clusterkit_http::server::Handler;
use clusterkit_raft::RaftControlPlane;
use clusterkit_raft::storage::{Identity, Storage};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::options::Settings;
use crate::hooks::{Copies, HookCounters};
use crate::lifecycle::health::OwnHealth;
use crate::lifecycle::signals::SignalGate;
use crate::member::peer_addresses::Routes;
use crate::ownership::guards::Guards;
use crate::rt::clock::Clock;
use crate::rt::runtime::Runtimes;
use crate::security::credentials::Credentials;
use crate::telemetry::metrics::Measured;

/// The lifecycle phase of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Not a member yet.
    Starting,
    /// A member, but the cluster does not know of this process yet.
    Announcing,
    /// A member.
    Member,
    /// Not a member any more.
    Left,
    /// Stopped.
    Stopped,
}

/// How many messages of other nodes and threads may wait. Further ones are refused.
pub(crate) const INBOX: usize = 1_024;

/// A message to the task that drives the member.
#[derive(Debug)]
pub(crate) enum Message {
    /// A fact. The sender learns when it has taken effect.
    Tell(Box<Input>, oneshot::Sender<()>),
    /// A request of another node.
    Ask(PeerRequest, oneshot::Sender<PeerReply>),
}

/// What a process knows for its return to the cluster: see `rejoin.rs`.
#[derive(Debug)]
pub(crate) struct Returning {
    /// The last process that was a member on this data directory, `None` if this process joins.
    pub(crate) last: Option<Incarnation>,
    /// The addresses of the running members that were heard since the last decision.
    pub(crate) members: BTreeSet<Arc<str>>,
    pub(crate) warned_at: clusterkit_core::time::Instant,
}

/// The state that the parts of a running node share.
pub(crate) struct Inner {
    pub(crate) settings: Settings,
    pub(crate) runtimes: Runtimes,
    pub(crate) spec: NodeSpec,
    pub(crate) storage: Arc<dyn Storage>,
    /// The keys of the node, `None` if its cluster is not secured.
    pub(crate) credentials: Option<Arc<Credentials>>,
    pub(crate) transport: Arc<Routes>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) started: clusterkit_core::time::Instant,
    pub(crate) phase: watch::Sender<Phase>,
    /// Whether this process is not a member any more.
    is_over: AtomicBool,
    /// Cancelled when this node begins to stop: it is not ready any more.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when a stopping node has handed over its roles: no further hook starts.
    pub(crate) handed_over: CancellationToken,
    /// Cancelled when the loops of the node must end.
    pub(crate) stop: CancellationToken,
    pub(crate) hook_counters: Arc<HookCounters>,
    /// The progress reports of the copies on this node.
    pub(crate) copies: Arc<Copies>,
    /// The part of the member that other threads use, `None` before the node is a member.
    pub(crate) member: ArcSwapOption<MemberView>,
    /// Notifies of a change in `member`.
    pub(crate) member_news: watch::Sender<()>,
    /// Messages to the task that drives the member.
    pub(crate) inbox: OnceLock<mpsc::Sender<Message>>,
    /// The health of this node, as the node itself knows it.
    pub(crate) health: watch::Sender<OwnHealth>,
    /// Whether the program reports this node as down. Then it issues no ownership tokens.
    pub(crate) is_down: AtomicBool,
    /// Whether this node has the order to go on without a majority when it starts the next time.
    pub(crate) gives_up: AtomicBool,
    /// How often the systematic layout was used instead of a computed placement.
    pub(crate) fallbacks: AtomicU64,
    control: OnceLock<Arc<RaftControlPlane>>,
    identity: Mutex<Identity>,
    joining: Mutex<ClusterSearch>,
    pub(crate) returning: Mutex<Returning>,
    /// The error that ended this process while it ran.
    pub(crate) fatal: OnceLock<String>,
    /// The reason why this node is not a member yet.
    pub(crate) waits_for: Mutex<String>,
    pub(crate) guards: Arc<Guards>,
    pub(crate) signals: SignalGate,
    pub(crate) measured: Arc<Measured>,
    /// Answers the requests to paths that are not the cluster's.
    pub(crate) program: ArcSwapOption<Arc<dyn Handler>>,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inner")
            .field("id", &self.spec.id)
            .field("phase", &*self.phase.borrow())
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
        runtimes: Runtimes,
        spec: NodeSpec,
        storage: Arc<dyn Storage>,
        credentials: Option<Arc<Credentials>>,
        transport: Arc<Routes>,
        clock: Arc<dyn Clock>,
        identity: Identity,
        joining: ClusterSearch,
    ) -> Self {
        let started = clock.now();
        let program = settings.program.as_ref().map(|make| make(&runtimes));
        Self {
            settings,
            runtimes,
            spec,
            storage,
            credentials,
            transport,
            clock,
            started,
            phase: watch::Sender::new(Phase::Starting),
            is_over: AtomicBool::new(false),
            stopping: CancellationToken::new(),
            handed_over: CancellationToken::new(),
            stop: CancellationToken::new(),
            hook_counters: Arc::default(),
            copies: Arc::default(),
            member: ArcSwapOption::empty(),
            member_news: watch::Sender::default(),
            inbox: OnceLock::new(),
            health: watch::Sender::default(),
            is_down: AtomicBool::new(false),
            gives_up: AtomicBool::new(false),
            fallbacks: AtomicU64::new(0),
            control: OnceLock::new(),
            returning: Mutex::new(Returning {
                last: identity.raft_id.map(|_| identity.active),
                members: BTreeSet::new(),
                warned_at: started,
            }),
            fatal: OnceLock::new(),
            identity: Mutex::new(identity),
            joining: Mutex::new(joining),
            waits_for: Mutex::new(String::from("this node has not joined a cluster yet")),
            guards: Arc::default(),
            signals: SignalGate::default(),
            measured: Arc::default(),
            program: ArcSwapOption::from_pointee(program),
        }
    }

    /// Returns the control plane, or `None` before the node is a member.
    pub(crate) fn control(&self) -> Option<&Arc<RaftControlPlane>> {
        self.control.get()
    }

    /// Returns the control plane of a node that has started.
    pub(crate) fn member_control(&self) -> &Arc<RaftControlPlane> {
        self.control
            .get()
            .expect("invariant: a started node has opened its control plane")
    }

    pub(crate) fn set_control(&self, control: Arc<RaftControlPlane>) {
        if let Some(credentials) = &self.credentials {
            credentials.follow(Arc::clone(&control));
        }
        let fsyncs = self.measured.fsyncs.clone();
        control.observe_fsyncs(move |took| fsyncs.record(&[], took));
        let first = self.control.set(control).is_ok();
        assert!(first, "invariant: the control plane is opened once");
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.member_control().view()
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity_lock().clone()
    }

    /// Returns the Raft id of this node, or `None` before it was admitted.
    pub(crate) fn raft_id(&self) -> Option<RaftId> {
        self.identity_lock().raft_id
    }

    /// Returns the cluster of this node, or `None` before it was admitted.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.identity_lock().cluster
    }

    pub(crate) fn set_identity(&self, identity: Identity) {
        *self.identity_lock() = identity;
    }

    fn identity_lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the search of this node for its cluster. Never held across an await.
    pub(crate) fn joining(&self) -> MutexGuard<'_, ClusterSearch> {
        self.joining.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.send_if_modified(|present| {
            let advances = phase > *present;
            if advances {
                self.is_over.store(phase >= Phase::Left, Ordering::SeqCst);
                *present = phase;
            }
            advances
        });
    }

    /// Ends this process with an error, which [`ClusterKit::run_until_signal`](crate::ClusterKit::run_until_signal) returns.
    pub(crate) fn fail(&self, error: String) {
        // The first error counts.
        let _ = self.fatal.set(error);
        self.set_phase(Phase::Stopped);
    }

    /// Returns whether this process is not a member any more. Takes no lock.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    pub(crate) fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    /// Returns whether the log says that this node was removed.
    pub(crate) fn was_removed(&self, view: &View) -> bool {
        self.raft_id()
            .is_some_and(|me| view.state.node(me).is_none() && view.state.applied().0 >= me.0)
    }
}
