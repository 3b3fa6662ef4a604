//! The state that a [`Member`](super::Member) keeps for each part of its work. The logic of each
//! part is in a file of its own.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::io::{CorrelationId, RequestId};
use super::join_client::JoinClient;
use super::joining::Peer;
use super::message::{CopiesSeen, JoinRequest};
use super::pace::Pace;
use super::stragglers::Stragglers;
use crate::command::Command;
use crate::copying::{CopyReport, ProgressTracker};
use crate::health::HealthReport;
use crate::id::{Epoch, Incarnation, LogIndex, RaftId};
use crate::lease::LeaseTiming;
use crate::node::Node;
use crate::state::ClusterState;
use crate::time::Instant;

/// The purpose of a [`CorrelationId`](super::CorrelationId).
#[derive(Clone, Debug)]
pub(super) enum Purpose {
    Heartbeat { copies_upto: u64 },
    Probe { target: RaftId, asked_at: Instant },
    Decision { down: Vec<RaftId> },
    Place,
    Transfer,
    Announce,
    Ask,
    Admit { id: RequestId, down: Option<RaftId> },
}

impl Purpose {
    pub(super) const fn is_decision(&self) -> bool {
        matches!(self, Self::Decision { .. } | Self::Place | Self::Transfer)
    }
}

/// The announcement of one process.
#[derive(Debug)]
pub(super) struct Announcing {
    pub(super) client: JoinClient,
    /// The index of the last log entry that admitted this process.
    pub(super) admitted_at: LogIndex,
    /// Whether this process, as the leader, has proposed its announcement and has no result yet.
    pub(super) proposes: bool,
    /// When this process, as the leader, retries its announcement.
    pub(super) again_at: Instant,
    /// When this process first tried to announce itself through another node.
    pub(super) since: Option<Instant>,
}

impl Announcing {
    pub(super) fn new(timing: &LeaseTiming) -> Self {
        // A returning member retries often: some of its partitions may accept no writes until it is
        // back.
        let client = JoinClient::new(Vec::new(), timing.heartbeat);
        Self {
            since: None,
            client,
            admitted_at: LogIndex(0),
            proposes: false,
            again_at: Instant::ZERO,
        }
    }
}

/// The nodes that ask this leader for admission.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    pub(super) open: BTreeMap<RequestId, Candidate>,
    pub(super) is_closed: bool,
}

impl Admissions {
    pub(super) const fn set_open(&mut self, is_open: bool) {
        self.is_closed = !is_open;
    }
}

/// A node that asks for admission.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) request: Box<JoinRequest>,
    pub(super) waits_for: Step,
}

/// The event that the admission of a candidate waits for.
#[derive(Debug)]
pub(super) enum Step {
    /// The candidate responds at the address that it announced.
    CallBack,
    /// The node's process in the replicated state responds at its old address.
    Original(Peer),
    /// The leader learns which members are running. It checks again at `again_at`, and gives up at
    /// `until`.
    Judgement { again_at: Instant, until: Instant },
    /// The member that has the id of the candidate responds at its address.
    Holder(Arc<Node>),
    /// The member that has the id of the candidate is marked down.
    HolderDown(RaftId),
    /// The proposal that admits the candidate is committed.
    Commit,
}

/// The decisions of one leadership that are not carried out yet.
#[derive(Debug, Default)]
pub(super) struct Leading {
    pub(super) queue: VecDeque<Command>,
    /// The announcements and admissions that are held back until the log names this node as the
    /// leader.
    pub(super) held: Vec<(CorrelationId, Command)>,
    /// Whether a proposal is in flight.
    pub(super) proposes: bool,
    /// Whether every proposal of the last decision was carried out.
    pub(super) is_content: bool,
    /// Whether a placement is being computed.
    pub(super) places: bool,
    /// Whether a transfer of the leadership is in progress.
    pub(super) transfers: bool,
    pub(super) reachability: Reachability,
    pub(super) stragglers: Stragglers,
    /// The index of the last entry that shortened the lease, and when this leadership first saw it.
    pub(super) shortened: Option<(LogIndex, Instant)>,
    /// The members that should lead instead, once the queue is empty.
    pub(super) successors: Vec<RaftId>,
    /// When to decide next at the latest.
    pub(super) next: Instant,
    /// The end of the backoff after a refused proposal. Until then, a new state alone does not
    /// trigger a decision.
    pub(super) rests_until: Instant,
    /// Whether the state has changed since the last decision.
    pub(super) is_news: bool,
    /// The state on which the last decision was taken.
    pub(super) decided_on: Arc<ClusterState>,
    pub(super) decided_at: Instant,
    pub(super) protected: bool,
    pub(super) seen_by_others: Vec<RaftId>,
    pub(super) down_although_seen: Vec<RaftId>,
    pub(super) returning: Vec<(RaftId, Duration)>,
}

