//! Flushes the write buffers of the stores on a thread of its own, so that `apply` does not wait for that.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::describe;

use crate::partitions::Partitions;
use crate::persist::compacted::unless_panic;
use crate::rt::tasks::run_on_thread;
use crate::store::StoreError;

/// The shortest pause after the buffers were found small enough. Otherwise each batch would wake the thread.
const PAUSE: Duration = Duration::from_millis(10);

impl Partitions {
    /// Keeps half of each buffer free. Stops the node when a store fails.
    pub(crate) async fn flush_buffers(self: Arc<Self>) {
        let partitions = Arc::clone(&self);
        let flushing = async move {
            loop {
                match unless_panic(|| partitions.flush_step()) {
                    // A cancellation point.
                    Ok(true) => tokio::task::yield_now().await,
                    Ok(false) => {
                        tokio::time::sleep(PAUSE).await;
                        partitions.unflushed.notified().await;
                    }
                    Err(error) => break describe(&*error),
                }
            }
        };
        let ended = run_on_thread(self.host.execution, "clusterkit-flush", flushing).await;
        self.machine
            .fail(ended.unwrap_or_else(|error| describe(&error)));
    }

    /// Returns whether a store has written anything.
    fn flush_step(&self) -> Result<bool, StoreError> {
        let room = self
            .disk
            .as_ref()
            .map_or(usize::MAX, |disk| disk.space().buffer_room());
        let mut has_written = false;
        for store in self.machine.buffered_stores() {
            has_written |= store.flush(room.min(store.buffer_capacity() / 2))?;
        }
        Ok(has_written)
    }
}
