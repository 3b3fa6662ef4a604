//! The follower's side of a request with entries, from a stream or an RPC. `sender` is the other
//! side.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::partitions::local::LocalPartition;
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
        // A partition that does not exist keeps this reply.
        let mut replies = vec![Reply::Later; appends.len()];
        let mut accepted_bytes = 0;
        let appends = appends.into_iter().zip(&mut replies);
        partitions.update_each(
            appends.map(|(append, reply)| (append.partition, (append, reply))),
            |local, (append, reply)| *reply = self.accept(local, append, &mut accepted_bytes),
        );
        drop(permit);
        partitions.flushed().await.map_or_default(|()| replies)
    }

    /// `accepted_bytes` counts the entries of this request, which the WAL may not have claimed
    /// space for yet.
    fn accept(
        &self,
        local: &mut LocalPartition,
        append: Append,
        accepted_bytes: &mut usize,
    ) -> Reply {
        let bytes = append.size();
        let needed = if bytes > 0 {
            *accepted_bytes + bytes
        } else {
            0
        };
        let has_space = self.partitions.has_space_for_entries(local.id, needed);
        // The caller flushes before it responds.
        local.defers_fsync = true;
        if bytes > 0 {
            local.refused_bytes = if has_space { 0 } else { bytes };
        }
        // A replica without space rejects entries, so that the primary asks to remove it from the
        // ISR.
        let is_full =
            self.machine.halts.is_full.load(Ordering::Relaxed) && local.condition().is_halted();
        if has_space && local.condition().is_complete() && !is_full {
            *accepted_bytes += bytes;
            local.replica.handle_append(append)
        } else {
            Reply::Later
        }
    }
}
