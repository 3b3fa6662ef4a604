//! The data of the module `timers`: the next timers of each primary ([`Timing`]), and when to check
//! each partition's timers ([`Alarms`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use clusterkit::cluster::UnixMillis;
use clusterkit::id::PartitionId;
use tokio::sync::{Notify, watch};

use crate::machine::fingerprint;
use crate::machine::operation::Encoded;
use crate::position::Position;

/// A timer that has fired this many times without a change counts as stuck, and then fires only
/// once in [`STUCK_MS`].
const REPEATS_MAX: u32 = 100;
const STUCK_MS: u64 = 1_000;

/// The next timer of one state in a partition.
pub(super) struct Timer {
    pub(super) due: UnixMillis,
    pub(super) state: usize,
    pub(super) op: Encoded,
    /// A time, and the operations that were due at that time. They are appended instead of `op`.
    pub(super) batch: Option<(UnixMillis, Vec<Encoded>)>,
    /// The last entry that the timer's state had applied when the timer was read.
    pub(super) after: Position,
}

/// What a primary knows about the timers of its partition.
#[derive(Default)]
pub(super) struct Timing {
    pub(super) next: Vec<Timer>,
    /// The time under which the partition is listed in [`Alarms`], if it is listed.
    alarm: Option<UnixMillis>,
    /// Whether new writes wait, because a timer is due.
    pub(super) holds_writes: bool,
    /// When the last alarm rang.
    pub(super) rang_at: UnixMillis,
    /// The last timer that each state has fired.
    fired: BTreeMap<usize, Firing>,
}

#[derive(Default)]
struct Firing {
    at: UnixMillis,
    identity: (UnixMillis, u64),
    /// The number of consecutive times that the same timer had fired before.
    repeats: u32,
}

/// The time at which each partition with a timer must be checked.
#[derive(Default)]
pub(super) struct Alarms {
    times: Mutex<BTreeSet<(UnixMillis, PartitionId)>>,
    pub(super) has_earlier: Notify,
    /// The named states that were never written to, but have a due timer.
    pub(super) unused: watch::Sender<BTreeSet<usize>>,
}

impl Alarms {
    pub(super) fn times(&self) -> MutexGuard<'_, BTreeSet<(UnixMillis, PartitionId)>> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(
        &self,
        partition: PartitionId,
        timing: &mut Timing,
        time: Option<UnixMillis>,
    ) {
        let before = std::mem::replace(&mut timing.alarm, time);
        if before == time {
            return;
        }
        let mut times = self.times();
        let first = times.first().map(|alarm| alarm.0);
        before.map(|previous| times.remove(&(previous, partition)));
        times.extend(time.map(|time| (time, partition)));
        if time.is_some_and(|time| first.is_none_or(|first| time < first)) {
            self.has_earlier.notify_one();
        }
    }
}

impl Timer {
    fn identity(&self) -> (UnixMillis, u64) {
        (self.due, fingerprint(&self.op.bytes))
    }

    /// Returns the operations to append at `now`. The clock may have gone back since the batch was
    /// due.
    pub(super) fn ops(&self, now: UnixMillis) -> &[Encoded] {
        match &self.batch {
            Some((due, ops)) if *due <= now && !ops.is_empty() => ops,
            _ => std::slice::from_ref(&self.op),
        }
    }
}

impl Timing {
    /// Returns when `timer` may fire.
    pub(super) fn fires_at(&self, timer: &Timer) -> UnixMillis {
        match self.fired.get(&timer.state) {
            Some(last) if last.repeats >= REPEATS_MAX && last.identity == timer.identity() => {
                UnixMillis(last.at.0 + STUCK_MS)
            }
            _ => timer.due,
        }
    }

    pub(super) fn fired_at(&self, state: usize) -> Option<UnixMillis> {
        self.fired.get(&state).map(|last| last.at)
    }

    pub(super) fn record_firing(&mut self, partition: PartitionId, timer: &Timer) {
        let last = self.fired.entry(timer.state).or_default();
        let identity = timer.identity();
        let repeats = if last.identity == identity {
            last.repeats.saturating_add(1)
        } else {
            0
        };
        *last = Firing {
            at: self.rang_at,
            identity,
            repeats,
        };
        if repeats == REPEATS_MAX {
            tracing::warn!(%partition, "the operation of a timer does not change what next_timer \
                returns");
        }
    }
}
