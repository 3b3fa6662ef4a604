//! Receives a snapshot from a backup on the primary of its partition, or checks such a snapshot on
//! any node. `replace` installs a received snapshot.

use std::sync::Arc;

use bytes::Bytes;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_http::api::{Problem, ProblemCode};

use super::replace::no_space;
use super::transfers::{Receiving, Upload};
use super::{Backups, try_again};
use crate::machine::format::{PageDecoder, Split, decode_header};
use crate::machine::pages::is_preamble;
use crate::partitions::fetched::FetchedSnapshot;

fn malformed(partition: PartitionId, reason: &str) -> Problem {
    let message = format_args!("the snapshot of partition {partition} is malformed: {reason}");
    Problem::new(ProblemCode::InvalidArgument, message)
}

impl Backups {
    /// Receives the next chunk. An empty chunk installs the snapshot. Returns whether the
    /// installation is committed.
    pub(super) async fn upload(
        self: &Arc<Self>,
        partition: PartitionId,
        run: u64,
        transfer: u64,
        offset: u64,
        mut chunk: Bytes,
    ) -> Result<bool, Problem> {
        let uploads = &self.uploads;
        let length = chunk.len() as u64;
        let upload = match offset {
            0 => Some(self.begin_upload(partition, run, &mut chunk).await?),
            _ => uploads.take(partition, transfer),
        };
        let mut installation = match upload {
            Some(Upload::Receiving(mut upload)) if upload.offset == offset && length > 0 => {
                upload.offset += length;
                self.receive(partition, &mut upload, &chunk).await?;
                uploads.keep(
                    partition,
                    transfer,
                    Upload::Receiving(upload),
                    self.host.now(),
                );
                return Ok(false);
            }
            Some(Upload::Receiving(upload)) if upload.offset == offset => {
                if !upload.decoder.is_complete() {
                    return Err(malformed(partition, "it is truncated"));
                }
                let backups = Arc::clone(self);
                self.spawn_job(async move { backups.replace_on_isr(partition, run, *upload).await })
            }
            Some(Upload::Installing(installation)) if length == 0 => installation,
            _ => {
                return Err(try_again(
                    partition,
                    "its primary does not know the transfer",
                ));
            }
        };
        let is_done = installation.poll().await?.is_some();
        if !is_done {
            uploads.keep(
                partition,
                transfer,
                Upload::Installing(installation),
                self.host.now(),
            );
        }
        Ok(is_done)
    }

    /// Takes the header from `chunk`, and chooses the position of the snapshot.
    async fn begin_upload(
        &self,
        partition: PartitionId,
        run: u64,
        chunk: &mut Bytes,
    ) -> Result<Upload, Problem> {
        let split = self
            .take_split(chunk)
            .map_err(|reason| malformed(partition, &reason))?;
        let (original, time) =
            decode_header(chunk).map_err(|reason| malformed(partition, &reason))?;
        self.host
            .node()
            .read_barrier()
            .await
            .map_err(|error| try_again(partition, error))?;
        if !self.is_current_run(run) {
            let message = "this restore was given up, or another run has taken over";
            return Err(Problem::new(ProblemCode::Rejected, message));
        }
        self.cancel_jobs_for_restore();
        // The uploads of an interrupted restore occupy spool files.
        self.machine
            .drop_blocking(self.uploads.take_all(partition))
            .await;
        let position = self.partitions.update(partition, |local| {
            let position = local.replica.replacement_position(original.seq);
            position.filter(|_| self.is_whole(partition, local))
        });
        let position = position
            .flatten()
            .ok_or_else(|| self.not_ready(partition))?;
        Ok(Upload::Receiving(Box::new(Receiving {
            offset: 0,
            split,
            decoder: PageDecoder::default(),
            data: FetchedSnapshot::empty_at(position, time),
            is_checked: true,
        })))
    }

    /// Receives the next chunk. Returns whether the check has passed: the store has found no fault
    /// with the first page, or the snapshot has no page. If the snapshot is split, all pages are
    /// checked.
    pub(super) async fn check_first_page(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
        mut chunk: Bytes,
    ) -> Result<bool, Problem> {
        let checks = &self.checks;
        let end = offset + chunk.len() as u64;
        let (split, mut decoder) = match checks.take(partition, transfer) {
            _ if offset == 0 => {
                let split = self
                    .take_split(&mut chunk)
                    .map_err(|reason| malformed(partition, &reason))?;
                decode_header(&mut chunk).map_err(|reason| malformed(partition, &reason))?;
                (split, PageDecoder::default())
            }
            Some((expected, split, decoder)) if expected == offset => (split, decoder),
            _ => return Err(try_again(partition, "this node does not know the transfer")),
        };
        decoder.push(&chunk);
        while let Some(page) = decoder
            .next_page()
            .map_err(|reason| malformed(partition, &reason))?
        {
            let is_of_store = !is_preamble(&page);
            self.convert_page(partition, split, page).await?;
            if is_of_store && split.is_none() {
                return Ok(true);
            }
        }
        let is_complete = decoder.is_complete();
        if !is_complete {
            checks.keep(partition, transfer, (end, split, decoder), self.host.now());
        }
        Ok(is_complete)
    }

    /// Converts `page` of a backup into pages for this cluster. Also returns whether the store has
    /// checked all of them.
    async fn convert_page(
        &self,
        partition: PartitionId,
        split: Option<Split>,
        page: Bytes,
    ) -> Result<(Vec<Bytes>, bool), Problem> {
        let checked = self.machine.call_store(move |machine| {
            let pages = machine.import(&page)?;
            let mut is_checked = true;
            for page in &pages {
                is_checked &= machine.check_page(page)?;
            }
            Ok((pages, is_checked))
        });
        let (mut pages, is_checked) = checked.await.map_err(|error| {
            let error = describe(&*error);
            let message = format_args!(
                "the backup is of another application or kind of store, or of a newer version: \
                 this one cannot read partition {partition}: {error}"
            );
            Problem::new(ProblemCode::Rejected, message)
        })?;
        if let Some(split) = split {
            for page in std::mem::take(&mut pages) {
                pages.extend(self.split_page(partition, split, page).await?);
            }
        }
        Ok((pages, is_checked))
    }

    async fn receive(
        &self,
        partition: PartitionId,
        upload: &mut Receiving,
        chunk: &[u8],
    ) -> Result<(), Problem> {
        let bytes = usize::try_from(upload.offset).unwrap_or(usize::MAX);
        if !self.partitions.has_space_for_snapshot(partition, bytes) {
            return Err(no_space(partition));
        }
        upload.decoder.push(chunk);
        while let Some(page) = upload
            .decoder
            .next_page()
            .map_err(|reason| malformed(partition, &reason))?
        {
            let (pages, is_checked) = self.convert_page(partition, upload.split, page).await?;
            upload.is_checked &= is_checked;
            for page in pages {
                let added = self
                    .partitions
                    .add_page(partition, &mut upload.data, page)
                    .await;
                added.map_err(|error| try_again(partition, describe(&*error)))?;
            }
        }
        Ok(())
    }
}
