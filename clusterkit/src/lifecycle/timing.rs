//! [`Steps`]: how long each step of a start took. A slow start logs one line that lists the steps.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::time::Instant;

/// A start that takes at least this long is logged with its steps.
const SLOW_START: Duration = Duration::from_secs(1);

/// The steps of one start, each with its duration.
pub(crate) struct Steps {
    clock: Arc<dyn Clock>,
    began: Instant,
    last: Instant,
    text: String,
}

impl Steps {
    pub(crate) fn begin(clock: &Arc<dyn Clock>) -> Self {
        let now = clock.now();
        Self {
            clock: Arc::clone(clock),
            began: now,
            last: now,
            text: String::new(),
        }
    }

    /// Records that `step` has ended. It began when the previous step ended.
    pub(crate) fn ended(&mut self, step: &str) {
        let now = self.clock.now();
        let took = now.saturating_since(self.last).as_secs_f64();
        let comma = if self.text.is_empty() { "" } else { ", " };
        // Writing to a string cannot fail.
        let _ = write!(self.text, "{comma}{step} {took:.2} s");
        self.last = now;
    }

    /// Logs the steps if the start was slow.
    pub(crate) fn log(&self) {
        if let Some(steps) = self.slow() {
            tracing::info!(steps, "this start was slow");
        }
    }

    /// Returns the steps of a slow start.
    fn slow(&self) -> Option<&str> {
        let took = self.last.saturating_since(self.began);
        if took >= SLOW_START {
            Some(&self.text)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use clusterkit_core::time::UnixMillis;

    use super::*;

    /// A clock that advances by 400 ms each time it is read.
    #[derive(Debug, Default)]
    struct Ticking(AtomicU64);

    impl Clock for Ticking {
        fn now(&self) -> Instant {
            Instant::from_millis(self.0.fetch_add(400, Ordering::Relaxed))
        }

        fn wall(&self) -> UnixMillis {
            UnixMillis(0)
        }
    }

    #[test]
    fn only_a_slow_start_names_its_steps() {
        let clock: Arc<dyn Clock> = Arc::new(Ticking::default());
        let mut steps = Steps::begin(&clock);
        steps.ended("looking for a cluster");
        steps.ended("opening the Raft log");
        assert_eq!(steps.slow(), None);
        steps.ended("receiving the Raft log");
        let expected = "looking for a cluster 0.40 s, opening the Raft log 0.40 s, receiving the \
                        Raft log 0.40 s";
        assert_eq!(steps.slow(), Some(expected));
    }
}
