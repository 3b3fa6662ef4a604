//! Sets the custom data of a diverged Raft log aside, once the node has rejoined.

use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_base::storage::StorageError;
use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_http::api::backup::encode_custom_data;
use clusterkit_raft::{forget_previous_state, forked_state};

use crate::node::handle::NodeHandle;
use crate::node::inner::Inner;

/// The maximum number of `aside-*.custom-data` files in a data directory.
const FILES_MAX: u32 = 3;

/// This file exists until the cluster has committed the alarm about the data that was set aside, so
/// that a crash does not lose the alarm.
const UNREPORTED_FILE: &str = "clusterkit.unreported";

/// How long a start waits for the alarm to be committed. If the wait times out, the next start
/// raises the alarm again.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// Saves the custom data of the node's previous state to a file. Does nothing unless the node comes
/// from a history that the cluster has lost.
pub(super) fn set_aside(inner: &Inner) -> Result<(), StorageError> {
    let storage = &*inner.local.storage;
    let directory = &*inner.settings.directory;
    let Some(state) = forked_state(storage, &inner.view().state)? else {
        return Ok(());
    };
    let content = encode_custom_data(&state);
    let write = || {
        directory.make()?;
        for name in (1..=FILES_MAX).map(|number| format!("aside-{number}.custom-data")) {
            if directory.read(&name)?.is_none_or(|found| found == content) {
                directory.publish(&name, &content)?;
                directory.publish(NodeHandle::DIVERGED_FILE, name.as_bytes())?;
                return directory.publish(UNREPORTED_FILE, name.as_bytes());
            }
        }
        Err(std::io::Error::other(
            "cannot set custom data aside: move the files aside-*.custom-data away",
        ))
    };
    write().map_err(|source| StorageError::of_file(&directory.path(), source))?;
    forget_previous_state(storage)
}

/// Raises the alarm about data that this process or an earlier one has set aside.
pub(super) async fn report_aside(inner: &Inner, directory: &dyn Directory) -> std::io::Result<()> {
    let Some(file) = directory.read(UNREPORTED_FILE)? else {
        return Ok(());
    };
    let text = format!(
        "{} had writes that the cluster has lost: see {} and the other files aside-* in its data \
         directory, and docs/guides/operations/backups.md for how to restore them",
        inner.local.spec.id,
        String::from_utf8_lossy(&file)
    );
    let kind = AlarmKind::DataLoss;
    inner
        .alarms
        .raise(Alarm::new(kind, &text, 0, inner.clock.wall()));
    let committed = tokio::time::timeout(REPORT_TIMEOUT, inner.alarms.committed(kind));
    if committed.await.is_ok() {
        directory.remove(UNREPORTED_FILE)?;
    }
    Ok(())
}
