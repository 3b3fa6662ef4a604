//! What a [`Member`](super::Member) keeps for each part of its work. The file of that part uses it.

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
    /// The last entry of the log that admitted this process.
    pub(super) admitted_at: LogIndex,
    /// Whether the proposal of this leader has no answer yet.
    pub(super) proposes: bool,
    /// When this leader tries again.
    pub(super) again_at: Instant,
    /// When this process first asked another node.
    pub(super) since: Option<Instant>,
}

impl Announcing {
    pub(super) fn new(timing: &LeaseTiming) -> Self {
        // A returning member asks often: some of its partitions may take no writes until it is back.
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

/// What the answer to a candidate waits for.
#[derive(Debug)]
pub(super) enum Step {
    /// The node answers at the address that it announced.
    CallBack,
    /// The process that the log knows answers at its address.
    Original(Peer),
    /// The leader knows which members run. It checks that again at the first time, and gives up at the second.
    Judgement { again_at: Instant, until: Instant },
    /// The member that has the id of the candidate answers at its address.
    Holder(Arc<Node>),
    /// That member is marked down.
    HolderDown(RaftId),
    /// The log has the candidate.
    Commit,
}

/// The decisions of one leadership that are not carried out yet.
#[derive(Debug, Default)]
pub(super) struct Leading {
    pub(super) queue: VecDeque<Command>,
    /// What this leader proposes as soon as the log names it: announcements and admissions.
    pub(super) held: Vec<(CorrelationId, Command)>,
    /// Whether a proposal has no answer yet.
    pub(super) proposes: bool,
    /// Whether every proposal of the last decision was carried out.
    pub(super) is_content: bool,
    /// Whether a placement is being computed.
    pub(super) places: bool,
    /// Whether a transfer of the leadership is in progress.
    pub(super) transfers: bool,
    pub(super) reachability: Reachability,
    pub(super) stragglers: Stragglers,
    /// The last entry that has shortened the lease, and since when this leadership knows it.
    pub(super) shortened: Option<(LogIndex, Instant)>,
    /// The members that should lead instead, once the queue is empty.
    pub(super) successors: Vec<RaftId>,
    /// When to decide next at the latest.
    pub(super) next: Instant,
    /// Until when a new state alone is no reason to decide, after a proposal was refused.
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
    /// Takes note of a new state.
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
    /// The nodes whose answer has not arrived yet. Each gets one probe at a time.
    pub(super) waiting: BTreeSet<RaftId>,
    /// The nodes that have answered, with their process and the time of the question.
    pub(super) seen: BTreeMap<RaftId, (Incarnation, Instant)>,
    /// The targets of a node that does not lead. They depend on the epoch and the leader.
    pub(super) targets: Option<(Epoch, Option<RaftId>, Vec<RaftId>)>,
}

/// The content of a report that other nodes may wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct News {
    /// Up to this epoch, this node has released the partitions that it has lost.
    pub(super) released: Epoch,
    pub(super) leader: Option<RaftId>,
    pub(super) term: u64,
    pub(super) health: HealthReport,
}

/// The reports of one process.
#[derive(Debug)]
pub(super) struct Reporting {
    pub(super) pace: Pace,
    pub(super) said: Option<News>,
    /// When the last report was due and this process sent it, or tried to.
    pub(super) tried_at: Option<Instant>,
    /// Whether this process has woken up too late since the last report.
    pub(super) late: bool,
    pub(super) unanswered: usize,
    /// The progress of the copies on this node, and how much of it the leader of a term has received.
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

    /// Notices that this process woke up this much later than it asked for.
    pub(super) fn woke(&mut self, late_by: Duration) {
        self.late |= late_by > self.pace.interval;
    }

    /// Returns whether the last report was due longer than `patience` ago.
    pub(super) fn is_late(&self, now: Instant, patience: Duration) -> bool {
        self.tried_at
            .is_none_or(|at| now.saturating_since(at) >= patience)
    }
}

/// What a leader knows about connections to it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Reachability {
    /// No quorum has confirmed this leadership yet.
    #[default]
    Unknown,
    /// A quorum has followed since this time, and no request has arrived.
    Doubtful(Instant),
    /// A request has arrived, or the transfer was tried.
    Decided,
}
