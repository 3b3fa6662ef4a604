//! Writes the compacted file, and replaces the WAL by it. `crate::compaction` chooses its content.

use std::panic::{AssertUnwindSafe, catch_unwind};

use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;

use crate::persist::record::{Change, Layout, encode};
use crate::persist::writer::Disk;
use crate::position::Position;
use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// The compacted file gets an fsync after at most this many bytes. The fsyncs of the WAL wait
/// behind each of these, so each must be short.
const SYNC_BYTES: usize = 1 << 20;

const CANCELLED: &str = "the compaction was cancelled";

/// Where the log of a partition starts in the compacted file, and the data that no store has kept.
pub(crate) struct Start {
    pub(crate) position: Position,
    pub(crate) time: UnixMillis,
    pub(crate) layout: Layout,
    /// Whether the stores of all states have kept their data.
    pub(crate) is_all_kept: bool,
    pub(crate) snapshot: Option<Box<dyn Snapshot>>,
}

impl Disk {
    /// Runs one compaction, in which `filling` writes the start of each partition. Returns whether
    /// it is complete.
    pub(crate) async fn compact(
        &self,
        filling: impl Future<Output = Result<(), StoreError>>,
    ) -> Result<bool, StoreError> {
        self.begin_compaction()?;
        let filled = filling.await;
        if let Err(error) = filled.and_then(|()| Ok(self.wal().sync_compacted()?)) {
            self.wal().cancel_compaction(&describe(&*error))?;
        }
        let is_complete = self.wal().finish_compaction()?;
        self.latency().await;
        Ok(is_complete)
    }

    pub(crate) fn is_compacting(&self) -> bool {
        self.wal().is_compacting()
    }

    /// Reads the snapshot of `start`, and writes it to the compacted file. Returns the sequence
    /// number after which the partition's log starts.
    pub(crate) async fn write_start(
        &self,
        partition: PartitionId,
        mut start: Start,
        unsynced: &mut usize,
    ) -> Result<u64, StoreError> {
        let position = start.position;
        let mut pages = Vec::new();
        if let Some(mut snapshot) = start.snapshot {
            while let Some(page) = unless_panic(|| snapshot.next_page(PAGE_BYTES))? {
                pages.push(page);
            }
        }
        if start.is_all_kept && pages.is_empty() {
            // Earlier builds can read this form.
            start.layout.pages_at = position;
        }
        let change = Change::snapshot(
            partition,
            position,
            start.time,
            start.layout,
            pages,
            Change::Again,
        );
        let mut left = change.size();
        if !self.space().can_compact(partition, left) {
            return Err(format!("the disk has no space for its {left} bytes").into());
        }
        self.space().snapshotted(partition, left);
        let eighth = usize::try_from(self.space().small_wal() / 8);
        let sync_bytes = eighth.map_or(SYNC_BYTES, |bytes| bytes.min(SYNC_BYTES));
        let writing = async {
            let mut frame = self.wal().reserve(&encode(&[change])?)?.ok_or(CANCELLED)?;
            while let written @ 1.. = frame.write_chunk()? {
                self.record_copied(written.min(left));
                left = left.saturating_sub(written);
                *unsynced += written;
                if *unsynced >= sync_bytes {
                    *unsynced = 0;
                    self.wal().sync_compacted()?;
                }
                self.latency().await;
                // A cancellation point.
                tokio::task::yield_now().await;
                if !self.is_compacting() {
                    return Err(StoreError::from(CANCELLED));
                }
            }
            Ok(position.seq)
        };
        let written = writing.await;
        self.record_copied(left);
        written
    }
}

/// Runs `call`, and turns a panic into an error: a panic of the application must not end the
/// thread.
pub(crate) fn unless_panic<T>(
    call: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| Err("the application panicked".into()))
}
