//! The clocks of one simulated machine.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::cluster::{Instant, UnixMillis};
use clusterkit::options::Clock;
use tokio::task;

/// Wall time at the start of every run: the first of January 2030.
pub const BEGINNING: UnixMillis = UnixMillis(1_893_456_000_000);

/// A task that runs for longer than this is not serving a client's request.
const LONG_LIVED: Duration = Duration::from_millis(600);

/// The milliseconds that only the wall clock of a process counts: the time of suspends, and the
/// clock's error.
pub(super) type WallShift = Arc<AtomicI64>;

/// The monotonic clock and the wall clock of a process. Both follow the timers of its runtime. The
/// world drives the timers at the speed of the machine, so a clock that drifts changes the timers,
/// too.
#[derive(Debug)]
pub(crate) struct SimClock {
    base: tokio::time::Instant,
    /// Wall clock of the machine when the process started.
    began: Duration,
    wall_shift: WallShift,
    trap: Arc<TaskTrap>,
    /// The task of the application's `main`.
    main: Option<task::Id>,
}

/// Kills a task for [`crate::Fault::TaskDies`]. Nearly every loop of a node reads the clock, so the
/// trap needs no list of the loops, and it also finds loops that nothing supervises.
#[derive(Debug, Default)]
pub(super) struct TaskTrap(Mutex<Option<Armed>>);

#[derive(Debug)]
struct Armed {
    to_spare: u32,
    /// When each task first read the clock, or `None` once it was spared.
    seen: BTreeMap<task::Id, Option<Duration>>,
}

impl TaskTrap {
    fn armed(&self) -> MutexGuard<'_, Option<Armed>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn arm(&self, to_spare: u32) {
        let seen = BTreeMap::new();
        *self.armed() = Some(Armed { to_spare, seen });
    }

    pub(super) fn disarm(&self) {
        *self.armed() = None;
    }

    /// Returns whether `task`, which reads the clock at `now`, must die.
    fn springs(&self, task: task::Id, now: Duration) -> bool {
        let mut trap = self.armed();
        let sprung = trap.take_if(|armed| {
            let seen = armed.seen.entry(task).or_insert(Some(now));
            if seen.take_if(|since| now >= *since + LONG_LIVED).is_none() {
                return false;
            }
            armed
                .to_spare
                .checked_sub(1)
                .map(|left| armed.to_spare = left)
                .is_none()
        });
        sprung.is_some()
    }
}

impl SimClock {
    /// Returns the clocks of a process that starts at `began`. Must be called within its runtime.
    pub(super) fn new(began: Duration, wall_shift: WallShift, trap: Arc<TaskTrap>) -> Self {
        let base = clusterkit_base::clock::now();
        Self {
            base,
            began,
            wall_shift,
            trap,
            main: task::try_id(),
        }
    }
}

impl Clock for SimClock {
    fn now(&self) -> Instant {
        let elapsed = self.base.elapsed();
        let task = task::try_id().filter(|task| Some(*task) != self.main);
        if task.is_some_and(|task| self.trap.springs(task, elapsed)) {
            // Unlike `panic!`, this does not call the panic hook, so the simulator does not mistake
            // it for a bug.
            std::panic::resume_unwind(Box::new("an injected fault"));
        }
        Instant::ZERO + elapsed
    }

    fn wall(&self) -> UnixMillis {
        let since = self.began + self.base.elapsed();
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        UnixMillis(
            BEGINNING
                .0
                .saturating_add(millis)
                .saturating_add_signed(self.wall_shift.load(Ordering::Relaxed)),
        )
    }
}
