//! [`LocalHealth`]: how late this process is scheduled, and how much longer its timeouts last
//! because of that.

use core::time::Duration;

use crate::time::Instant;

/// A delay up to this long is normal, and is not counted.
const NOISE: Duration = Duration::from_millis(20);

/// The period over which past scheduling delay (lost time) decays to zero.
const MEMORY: Duration = Duration::from_secs(5);

/// The factor by which the lost time is multiplied to get the grace period. A request waits for
/// several threads, and the noisy neighbours that delay this process often delay its peers too.
const FACTOR: u32 = 4;

/// The most lost time that is remembered, so that a process that is always late still detects
/// failures.
const LOST_MAX: Duration = Duration::from_millis(1_250);

/// For this long after a stall has ended, its full length is added to the grace period, while the
/// messages that it held up are handled.
const CATCH_UP: Duration = Duration::from_secs(1);

/// A process is starved if its recent lost time is at least this long.
const STARVED: Duration = Duration::from_millis(500);

/// The scheduling delay of a task, as in Lifeguard's local health awareness.
///
/// A task that wakes up late cannot tell a silent peer from its own delay. It adds the
/// [`grace`](Self::grace) to each timeout by which it detects failed peers. Leases are never
/// extended by the grace: they are measured in real time.
#[derive(Clone, Copy, Debug, Default)]
pub struct LocalHealth {
    /// When the sleeping task should wake up.
    due: Option<Instant>,
    /// The sum of the recent delays, and the end of the last one.
    lost: (Duration, Instant),
    /// The longest recent delay, and its end.
    stall: (Duration, Instant),
}

impl LocalHealth {
    /// Records that the task sleeps until `due`, unless something wakes it before.
    pub const fn sleep_until(&mut self, due: Instant) {
        self.due = Some(due);
    }

    /// Records that the task runs at `now`. Returns how late it is.
    pub fn wake(&mut self, now: Instant) -> Duration {
        let delay = now.saturating_since(self.due.take().unwrap_or(now));
        if delay > NOISE {
            self.lost = (LOST_MAX.min(self.lost(now) + delay), now);
            if delay >= self.stall(now) {
                self.stall = (delay, now);
            }
        }
        delay
    }

    /// Returns the time to add to a timeout at `now`: zero for a task that is on time. It includes
    /// the delay of a task that is overdue, so another thread may call this on a copy.
    #[must_use]
    pub fn grace(mut self, now: Instant) -> Duration {
        self.wake(now);
        self.lost(now) * FACTOR + self.stall(now)
    }

    /// Returns whether the task has recently lost so much time that an operator should know.
    #[must_use]
    pub fn is_starved(mut self, now: Instant) -> bool {
        self.wake(now);
        self.lost(now) >= STARVED
    }

    fn lost(&self, now: Instant) -> Duration {
        let (lost, at) = self.lost;
        let left = MEMORY.saturating_sub(now.saturating_since(at));
        let faded = lost.as_micros() * left.as_micros() / MEMORY.as_micros();
        Duration::from_micros(u64::try_from(faded).unwrap_or(u64::MAX))
    }

    fn stall(&self, now: Instant) -> Duration {
        match self.stall {
            (stall, ended_at) if now < ended_at + CATCH_UP => stall,
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns the health and the current time after `rounds` sleeps of 100 ms, each of which ends
    /// `delay` late.
    fn after(rounds: u32, delay: Duration) -> (LocalHealth, Instant) {
        let mut health = LocalHealth::default();
        let mut now = Instant::ZERO;
        for _ in 0..rounds {
            health.sleep_until(now + ms(100));
            now = now + ms(100) + delay;
            assert_eq!(health.wake(now), delay);
        }
        (health, now)
    }

    #[test]
    fn a_task_that_is_on_time_gets_no_grace() {
        let (health, now) = after(1_000, NOISE);
        assert_eq!((health.grace(now), health.is_starved(now)), (ms(0), false));
    }

    #[test]
    fn one_short_delay_gives_little_grace_and_is_forgotten() {
        let (health, now) = after(1, ms(50));
        assert!(!health.is_starved(now));
        let graces = [0, 2_500, 5_000].map(|later| health.grace(now + ms(later)));
        assert_eq!(graces, [ms(250), ms(100), ms(0)]);
    }

    #[test]
    fn the_grace_of_a_task_that_is_always_late_is_bounded() {
        let (health, now) = after(1_000, ms(200));
        assert!(health.is_starved(now));
        assert_eq!(health.grace(now), ms(5_200));
        assert!(!health.is_starved(now + MEMORY));
    }

    #[test]
    fn a_long_stall_is_excused_in_full_even_before_the_task_has_woken_up() {
        let mut health = LocalHealth::default();
        health.sleep_until(Instant::ZERO);
        let resumed_at = Instant::ZERO + ms(60_000);
        assert_eq!(health.grace(resumed_at), ms(65_000));
        health.wake(resumed_at);
        assert_eq!(health.grace(resumed_at + ms(500)), ms(64_500));
        assert_eq!(health.grace(resumed_at + CATCH_UP), ms(4_000));
    }
}
