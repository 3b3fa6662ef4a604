//! Detects when the application's async runtime is blocked, or has ended.
//!
//! The node has a runtime of its own (`rt/runtime.rs`), so it works while the application is
//! blocked. But the tasks of the application do not run: its hooks, its requests, its guarded
//! writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_base::tasks::Task;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::node::inner::Inner;

/// How often the node checks the application's runtime.
const TICK: Duration = Duration::from_millis(250);

/// A warning is logged if the runtime was blocked for at least this long.
const WARN_AFTER: Duration = Duration::from_secs(1);

/// How long the application's runtime has been blocked, in ticks of the node's own runtime. If the
/// whole machine is frozen, both stop.
#[derive(Debug, Default)]
struct BlockTimer {
    pongs: u64,
    ticks: u32,
}

impl BlockTimer {
    /// Handles the end of a tick, with the number of `pongs` so far. Returns how long the runtime
    /// has been blocked, and, if it has just responded again, how long the block lasted.
    fn tick(&mut self, pongs: u64) -> (Duration, Option<Duration>) {
        if pongs == self.pongs {
            self.ticks += 1;
            return (TICK * self.ticks, None);
        }
        self.pongs = pongs;
        let lasted = TICK * std::mem::take(&mut self.ticks);
        (Duration::ZERO, (lasted >= WARN_AFTER).then_some(lasted))
    }
}

/// Watches the application's runtime until the node stops. Calls `stop` when that runtime ends.
pub(crate) async fn run(inner: Arc<Inner>, stop: impl FnOnce()) {
    if inner.runtimes.is_shared() {
        return;
    }
    let ping = Arc::new(Notify::new());
    let pongs = Arc::new(AtomicU64::new(0));
    let gone = CancellationToken::new();
    let responder = {
        let ping = Arc::clone(&ping);
        let pongs = Arc::clone(&pongs);
        let gone = gone.clone();
        let run_queue = Arc::clone(&inner.run_queue);
        let clock = Arc::clone(&inner.clock);
        async move {
            // Dropped with the runtime, or with the owner of the task.
            let _gone = gone.drop_guard();
            loop {
                ping.notified().await;
                pongs.fetch_add(1, Ordering::Relaxed);
                run_queue.sample(clock.now());
            }
        }
    };
    let _responder = Task::<()>::spawn_on(&inner.runtimes.program, responder);
    let mut timer = BlockTimer::default();
    loop {
        ping.notify_one();
        tokio::select! {
            () = inner.local.stop.cancelled() => return,
            () = gone.cancelled() => break,
            () = tokio::time::sleep(TICK) => {}
        }
        let (blocked_for, was_blocked_for) = timer.tick(pongs.load(Ordering::Relaxed));
        if let Some(blocked_for) = was_blocked_for {
            tracing::warn!(
                ?blocked_for,
                "the application's async runtime was blocked: no hook and no request of the \
                 application ran during that time; run blocking code with \
                 tokio::task::spawn_blocking"
            );
        }
        note_blocked(&inner, blocked_for >= inner.settings.blocked_limit);
    }
    tracing::warn!("the application's async runtime has ended: stopping this node");
    stop();
}

fn note_blocked(inner: &Inner, blocked: bool) {
    let changed = inner.health.send_if_modified(|known| {
        let changed = known.blocked != blocked;
        known.blocked = blocked;
        changed
    });
    if changed && blocked {
        let blocked_for = inner.settings.blocked_limit;
        tracing::error!(
            ?blocked_for,
            "the application's async runtime is blocked: this node reports itself as unhealthy, \
             so that its primaries move to other nodes"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_that_does_not_answer_counts_as_blocked() {
        let mut timer = BlockTimer::default();
        let second = Duration::from_secs(1);
        assert_eq!(timer.tick(1), (Duration::ZERO, None));
        for tick in 1..=3 {
            assert_eq!(timer.tick(1), (TICK * tick, None));
        }
        assert_eq!(
            timer.tick(2),
            (Duration::ZERO, None),
            "too short for a log line"
        );
        for _ in 0..7 {
            timer.tick(2);
        }
        assert_eq!(timer.tick(2), (2 * second, None));
        assert_eq!(timer.tick(3), (Duration::ZERO, Some(2 * second)));
    }
}