impl Leading {
    /// Records that the state has changed.
    pub(super) const fn take_news(&mut self) {
        self.is_news = true;
    }

    /// Lets the leader decide at once, because a node has reported something new.
    pub(super) const fn wake(&mut self) {
        self.next = Instant::ZERO;
        self.rests_until = Instant::ZERO;
    }

    pub(super) fn placed(&mut self, plan: Option<Command>) {
        self.places = false;
        self.queue.extend(plan);
        self.is_news = true;
    }

    pub(super) const fn transferred(&mut self) {
        self.transfers = false;
        self.is_news = true;
    }
}

/// The probes of one process.
#[derive(Debug, Default)]
pub(super) struct Probing {
    pub(super) due: Instant,
    /// When to probe the nodes that are down again.
    pub(super) down_due: Instant,
    /// The nodes whose response has not arrived yet. Each gets one probe at a time.
    pub(super) waiting: BTreeSet<RaftId>,
    /// The nodes that have responded, each with its incarnation and the time at which the probe was
    /// sent.
    pub(super) seen: BTreeMap<RaftId, (Incarnation, Instant)>,
    /// The cached probe targets of a node that is not the leader, with the epoch and the leader
    /// that they depend on.
    pub(super) targets: Option<(Epoch, Option<RaftId>, Vec<RaftId>)>,
}

/// The content of a heartbeat that other nodes may be waiting for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct News {
    /// Up to this epoch, this node has released the partitions that it has lost.
    pub(super) released: Epoch,
    pub(super) leader: Option<RaftId>,
    pub(super) term: u64,
    pub(super) health: HealthReport,
}

/// The heartbeat state of one process.
#[derive(Debug)]
pub(super) struct Reporting {
    pub(super) pace: Pace,
    pub(super) said: Option<News>,
    /// When this process last sent a heartbeat, or tried to.
    pub(super) tried_at: Option<Instant>,
    /// Whether this process has woken up too late since the last heartbeat.
    pub(super) late: bool,
    pub(super) unanswered: usize,
    /// The progress of the copies on this node, and how much of it the leader of a term has
    /// received.
    pub(super) own: ProgressTracker,
    pub(super) told: CopiesSeen,
    /// The progress of the copies on other nodes.
    pub(super) others: Arc<ProgressTracker>,
    pub(super) seen: CopiesSeen,
    /// The epoch and the fence for which `Member::awaits_token` was last computed, and its result.
    pub(super) awaited: Option<(Epoch, Epoch, bool)>,
}

impl Reporting {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            pace: Pace::new(interval),
            said: None,
            tried_at: None,
            late: false,
            unanswered: 0,
            own: ProgressTracker::default(),
            told: CopiesSeen::default(),
            others: Arc::default(),
            seen: CopiesSeen::default(),
            awaited: None,
        }
    }

    pub(super) const fn others_copies(&self) -> &Arc<ProgressTracker> {
        &self.others
    }

    pub(super) fn note_copies(&mut self, copies: Vec<CopyReport>) {
        for copy in copies {
            self.own.record(copy);
        }
    }

    /// Records that this process woke up `late_by` later than it requested.
    pub(super) fn woke(&mut self, late_by: Duration) {
        self.late |= late_by > self.pace.interval;
    }

    /// Returns whether the last attempt to send a heartbeat was at least `patience` ago, or there
    /// was none.
    pub(super) fn is_late(&self, now: Instant, patience: Duration) -> bool {
        self.tried_at
            .is_none_or(|at| now.saturating_since(at) >= patience)
    }
}

/// What a leader knows about whether other members can connect to it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Reachability {
    /// No quorum has confirmed this leadership yet.
    #[default]
    Unknown,
    /// A quorum has followed since this time, and no request has arrived.
    Doubtful(Instant),
    /// A request has arrived, or the leader has already tried to transfer its leadership.
    Decided,
}
