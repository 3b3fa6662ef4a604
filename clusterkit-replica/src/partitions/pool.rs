//! The threads that apply entries to a blocking store. `apply` has the steps of one batch.
//!
//! One thread applies all partitions for as long as it keeps up, because waking a second thread
//! costs more than a short batch. Further threads join when the queue stands still behind a long
//! batch, or stays filled while the machine has spare cores. The data lock of a partition keeps its
//! batches in order.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit_base::tasks::{TaskSet, run_on_thread};
use futures_util::FutureExt as _;

use crate::partitions::Partitions;

/// How long partitions wait for a thread before a further one joins.
const JOIN_AFTER: Duration = Duration::from_millis(5);

/// The most threads besides the first one.
const HELPERS_MAX: usize = 15;

impl Partitions {
    /// Runs the first thread. Stops the node when the store fails.
    pub(crate) async fn apply_batches(self: Arc<Self>) {
        let partitions = Arc::clone(&self);
        let applying = async move {
            loop {
                partitions.prepare_overflow().await;
                match partitions.apply_next() {
                    // A cancellation point, even if entries never stop coming.
                    Ok(true) => tokio::task::yield_now().await,
                    Ok(false) => partitions.unapplied.queue.filled().await,
                    Err(error) => break describe(&*error),
                }
            }
        };
        let ended = run_on_thread(self.host.execution, "clusterkit-store", applying).await;
        self.machine
            .fail(ended.unwrap_or_else(|error| describe(&error)));
    }

    /// Returns whether the batches of different partitions may run at the same time. A store with a
    /// write buffer may flush in a batch, and the WAL must have the answers of all others by then.
    pub(crate) fn applies_in_parallel(&self) -> bool {
        self.machine.is_blocking() && self.machine.write_buffers().next().is_none()
    }

    /// Adds threads while partitions wait. A thread leaves when it finds the queue empty.
    pub(crate) async fn add_threads(self: Arc<Self>) {
        let ready = &self.unapplied;
        // The runtime for messages has a thread for every two cores.
        let spare_cores = tokio::runtime::Handle::current().metrics().num_workers() - 1;
        let mut helpers = TaskSet::new();
        let mut count = 0;
        loop {
            while ready.queue.is_empty() {
                ready.added.notified().await;
            }
            let before = ready.progress();
            tokio::time::sleep(JOIN_AFTER).await;
            while let Some(Some(_)) = helpers.join_next().now_or_never() {
                count -= 1;
            }
            let now = ready.progress();
            let is_needed = now == before || (now.drained == before.drained && count < spare_cores);
            if is_needed && count < HELPERS_MAX && !ready.queue.is_empty() {
                count += 1;
                helpers.spawn(Arc::clone(&self).help());
            }
        }
    }

    async fn help(self: Arc<Self>) {
        let partitions = Arc::clone(&self);
        let helping = self.machine.call_store(move |_| {
            while partitions.apply_next()? {}
            Ok(())
        });
        if let Err(error) = helping.await {
            self.machine.fail(describe(&*error));
        }
    }
}
