//! The follower's side of a request with entries, from a stream or an RPC. `sender` is the other
//! side.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::protocol::{Append, Reply};
use crate::replication::Replication;

/// How long the response is delayed when the disk has no space for entries. The primary sends them
/// again at once.
const NO_SPACE_DELAY: Duration = Duration::from_millis(200);

impl Replication {
    /// Returns the reply to each of `appends`, once their entries are durable. Returns no replies
    /// if this node cannot take entries now.
    pub(super) async fn accept_appends(&self, appends: Vec<Append>) -> Vec<Reply> {
        let partitions = &self.partitions;
        if !partitions.store_keeps_up().await {
            return Vec::new();
        }
        let lacks_space =
            |append: &Append| !partitions.has_space_for_entries(append.partition, append.size());
        if appends.iter().any(lacks_space) {
            Box::pin(tokio::time::sleep(NO_SPACE_DELAY)).await;
        }
        let Ok(permit) = self.handlers.acquire().await else {
            return Vec::new();
        };
        let replies = appends.into_iter().map(|append| self.accept(append));
        let replies = replies.collect();
        drop(permit);
        partitions.flushed().await.map_or_default(|()| replies)
    }

    fn accept(&self, append: Append) -> Reply {
        let partition = append.partition;
        let bytes = append.size();
        let has_space = self.partitions.has_space_for_entries(partition, bytes);
        let reply = self.partitions.update(partition, |local| {
            // The caller flushes before it responds.
            local.defers_fsync = true;
            if bytes > 0 {
                local.refused_bytes = if has_space { 0 } else { bytes };
            }
            // A replica without space rejects entries, so that the primary asks to remove it from
            // the ISR.
            let is_full =
                self.machine.halts.is_full.load(Ordering::Relaxed) && local.condition().is_halted();
            if has_space && local.condition().is_complete() && !is_full {
                local.replica.handle_append(append)
            } else {
                Reply::Later
            }
        });
        reply.unwrap_or(Reply::Later)
    }
}
