//! One simulated machine: a process with its own runtime and clock, driven by the world.
//!
//! Every process runs on a single-threaded tokio runtime. Its time advances only when the world
//! drives the machine. A machine with a drifting clock gets more or less time than has passed. A
//! paused machine gets no time, and catches up when it resumes. A crash drops the runtime with
//! everything in it. The disk and the network reject the old process before that, so values that
//! are dropped late have no effect.

use std::future::Future;
use std::time::Duration;

use clusterkit_base::clock;
use tokio::runtime::{Builder, EnterGuard, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::Rng;

/// Virtual time for which the machines run before the network delivers messages again.
pub const TURN: Duration = Duration::from_millis(2);

/// A machine, with or without a process.
#[derive(Debug, Default)]
pub struct Machine {
    process: Option<Process>,
    /// Error of its clock in parts per million, positive if the clock is fast.
    ppm: i32,
    paused: bool,
    /// Whether its process has not had a whole turn since the last pause.
    is_late: bool,
    /// Time that passed while the machine was paused.
    owed: Duration,
    /// Time up to which the world has driven it.
    driven: Duration,
    /// When its last suspend ended.
    woke_at: Option<Duration>,
}

#[derive(Debug)]
struct Process {
    runtime: Runtime,
    task: JoinHandle<()>,
    base: Instant,
    /// Time that has passed on its clock.
    local: Duration,
}

impl Machine {
    /// Starts a process at `now`. `program` is called within its runtime.
    pub fn start<F>(&mut self, now: Duration, rng: &mut Rng, program: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtime = runtime(rng);
        let entered = runtime.enter();
        let base = clock::now();
        let task = runtime.spawn(program());
        drop(entered);
        self.paused = false;
        self.owed = Duration::ZERO;
        self.driven = now;
        self.process = Some(Process {
            runtime,
            task,
            base,
            local: Duration::ZERO,
        });
    }

    /// Lets the machine run until `now`.
    pub fn drive(&mut self, now: Duration) {
        let passed = now.saturating_sub(self.driven);
        self.driven = now;
        let millionths = u32::try_from(1_000_000 + self.ppm.max(-999_999)).unwrap_or(1);
        let passed = passed * millionths / 1_000_000;
        if self.paused {
            self.owed += passed;
            return;
        }
        self.is_late = false;
        let Some(process) = &mut self.process else {
            return;
        };
        process.local += passed;
        let until = process.base + whole(process.local);
        // The sleep is created inside the runtime, because its timer belongs to that runtime.
        let turn = async { tokio::time::sleep_until(until).await };
        process.runtime.block_on(turn);
    }

    /// Runs `work` as another task in the runtime of the process.
    pub fn also(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        if let Some(process) = &self.process {
            drop(process.runtime.spawn(work));
        }
    }

    /// Enters the runtime of the process, so that code of the embedded node reads the clock of this
    /// machine.
    pub(crate) fn enter(&self) -> Option<EnterGuard<'_>> {
        let process = self.process.as_ref()?;
        Some(process.runtime.enter())
    }

    /// Returns the time that has passed on the clock of its process.
    pub(crate) fn local(&self) -> Duration {
        let process = self.process.as_ref();
        process.map_or(Duration::ZERO, |process| whole(process.local))
    }

    /// Returns whether the machine's clock has stood still, because of a suspend, within the last
    /// `time`.
    pub(crate) fn has_slept_within(&self, time: Duration) -> bool {
        self.woke_at.is_some_and(|at| self.driven < at + time)
    }

    /// Returns the error of its clock in parts per million.
    pub const fn ppm(&self) -> i32 {
        self.ppm
    }

    pub(crate) const fn is_paused(&self) -> bool {
        self.paused
    }

    /// Returns whether the process may not have published yet what it did before a pause.
    pub(crate) const fn is_late(&self) -> bool {
        self.is_late
    }

    /// Returns whether the machine has a process.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns true if its application has ended.
    pub(crate) fn has_ended(&self) -> bool {
        let process = self.process.as_ref();
        process.is_some_and(|process| process.task.is_finished())
    }

    /// Pauses the machine.
    pub fn pause(&mut self) {
        self.paused = true;
        self.is_late = true;
    }

    /// Resumes the machine after a pause. Its clock jumps, and its timers are late.
    pub fn resume(&mut self) {
        self.paused = false;
        let owed = std::mem::take(&mut self.owed);
        let Some(process) = &mut self.process else {
            return;
        };
        let before = whole(process.local);
        process.local += owed;
        let jump = whole(process.local) - before;
        process
            .runtime
            .block_on(async { tokio::time::advance(jump).await });
    }

    /// Resumes the machine after a suspend, which its monotonic clock and its timers do not count.
    /// Returns the duration of the suspend.
    pub fn wake(&mut self) -> Duration {
        let slept = std::mem::take(&mut self.owed);
        (self.paused, self.woke_at) = (false, Some(self.driven));
        slept
    }

    pub(crate) fn drift(&mut self, ppm: i32) {
        self.ppm = ppm;
    }

    /// Ends the process at once.
    pub fn kill(&mut self) {
        self.process = None;
        self.paused = false;
        self.owed = Duration::ZERO;
    }
}

/// Returns `time` in whole milliseconds, the resolution of timers.
fn whole(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

fn runtime(rng: &mut Rng) -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    let mut seed = [0; 32];
    rng.fill(&mut seed);
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed));
    builder
        .build()
        .expect("invariant: a runtime without IO needs no resources of the system")
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    /// Starts an application that records the time of each tick of 100 ms, by its own clock.
    fn ticking(machine: &mut Machine) -> Arc<Mutex<Vec<u128>>> {
        let seen = Arc::new(Mutex::new(Vec::new()));
        let noted = Arc::clone(&seen);
        machine.start(Duration::ZERO, &mut Rng::new(1), || async move {
            let start = clock::now();
            let mut turns = tokio::time::interval(Duration::from_millis(100));
            turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            loop {
                turns.tick().await;
                noted.lock().unwrap().push(start.elapsed().as_millis());
            }
        });
        seen
    }

    #[test]
    fn timers_follow_a_drifting_clock() {
        let mut machine = Machine::default();
        machine.drift(500_000);
        let seen = ticking(&mut machine);
        for step in 1..=201 {
            machine.drive(Duration::from_millis(step * 2));
        }
        assert_eq!(*seen.lock().unwrap(), [0, 100, 200, 300, 400, 500, 600]);
    }

    #[test]
    fn a_paused_machine_continues_with_late_timers() {
        let mut machine = Machine::default();
        let seen = ticking(&mut machine);
        machine.drive(Duration::from_millis(150));
        machine.pause();
        machine.drive(Duration::from_millis(950));
        assert_eq!(seen.lock().unwrap().len(), 2);
        machine.resume();
        machine.drive(Duration::from_millis(1_060));
        assert_eq!(*seen.lock().unwrap(), [0, 100, 950, 1_050]);
    }

    #[test]
    fn a_killed_process_is_dropped() {
        let mut machine = Machine::default();
        let seen = ticking(&mut machine);
        machine.drive(Duration::from_millis(50));
        assert_eq!(Arc::strong_count(&seen), 2);
        machine.kill();
        assert_eq!(Arc::strong_count(&seen), 1);
        machine.drive(Duration::from_millis(500));
        assert_eq!(seen.lock().unwrap().len(), 1);
    }
}
