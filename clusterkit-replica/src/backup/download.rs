//! Reads a partition on its primary, either to send its snapshot for a backup, or to check whether
//! a restore would replace any data.

use bytes::{Bytes, BytesMut};
use clusterkit::error::describe;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_http::api::{Problem, ProblemCode};

use super::transfers::Download;
use super::{Backups, try_again};
use crate::machine::chunks::Chunks;
use crate::machine::format::{encode_chunk, encode_header};
use crate::machine::pages::Purpose;
use crate::position::Position;
use crate::protocol::NotFollowed;
use crate::store::StoreError;

/// How many snapshots this node keeps open for backups.
const DOWNLOADS_MAX: usize = 32;

impl Backups {
    pub(super) fn store_problem(&self, partition: PartitionId, error: &StoreError) -> Problem {
        // Another replica takes over from a damaged one.
        if error.is::<NotFollowed>() || self.machine.is_damaged(partition) {
            return try_again(partition, error);
        }
        let error = describe(&**error);
        let message = format_args!("the store cannot read partition {partition}: {error}");
        Problem::new(ProblemCode::Internal, message)
    }

    /// Waits until this node, as the owner of `partition`, has applied every write that was
    /// acknowledged so far.
    pub(super) async fn catch_up_as_owner(
        &self,
        partition: PartitionId,
    ) -> Result<(Epoch, Position), Problem> {
        let token = self.host.node().ownership(partition);
        let epoch = token
            .map_err(|reason| try_again(partition, reason))?
            .epoch();
        let applied = self.partitions.read_barrier(partition, epoch).await;
        Ok((epoch, applied.map_err(|error| try_again(partition, error))?))
    }

    pub(super) async fn is_empty(&self, partition: PartitionId) -> Result<bool, Problem> {
        let partitions = &self.partitions;
        // After this barrier, this primary knows if a restore has begun, and then accepts no more
        // writes.
        self.host
            .node()
            .read_barrier()
            .await
            .map_err(|error| try_again(partition, error))?;
        let (_, applied) = self.catch_up_as_owner(partition).await?;
        let known = partitions.update(partition, |local| match &local.replica {
            _ if self.machine.is_damaged(partition) => Some(false),
            replica if replica.was_never_written() => Some(true),
            replica if replica.has_operation_after(applied.seq) => Some(false),
            _ => None,
        });
        if let Some(is_empty) = known.flatten() {
            return Ok(is_empty);
        }
        // Ask the store, whose data includes the operations that the log has dropped since the
        // barrier.
        let shared = partitions.share_data(partition, applied).await;
        let shared = shared.map_err(|error| try_again(partition, error))?;
        let asking = partitions.with_data(partition, shared, move |machine, _| {
            machine.is_partition_empty(partition)
        });
        asking
            .await
            .and_then(|is_empty| is_empty.ok_or(NotFollowed::NotPrimary)?)
            .map_err(|error| self.store_problem(partition, &error))
    }

    pub(super) async fn download(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
    ) -> Result<Bytes, Problem> {
        let downloads = &self.downloads;
        let (mut encoded, chunks) = match downloads.take(partition, transfer) {
            _ if offset == 0 => self.begin_download(partition).await?,
            Some(download) if download.offset == offset => (BytesMut::new(), download.chunks),
            _ => {
                return Err(try_again(
                    partition,
                    "its primary does not know the transfer",
                ));
            }
        };
        let Some(mut chunks) = chunks else {
            return Ok(Bytes::new());
        };
        let reading = self.machine.call_store(move |_| {
            let chunk = chunks.next_chunk()?;
            encode_chunk(&chunk, &mut encoded);
            Ok((encoded, (!chunk.is_last).then_some(chunks)))
        });
        let (encoded, chunks) = reading
            .await
            .map_err(|error| self.store_problem(partition, &error))?;
        let offset = offset + encoded.len() as u64;
        downloads.keep(
            partition,
            transfer,
            Download { offset, chunks },
            self.host.now(),
        );
        Ok(encoded.freeze())
    }

    /// Takes a snapshot. Returns its header, and its chunks.
    async fn begin_download(
        &self,
        partition: PartitionId,
    ) -> Result<(BytesMut, Option<Chunks>), Problem> {
        if self.downloads.len() >= DOWNLOADS_MAX {
            let message =
                format_args!("a node sends {DOWNLOADS_MAX} snapshots for backups already");
            return Err(Problem::new(ProblemCode::TooMany, message));
        }
        let (epoch, _) = self.catch_up_as_owner(partition).await?;
        self.refuse_during_restore()?;
        let opening =
            self.partitions
                .open_snapshot(partition, Purpose::Backup, (), move |replica| {
                    let is_current = replica.is_primary_in(epoch) && replica.is_established();
                    is_current.ok_or(NotFollowed::NotPrimary)
                });
        let snapshot = opening
            .await
            .map_err(|error| self.store_problem(partition, &error))?;
        let header = encode_header(snapshot.position, snapshot.time);
        Ok((header, Some(snapshot.chunks)))
    }
}
