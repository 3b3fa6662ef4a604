//! Restores a backup into a cluster whose partition count is a multiple of the backup's. `upload`
//! applies the split to each page.
//!
//! Every partition receives the snapshot of its parent, and keeps only its own keys. That happens
//! before a page reaches the WAL or a store, so the rest of a restore is unaware of the split.

use std::cell::Cell;

use bytes::{Buf as _, Bytes};
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_core::planted;
use clusterkit_http::api::backup::SPLIT_PREFIX;
use clusterkit_http::api::{Problem, ProblemCode};

use super::Backups;
use crate::machine::format::Split;

impl Backups {
    /// Takes the prefix from the first bytes of an upload, if it has one.
    pub(super) fn take_split(&self, chunk: &mut Bytes) -> Result<Option<Split>, String> {
        let Some(mut rest) = chunk.strip_prefix(&[SPLIT_PREFIX]) else {
            return Ok(None);
        };
        let before = rest.try_get_u32().unwrap_or(0);
        let count = self.host.node().topology().partition_count();
        if !count.is_multiple_of(before) {
            return Err(format!(
                "it is one of {before} partitions, must be a divisor of {count}"
            ));
        }
        *chunk = chunk.slice_ref(rest);
        Ok(Some(Split(before)))
    }

    /// Returns `page` with only the keys of `partition`, or `None` if the page is not needed.
    pub(super) async fn split_page(
        &self,
        partition: PartitionId,
        Split(before): Split,
        page: Bytes,
    ) -> Result<Option<Bytes>, Problem> {
        let wall = self.host.handle().checked_wall();
        let window = self.host.handle().request_id_window();
        let topology = self.host.node().topology();
        let reduction = self.host.view().reduction();
        let splitting = self.machine.call_store(move |machine| {
            let parent = |child| reduction.parent(child, before, topology.partition_count());
            let has_stray = Cell::new(false);
            let belongs = |key: &[u8]| {
                let own = topology.partition(key);
                has_stray.set(has_stray.get() || parent(own) != parent(partition));
                planted!(SplitKeepsWrongKeys => let own = PartitionId(own.value() + 1));
                own == partition
            };
            let has_expired = |time| wall.is_some_and(|wall| wall.saturating_since(time) > window);
            let page = machine.retain_keys(&page, &belongs, has_expired)?;
            if has_stray.get() {
                // No partition that gets this snapshot would keep the key.
                Err(format!(
                    "partition {} of the backup has a key that hashes to another one",
                    parent(partition)
                )
                .into())
            } else {
                Ok(page)
            }
        });
        splitting.await.map_err(|error| {
            let error = describe(&*error);
            let message =
                format_args!("the {before} partitions of the backup cannot be split: {error}");
            Problem::new(ProblemCode::Rejected, message)
        })
    }
}
