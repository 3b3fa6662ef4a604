//! Log compaction: keeps the Raft log bounded in bytes and in entries.
//!
//! openraft takes a snapshot after a number of entries. This loop also takes one after a number of
//! bytes, and purges the log behind each snapshot. `quota.rs` bounds the snapshot.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;

use crate::member::shared::Local;

/// A snapshot is taken when it would free more than this many bytes. If the custom data is larger
/// than this, the snapshot must free more than it writes.
const SNAPSHOT_AFTER_BYTES: usize = 16 << 20;

/// The maximum number of bytes of entries that the log keeps behind a snapshot.
const KEPT_BYTES: usize = 4 << 20;

/// Shortest time between two checks.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Compacts the log until Raft stops.
pub(crate) async fn compact(local: Arc<Local>) {
    let mut metrics = local.raft.metrics();
    let mut checked = (None, None);
    // The approximate size of the custom data in the stored snapshot.
    let mut stored_bytes = local.view.read(|view| view.state.data_bytes());
    loop {
        let (applied, snapshot) = {
            let metrics = metrics.borrow_watched();
            (metrics.last_applied, metrics.snapshot)
        };
        if checked != (applied, snapshot) {
            let live_bytes = local.view.read(|view| view.state.data_bytes());
            let trigger = local.raft.trigger();
            if let Some(snapshot) = snapshot.filter(|_| snapshot != checked.1) {
                stored_bytes = live_bytes;
                let index = snapshot.index();
                let entries = local.options.log_kept;
                if let Some(index) = local.log.purge_point(index, entries, KEPT_BYTES) {
                    // An error means that Raft has stopped, which ends this loop below.
                    let _ = trigger.purge_log(index).await;
                }
            }
            let logged = local
                .log
                .bytes_from(snapshot.map_or(0, |id| id.index() + 1));
            let freed = logged + stored_bytes.saturating_sub(live_bytes);
            if applied > snapshot && freed > SNAPSHOT_AFTER_BYTES.max(live_bytes) {
                let _ = trigger.snapshot().await;
            }
            checked = (applied, snapshot);
            tokio::time::sleep(CHECK_INTERVAL_MIN).await;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
