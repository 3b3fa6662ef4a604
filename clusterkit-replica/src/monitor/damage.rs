//! Lists the damaged partitions in a file, so that a restart before their repair does not hide the
//! damage.
//!
//! The list only says which partitions to read again. The store decides what is damaged, so an
//! outdated list does no harm.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use clusterkit::error::describe;
use clusterkit::id::PartitionId;

use crate::machine::pages::Purpose;
use crate::monitor::Monitor;
use crate::store::StoreError;
use clusterkit_core::collections::CollectTree as _;

/// The file with the list. It has one decimal partition number on each line.
const FILE: &str = "replica.repairs";

impl Monitor {
    /// Reads the partitions that an earlier process has listed, so that the store finds their
    /// damage. Returns them.
    pub(super) async fn recheck_listed_damage(&self) -> BTreeSet<PartitionId> {
        let Some(directory) = self.disk.as_ref().map(|disk| Arc::clone(disk.directory())) else {
            return BTreeSet::new();
        };
        let read = self
            .machine
            .call_store(move |_| Ok(directory.read(FILE)?))
            .await;
        let content = read.unwrap_or_else(|error| {
            tracing::warn!(error = describe(&*error), "cannot read {FILE}");
            None
        });
        let text = String::from_utf8_lossy(content.as_deref().unwrap_or_default());
        let numbers = text.lines().filter_map(|line| line.parse().ok());
        let listed = numbers.map(PartitionId).collect_tree();
        for &partition in &listed {
            if let Err(error) = self.read_all(partition).await {
                tracing::debug!(%partition, error = describe(&*error), "a listed partition is \
                    still unreadable");
            }
        }
        listed
    }

    pub(crate) async fn read_all(&self, partition: PartitionId) -> Result<(), StoreError> {
        let snapshot = self
            .partitions
            .open_snapshot(partition, Purpose::Backup, (), |_| Ok(()))
            .await?;
        let mut rest = Some(snapshot.chunks);
        while let Some(mut chunks) = rest {
            let reading = self
                .machine
                .call_store(move |_| Ok((!chunks.next_chunk()?.is_last).then_some(chunks)));
            rest = reading.await?;
        }
        Ok(())
    }

    /// Updates the file, whose current content is `listed`, to name the partitions that are damaged
    /// now. If that fails, `listed` is unchanged.
    pub(super) async fn list_damage(&self, listed: &mut BTreeSet<PartitionId>) {
        let damaged = self.machine.damaged();
        let Some(disk) = self.disk.as_ref().filter(|_| damaged != *listed) else {
            return;
        };
        let directory = Arc::clone(disk.directory());
        let mut text = String::new();
        for partition in &damaged {
            let _ = writeln!(text, "{}", partition.value());
        }
        let writing = self.machine.call_store(move |_| {
            if text.is_empty() {
                Ok(directory.remove(FILE).map(drop)?)
            } else {
                Ok(directory.publish(FILE, text.as_bytes())?)
            }
        });
        match writing.await {
            Ok(()) => *listed = damaged,
            Err(error) => tracing::debug!(error = describe(&*error), "cannot write {FILE} yet"),
        }
    }
}
