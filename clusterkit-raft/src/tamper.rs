//! The planted bugs of this crate that need more than one expression.

use std::io;

use clusterkit_core::planted::{self, Bug};
use openraft::raft::AppendEntriesRequest;

use crate::log::writer::Batch;
use crate::types::TypeConfig;

/// [`Bug::ApplyUncommitted`]: treats all received entries as committed.
pub(crate) fn commit_all(request: &mut AppendEntriesRequest<TypeConfig>) {
    if planted::is_on(Bug::ApplyUncommitted)
        && let Some(last) = request.entries.last()
    {
        request.leader_commit = Some(last.log_id);
    }
}

/// [`Bug::SkipFsync`]: leaves `sync` out.
pub(crate) fn sync(sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    match planted::is_on(Bug::SkipFsync) {
        true => Ok(()),
        false => sync(),
    }
}

/// [`Bug::AckBeforeFsync`]: reports a batch as durable, and writes it only with later ones.
pub(crate) fn is_answered_early(batch: &mut Batch) -> bool {
    if !planted::is_on(Bug::AckBeforeFsync) {
        return false;
    }
    batch.answer();
    batch.ops.len() < 4
}
