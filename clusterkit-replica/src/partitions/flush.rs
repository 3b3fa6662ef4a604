//! Flushes the write buffers of the stores on a thread of its own, so that `apply` does not wait for that.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::{PartitionId, describe};

use crate::partitions::Partitions;
use crate::persist::compacted::unless_panic;
use crate::rt::tasks::run_on_thread;
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;

/// The shortest pause after the buffers were found small enough. Otherwise each batch would wake the thread.
const PAUSE: Duration = Duration::from_millis(10);

impl Partitions {
    /// Keeps half of each buffer free. Stops the node when a store fails.
    pub(crate) async fn flush_buffers(self: Arc<Self>) {
        let partitions = Arc::clone(&self);
        let flushing = async move {
            loop {
                match partitions.flush_step().await {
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

    /// Lets the thread look at the buffers again.
    pub(crate) fn request_flush(&self) {
        self.unflushed.notify_one();
    }

    /// Returns whether a store has written anything.
    async fn flush_step(&self) -> Result<bool, StoreError> {
        let room = self
            .disk
            .as_ref()
            .map_or(usize::MAX, |disk| disk.space().buffer_room());
        let mut has_written = false;
        for buffer in self.machine.write_buffers() {
            let max_bytes = room.min(buffer.capacity() / 2);
            if let Some(partition) = unless_panic(|| Ok(buffer.due(max_bytes)))? {
                self.flush_buffer(buffer, partition).await?;
                has_written = true;
            }
        }
        Ok(has_written)
    }

    /// Makes what `buffer` has of `partition` durable, after the answers of those operations.
    pub(crate) async fn flush_buffer(
        &self,
        buffer: &dyn WriteBuffer,
        partition: PartitionId,
    ) -> Result<(), StoreError> {
        let _flushing = self.flushing.lock().await;
        let is_frozen = unless_panic(|| Ok(buffer.freeze(partition)))?;
        if is_frozen {
            // The running batch may be frozen already, and has yet to submit its answers.
            drop(self.applying.lock());
            self.log_answers().await;
            unless_panic(|| buffer.flush())
                .inspect_err(|error| self.machine.fail(describe(&**error)))?;
        }
        Ok(())
    }

    /// Called between batches: the next one flushes a buffer that is too full.
    pub(super) async fn prepare_overflow(&self) {
        let is_full = |buffer: &dyn WriteBuffer| buffer.bytes() > buffer.capacity();
        if self.machine.write_buffers().any(is_full) {
            self.log_answers().await;
        }
    }

    async fn log_answers(&self) {
        if let Some(disk) = &self.disk {
            disk.flush_answers();
            // The writer reports its own failure, and stops the node.
            drop(disk.flushed().await);
        }
    }
}
