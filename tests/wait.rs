//! Waits with a timeout, for the tests of several crates. The module that includes this file
//! defines `LIMIT`.
#![allow(dead_code, reason = "no test binary uses every function")]

use std::time::Duration;

use tokio::time::{interval, timeout};

use super::LIMIT;

/// Awaits `work`, and panics with `what` after [`LIMIT`].
pub(crate) async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    let done = timeout(LIMIT, work).await;
    done.unwrap_or_else(|_| panic!("not within {LIMIT:?}: {what}"))
}

pub(crate) async fn soon<T>(work: impl Future<Output = T>) -> T {
    within("the future completes", work).await
}

/// Polls `probe` until it returns a value.
pub(crate) async fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let mut ticks = interval(Duration::from_millis(5));
    let polling = async {
        loop {
            if let Some(found) = probe() {
                return found;
            }
            // Other tasks must run even if `probe` blocks for longer than a tick.
            ticks.reset();
            ticks.tick().await;
        }
    };
    within(what, polling).await
}

/// Polls `condition` until it holds.
pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    until(what, || condition().then_some(())).await;
}
