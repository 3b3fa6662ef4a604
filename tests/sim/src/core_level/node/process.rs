//! A process, the disk that it uses and the clock that it reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::hooks::HookOrder;
use clusterkit_core::id::{DiskId, Incarnation, NodeId, PartitionId, RaftId};
use clusterkit_core::level::{FEATURE_LEVEL, FLOOR};
use clusterkit_core::member::{JoinClient, Member};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::{Instant, UnixMillis};
use clusterkit_sim::internal::nanos;

use super::disk::Disk;
use super::parts::{Copies, Job, LeaderHistory, Search, Stop, Twin};
use crate::core_level::world::agenda::Slot;

/// Feature levels of the two simulated builds: the previous release and this one.
pub(crate) const OLDER: u32 = FLOOR;
pub(crate) const NEWER: u32 = FEATURE_LEVEL;

/// Membership status of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Belongs to no cluster, and looks for one.
    Looking,
    /// Is a member according to its disk, and checks whether it may run.
    Returning,
    /// Belongs to a cluster that is not settled yet.
    Settling,
    /// Is a member whose new process is not announced yet.
    Announcing,
    /// Is a member that sends heartbeats to the leader.
    Member,
    /// Is not a member any more.
    Left,
}

/// One slot of the world: a disk and the process on it.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) slot: Slot,
    /// Address at which the process answers.
    pub(crate) address: Arc<str>,
    pub(crate) zone: u32,
    pub(crate) weight: u32,
    /// Feature level of its build.
    pub(crate) feature_level: u32,
    pub(crate) disk: Disk,
    pub(crate) running: bool,
    /// Incremented at every start and every end of the process, so that events for an earlier
    /// process are recognised.
    pub(crate) life: u32,
    pub(crate) paused_until: Duration,
    /// Its machine is overloaded until this time, so it answers late.
    pub(crate) starved_until: Duration,
    /// Its loops run late until this time, also in a new process.
    pub(crate) late_until: Duration,
    /// The health that its application reports, and the fault that caused it.
    pub(crate) report: HealthReport,
    pub(crate) said: Option<usize>,
    pub(crate) clock: Clock,
    pub(crate) phase: Phase,
    /// When this process became a member that sends heartbeats to the leader.
    pub(crate) member_since: Duration,
    /// The state that this node has applied.
    pub(crate) view: Arc<ClusterState>,
    pub(crate) catching_up: bool,
    /// The `Member` with which the process takes part in its settled cluster.
    pub(crate) member: Option<Box<Member>>,
    /// When the member wants to continue. Wake-ups planned for other times are ignored.
    pub(crate) wakes_at: Option<Duration>,
    /// The client that requests admission to the process's first cluster.
    pub(crate) asking: Option<JoinClient>,
    /// The term in which the process believes itself to be the leader.
    pub(crate) leads: Option<u64>,
    /// What the oracle knows of its decisions.
    pub(crate) leader_history: LeaderHistory,
    /// The processes for which this process has received a death notice.
    pub(crate) notices: BTreeSet<(RaftId, Incarnation)>,
    /// The leader that it knows, with its term.
    pub(crate) follows: Option<(RaftId, u64)>,
    /// The newest confirmation of its leadership by a quorum: the term, and the start of the
    /// round.
    pub(crate) confirmed: Option<(u64, Instant)>,
    /// The state machine that orders the calls of the process's hooks.
    pub(crate) hooks: Option<Box<HookOrder>>,
    /// What its application knows of copies on other nodes.
    pub(crate) copies: Copies,
    /// The jobs that its application runs, by partition.
    pub(crate) jobs: BTreeMap<PartitionId, Job>,
    /// When its hooks want to continue. Wake-ups planned for other times are ignored.
    pub(crate) hooks_at: Option<Duration>,
    /// The graceful shutdown, once it has begun.
    pub(crate) stop: Option<Stop>,
    /// Its search for its cluster. `None` while the process does not run.
    pub(crate) search: Option<Search>,
    /// Another process of its node, on a copy of the data directory.
    pub(crate) twin: Option<Box<Twin>>,
    /// Whether its data directory was ever copied.
    pub(crate) was_copied: bool,
}

