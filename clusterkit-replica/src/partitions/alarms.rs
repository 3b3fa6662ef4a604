//! What `timers` keeps: the next timer of each primary ([`Timing`]), and when to look at each of them ([`Alarms`]).

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clusterkit::{PartitionId, UnixMillis};
use tokio::sync::Notify;

use crate::machine::fingerprint;
use crate::machine::operation::Encoded;
use crate::position::Position;

/// A timer that has fired so often without a change then fires once in [`STUCK_MS`].
pub(super) const REPEATS_MAX: u32 = 100;
pub(super) const STUCK_MS: u64 = 1_000;

/// The next timer of a partition.
pub(super) struct Timer {
    pub(super) due: UnixMillis,
    pub(super) state: usize,
    pub(super) op: Encoded,
    /// The last entry that its state had applied.
    pub(super) after: Position,
}

/// What a primary knows about the timers of its partition.
#[derive(Default)]
pub(super) struct Timing {
    pub(super) next: Option<Timer>,
    /// When the partition is in [`Alarms`].
    alarm: Option<UnixMillis>,
    /// Whether new writes wait, because `next` is due.
    pub(super) holds_writes: bool,
    /// When the last alarm rang.
    pub(super) rang_at: UnixMillis,
    /// The time and the operation of the last timer that has fired, and how often in a row.
    pub(super) fired: (UnixMillis, u64),
    pub(super) repeats: u32,
}

/// When each partition with a timer must be looked at.
#[derive(Default)]
pub(super) struct Alarms {
    times: Mutex<BTreeSet<(UnixMillis, PartitionId)>>,
    pub(super) has_earlier: Notify,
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
        let first = times.first().map(|it| it.0);
        before.map(|it| times.remove(&(it, partition)));
        times.extend(time.map(|it| (it, partition)));
        if time.is_some_and(|time| first.is_none_or(|first| time < first)) {
            self.has_earlier.notify_one();
        }
    }
}

impl Timer {
    pub(super) fn identity(&self) -> (UnixMillis, u64) {
        (self.due, fingerprint(&self.op.bytes))
    }
}

impl Timing {
    pub(super) fn record_firing(&mut self, partition: PartitionId) {
        let fired = self.next.take().map(|it| it.identity()).unwrap_or_default();
        let is_repeated = std::mem::replace(&mut self.fired, fired) == fired;
        self.repeats = if is_repeated {
            self.repeats.saturating_add(1)
        } else {
            0
        };
        if self.repeats == REPEATS_MAX {
            tracing::warn!(%partition, "the operation of a timer does not change what next_timer returns");
        }
    }
}
