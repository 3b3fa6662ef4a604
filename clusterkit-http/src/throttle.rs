//! [`Throttle`]: repeats a warning while its cause lasts, without flooding the log.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::clock;

const INTERVAL: Duration = Duration::from_secs(60);

/// The time before which a warning is not repeated.
#[derive(Debug)]
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Returns true at most once a minute.
    pub(crate) fn allows(&self) -> bool {
        let mut next = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = next.is_none_or(|next| next <= clock::now());
        if is_due {
            *next = Some(clock::deadline(INTERVAL));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_warning_is_repeated_after_a_minute() {
        let throttle = Throttle::new();
        assert!(throttle.allows() && !throttle.allows());
        tokio::time::advance(INTERVAL).await;
        assert!(throttle.allows() && !throttle.allows());
    }
}