impl Process {
    pub(crate) fn new(slot: Slot, zone: u32, disk: DiskId) -> Self {
        Self {
            slot,
            address: Arc::from(format!("n{slot}:7000")),
            zone,
            weight: 1,
            feature_level: NEWER,
            disk: Disk::new(disk),
            running: false,
            life: 0,
            paused_until: Duration::ZERO,
            starved_until: Duration::ZERO,
            late_until: Duration::ZERO,
            report: HealthReport::default(),
            said: None,
            clock: Clock::default(),
            phase: Phase::Looking,
            member_since: Duration::ZERO,
            view: Arc::default(),
            catching_up: false,
            member: None,
            wakes_at: None,
            asking: None,
            leads: None,
            leader_history: LeaderHistory::default(),
            notices: BTreeSet::new(),
            follows: None,
            confirmed: None,
            hooks: None,
            copies: Copies::default(),
            jobs: BTreeMap::new(),
            hooks_at: None,
            stop: None,
            search: None,
            twin: None,
            was_copied: false,
        }
    }

    /// Returns the description of the node for its announcement.
    pub(crate) fn spec(&self) -> NodeSpec {
        let name = format!("n{}", self.slot);
        let id = NodeId::new(&name).expect("invariant: a letter and digits are a node id");
        let mut spec = NodeSpec::new(id, self.disk.id, &self.address);
        spec.incarnation = self.disk.incarnation;
        spec.weight = self.weight;
        spec.feature_level = self.feature_level;
        spec.store = self.disk.label.map(|label| label.spec());
        if self.zone > 0 {
            spec.zone = Arc::from(format!("z{}", self.zone));
        }
        spec
    }

    /// Returns true if the application reports itself as down. Such a process has no tokens,
    /// whatever its lease.
    pub(crate) fn wants_down(&self) -> bool {
        self.report.health == Health::Down
    }
}

/// A monotonic clock that may run too fast or too slow, and a wall clock with an offset.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    /// World time and clock time at the last change of speed.
    since: (Duration, u64),
    ppm: i32,
    wall_ms: u64,
}

impl Clock {
    /// Returns the clock for the next process. It shows `start` at `now`, its wall clock is
    /// `wall_ms` ahead, and its speed is unchanged.
    pub(crate) const fn restarted(self, now: Duration, start: u64, wall_ms: u64) -> Self {
        Self {
            since: (now, start),
            ppm: self.ppm,
            wall_ms,
        }
    }

    pub(crate) fn set_speed(&mut self, now: Duration, ppm: i32) {
        self.since = (now, self.read(now));
        self.ppm = ppm;
    }

    fn read(&self, now: Duration) -> u64 {
        let passed = nanos(now.saturating_sub(self.since.0));
        if self.ppm == 0 {
            return self.since.1 + passed;
        }
        let passed = i128::from(passed);
        let told = passed + passed * i128::from(self.ppm) / 1_000_000;
        self.since.1 + u64::try_from(told).unwrap_or(0)
    }

    /// Returns the monotonic time that the clock shows at `now`.
    pub(crate) fn monotonic(&self, now: Duration) -> Instant {
        Instant::from_nanos(self.read(now))
    }

    /// Returns the wall time that the clock shows at `now`.
    pub(crate) fn wall(&self, now: Duration) -> UnixMillis {
        UnixMillis(1_800_000_000_000 + self.wall_ms + nanos(now) / 1_000_000)
    }

    /// Returns the world time at which `span` has passed on this clock after `now`.
    pub(crate) fn after(&self, now: Duration, span: Duration) -> Duration {
        if self.ppm == 0 {
            return now + span;
        }
        let span = i128::from(nanos(span));
        let real = span * 1_000_000 / (1_000_000 + i128::from(self.ppm));
        now + Duration::from_nanos(u64::try_from(real).unwrap_or(u64::MAX / 4))
    }
}
