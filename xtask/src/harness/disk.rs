//! Disk faults: the data of a node is lost, restored from an old backup, or cloned.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::{Cluster, Member};

/// The file with the records of `kv` in the data directory.
const STORE: &str = "replica.log";

impl Member {
    fn store(&self) -> PathBuf {
        self.data.join(STORE)
    }
}

impl Cluster {
    /// Returns the member `id`, or an error with `what` if its process is running.
    pub(super) fn stopped_member(&self, id: &str, what: &str) -> anyhow::Result<&Member> {
        let member = self.member(id)?;
        ensure!(member.process.is_none(), "{id} is running: {what}");
        Ok(member)
    }

    /// Deletes the data directory of `id`, which must not run.
    pub fn wipe(&mut self, id: &str) -> anyhow::Result<()> {
        let data = &self.stopped_member(id, "its disk cannot be wiped")?.data;
        std::fs::remove_dir_all(data).with_context(|| format!("cannot delete {}", data.display()))
    }

    /// Deletes the records of `id`, which must not run. Its Raft log and its identity stay.
    pub fn lose_store(&mut self, id: &str) -> anyhow::Result<()> {
        let store = self.stopped_member(id, "its store cannot be lost")?.store();
        std::fs::remove_file(&store).with_context(|| format!("cannot delete {}", store.display()))
    }

    /// Copies the records of `id` at one moment, like a snapshot of its disk.
    pub fn back_up_store(&mut self, id: &str) -> anyhow::Result<PathBuf> {
        let store = self.member(id)?.store();
        let backup = self.directory().join(id).join("backup");
        self.while_paused(id, || copy(&store, &backup))?;
        Ok(backup)
    }

    /// Replaces the records of `id`, which must not run, by `backup`.
    pub fn restore_store(&mut self, id: &str, backup: &Path) -> anyhow::Result<()> {
        let store = self
            .stopped_member(id, "its store cannot be replaced")?
            .store();
        copy(backup, &store)
    }

    /// Adds the member `copy_id`: a second process of the node `id`, with its own ports and a copy
    /// of the data directory, which is made while the node runs.
    pub fn duplicate(&mut self, id: &str, copy_id: &str) -> anyhow::Result<()> {
        self.add(copy_id)?;
        let from = self.member(id)?.data.clone();
        let to = self.member(copy_id)?.data.clone();
        self.while_paused(id, || {
            std::fs::create_dir_all(&to).context("cannot create the copy")?;
            for entry in std::fs::read_dir(&from).context("cannot read the original")? {
                let entry = entry?;
                copy(&entry.path(), &to.join(entry.file_name()))?;
            }
            Ok(())
        })?;
        self.member_mut(copy_id)?.node_id = id.to_owned();
        Ok(())
    }

    /// Runs `work` while the process of `id` is paused, for a shorter time than any lease.
    fn while_paused<T>(
        &mut self,
        id: &str,
        work: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.pause(id)?;
        let done = work();
        self.resume(id)?;
        done
    }
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let copied = std::fs::copy(from, to);
    copied.with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}
