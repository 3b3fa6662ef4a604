//! Decides when a process sends its next heartbeat.

use core::time::Duration;

use crate::time::Instant;

/// The heartbeat interval is divided into this many steps. The gap between two heartbeats is never
/// shorter than one step.
const STEPS: u32 = 8;

/// The reason to send a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The interval has passed, and there is no other reason.
    None,
    /// This node is primary of a partition, but gets its token only after other nodes have sent
    /// their heartbeats.
    Waiting,
    /// The content has changed since the last heartbeat.
    News,
}

/// Decides when the next heartbeat is sent. A handover lasts until the heartbeats that the new
/// primary's token depends on have been exchanged. So changes are sent at once, and a node that
/// waits for a token sends heartbeats more often: after one step, then two, then four. At most
/// [`STEPS`] heartbeats are sent per interval; each contains all changes since the previous one.
#[derive(Debug)]
pub(super) struct Pace {
    pub(super) interval: Duration,
    sent: Option<Instant>,
    /// The time until the next heartbeat while this node waits for a token.
    gap: Duration,
}

impl Pace {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            sent: None,
            gap: interval,
        }
    }

    fn step(&self) -> Duration {
        self.interval / STEPS
    }

    /// Returns the time until the next heartbeat.
    pub(super) fn left(&self, urgency: Urgency, now: Instant) -> Duration {
        let gap = match urgency {
            Urgency::None => self.interval,
            Urgency::Waiting => self.gap,
            Urgency::News => self.step(),
        };
        self.sent
            .map_or(Duration::ZERO, |sent| (sent + gap).saturating_since(now))
    }

    /// Records that a heartbeat was sent at `now`.
    pub(super) fn sent(&mut self, urgency: Urgency, now: Instant) {
        self.sent = Some(now);
        self.gap = match urgency {
            Urgency::News => self.step(),
            Urgency::Waiting | Urgency::None => (self.gap * 2).min(self.interval),
        };
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(80);

    /// Returns the times at which heartbeats are sent, up to `end`, with the given urgency at each
    /// millisecond.
    fn pulses(end: u64, urgency: impl Fn(u64) -> Urgency) -> Vec<u64> {
        let mut pace = Pace::new(INTERVAL);
        let mut sent = Vec::new();
        for ms in 0..=end {
            let now = Instant::from_millis(ms);
            if pace.left(urgency(ms), now).is_zero() {
                pace.sent(urgency(ms), now);
                sent.push(ms);
            }
        }
        sent
    }

    #[test]
    fn news_is_reported_at_once_and_a_waiting_primary_reports_more_often() {
        assert_eq!(pulses(240, |_| Urgency::None), [0, 80, 160, 240]);
        let news = pulses(200, |ms| match ms {
            45 => Urgency::News,
            _ => Urgency::None,
        });
        assert_eq!(
            news,
            [0, 45, 125],
            "the interval counts from the last report"
        );
        let waiting = pulses(400, |ms| match ms {
            0..45 => Urgency::None,
            45 => Urgency::News,
            _ => Urgency::Waiting,
        });
        assert_eq!(waiting, [0, 45, 55, 75, 115, 195, 275, 355]);
    }

    #[test]
    fn constant_news_causes_one_report_per_step() {
        let sent = pulses(800, |_| Urgency::News);
        assert_eq!(sent.len(), 81);
        assert!(sent.windows(2).all(|pair| pair[1] - pair[0] == 10));
    }
}
