//! Flushes the write buffers of the stores on a dedicated thread, so that `apply` does not wait for
//! a flush.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::internal::LocalFinding;
use clusterkit_base::tasks::run_on_thread;
use clusterkit_core::notice::Notice;
use clusterkit_core::planted;

use crate::partitions::Partitions;
use crate::persist::compacted::unless_panic;
use crate::store::StoreError;
use crate::store::buffer::WriteBuffer;

/// The shortest pause after the buffers were found small enough. Otherwise each batch would wake
/// the thread.
const PAUSE: Duration = Duration::from_millis(10);

/// How often an idle node that has spent its ballast (its reserved disk space) checks for free
/// space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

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
                        let unflushed = partitions.unflushed.notified();
                        if partitions.show_ballast() {
                            let _ = tokio::time::timeout(SPACE_CHECK_INTERVAL, unflushed).await;
                        } else {
                            unflushed.await;
                        }
                    }
                    Err(error) => break describe(&*error),
                }
            }
        };
        let ended = run_on_thread(self.host.execution, "clusterkit-flush", flushing).await;
        self.machine
            .fail(ended.unwrap_or_else(|error| describe(&error)));
    }

    /// Wakes the flush thread, so that it checks the buffers again.
    pub(crate) fn request_flush(&self) {
        self.unflushed.notify_one();
    }

    /// Flushes each buffer that is due. Returns whether a store has written anything.
    async fn flush_step(&self) -> Result<bool, StoreError> {
        self.adjust_ballast();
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

    /// Makes the changes of `partition` in `buffer` durable, after the answers of those operations
    /// are durable in the WAL.
    pub(crate) async fn flush_buffer(
        &self,
        buffer: &dyn WriteBuffer,
        partition: PartitionId,
    ) -> Result<(), StoreError> {
        let _flushing = self.flushing.lock().await;
        let is_frozen = unless_panic(|| Ok(buffer.freeze(partition)))?;
        if is_frozen {
            // Wait for the running batch: its changes may be frozen already, while it has yet to
            // submit its answers.
            drop(self.applying.lock());
            self.log_answers().await;
            self.make_room();
            unless_panic(|| buffer.flush())
                .inspect_err(|error| self.machine.fail(describe(&**error)))?;
        }
        Ok(())
    }

    /// Prepares for the flush that the next batch performs if a buffer is over its capacity. It is
    /// called between batches.
    pub(super) async fn prepare_overflow(&self) {
        let is_full = |buffer: &dyn WriteBuffer| buffer.bytes() > buffer.capacity();
        if self.machine.write_buffers().any(is_full) {
            self.log_answers().await;
            self.make_room();
        }
    }

    /// Holds disk space for the buffers, or frees it for their flush.
    fn adjust_ballast(&self) {
        let Some(disk) = &self.disk else { return };
        let buffered = self.machine.write_buffers().map(WriteBuffer::bytes).sum();
        if let Err(error) = disk.ballast.adjust(buffered) {
            tracing::debug!(%error, "could not reserve disk space for the write buffers");
        }
    }

    /// Deletes all ballast if the disk has just filled up. The writer of the WAL may notice that
    /// only after this flush.
    fn make_room(&self) {
        self.adjust_ballast();
        if let Some(disk) = &self.disk {
            disk.check_wal_ballast();
            planted!(IdleNodeHidesBallast => return);
            if disk.ballast.is_spent() {
                // Wake the flush thread, which shows the spent ballast in the status. That thread
                // is asleep if a compaction has called this on an idle node.
                self.request_flush();
            }
        }
    }

    /// Shows in the status whether the ballast is spent, and returns that.
    fn show_ballast(&self) -> bool {
        let disk = self.disk.as_ref();
        let mebibytes = disk.map_or(0, |disk| disk.ballast.awaited_bytes() >> 20);
        let is_spent = mebibytes > 0;
        let notice =
            if is_spent {
                Some(Notice::new(
                "disk_nearly_full",
                "the disk has filled up, and the node lives on the space that it had reserved",
            )
            .with_next(format!(
                "stop what fills the disk, and free or add space until {mebibytes} MiB are \
                 available"
            )))
            } else {
                None
            };
        self.host
            .handle()
            .report("ballast", notice.map(LocalFinding::Notice));
        is_spent
    }

    async fn log_answers(&self) {
        if let Some(disk) = &self.disk {
            disk.flush_answers();
            // The writer reports its own failure, and stops the node.
            drop(disk.flushed().await);
        }
    }
}
