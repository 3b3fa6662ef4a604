//! [`Supervisor`]: detects when a long-lived task of a node has died or hangs. `lifecycle/api.rs`
//! then stops the node, because a node with a missing part would keep roles that it cannot fill.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::tasks::panic_message;
use clusterkit_core::planted;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::SetOnce;

/// Time is counted in ticks, so that a pause of the whole process does not count.
const TICK: Duration = Duration::from_secs(1);

/// A task counts as hung if it has not yielded for this many ticks. The node's own loops never
/// block.
const HUNG_TICKS: u32 = 30;

#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    failure: SetOnce<String>,
    /// A counter for each timed task. It is 0 between two polls. During a poll, it is one more than
    /// the number of ticks since the poll began.
    timed: Mutex<Vec<(&'static str, Arc<AtomicU32>)>>,
}

impl Supervisor {
    /// Wraps `task` so that a panic in it fails the node.
    pub(crate) fn watch(
        self: &Arc<Self>,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let supervisor = Arc::clone(self);
        Box::pin(async move {
            if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
                planted!(DeadTaskIsIgnored => return);
                supervisor.fail(format!(
                    "the task `{name}` has panicked: {}",
                    panic_message(&*panic)
                ));
            }
        })
    }

    /// Like [`Self::watch`], but also fails the node if the task blocks its thread. Use it for a
    /// task that runs no code of the application.
    pub(crate) fn watch_timed(
        self: &Arc<Self>,
        name: &'static str,
        task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let mut task = self.watch(name, task);
        let ticks = Arc::<AtomicU32>::default();
        self.timed().push((name, Arc::clone(&ticks)));
        Box::pin(poll_fn(move |context| {
            ticks.store(1, Ordering::Relaxed);
            let polled = task.as_mut().poll(context);
            ticks.store(0, Ordering::Relaxed);
            polled
        }))
    }

    fn timed(&self) -> MutexGuard<'_, Vec<(&'static str, Arc<AtomicU32>)>> {
        self.timed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail(&self, reason: String) {
        // The first failure is the cause of the others.
        let _ = self.failure.set(reason);
    }

    fn tick(&self) {
        for (name, ticks) in &*self.timed() {
            let count = |ticks: u32| (ticks > 0).then(|| ticks.saturating_add(1));
            if let Ok(HUNG_TICKS..) = ticks.try_update(Ordering::Relaxed, Ordering::Relaxed, count)
            {
                self.fail(format!(
                    "the task `{name}` has blocked its thread for {:?}",
                    TICK * HUNG_TICKS
                ));
            }
        }
    }

    /// Waits until a task has died or hangs, and returns the reason.
    pub(crate) async fn failed(&self) -> String {
        loop {
            match tokio::time::timeout(TICK, self.failure.wait()).await {
                Ok(reason) => return reason.clone(),
                Err(_) => self.tick(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_does_not_yield_fails_the_node_and_one_that_waits_does_not() {
        let supervisor = Arc::<Supervisor>::default();
        let watching = Arc::clone(&supervisor);
        let task = async move {
            for _ in 0..2 {
                (1..HUNG_TICKS).for_each(|_| watching.tick());
                tokio::task::yield_now().await;
            }
            assert_eq!(watching.failure.get(), None);
            (0..HUNG_TICKS).for_each(|_| watching.tick());
        };
        supervisor.watch_timed("driver", task.boxed()).await;
        let reason = supervisor.failed().await;
        assert_eq!(reason, "the task `driver` has blocked its thread for 30s");
    }
}
