//! Keeps the state of a reverted member while it rejoins. Only after the rejoin can the member tell
//! whether it was merely behind, or has data from a history that the cluster has lost.

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_base::storage::{Storage, StorageError, WriteOp};
use clusterkit_core::id::LogIndex;
use clusterkit_core::state::ClusterState;

use crate::log::state_machine;
use crate::log::store::{COMMITTED_KEY, PURGED_KEY, load};
use crate::types::LogId;

/// The storage key of the kept value: the commit index as 8 little-endian bytes, followed by the
/// state after the whole log.
const KEY: &str = "previous state";

/// Keeps the state in `storage`, unless an earlier state is still kept: the application's data
/// belongs to that earlier state.
pub(super) fn keep_state(storage: &dyn Storage) -> Result<(), StorageError> {
    if storage.meta(KEY)?.is_some_and(|kept| !kept.is_empty()) {
        return Ok(());
    }
    let committed: Option<LogId> = load(storage, COMMITTED_KEY)?.max(load(storage, PURGED_KEY)?);
    let committed = committed.map_or(0, |id| id.index()).to_le_bytes();
    let state = codec::encode_state(KEY, &state_machine::replay(storage)?.0)
        .map_err(|error| StorageError::damaged(storage, error))?;
    let value = [&committed[..], &state].concat().into();
    storage.write(&[WriteOp::SetMeta { key: KEY, value }])
}

/// Returns the state from before the rejoin, if it has forked from `current`. Otherwise forgets it.
pub fn forked_state(
    storage: &dyn Storage,
    current: &ClusterState,
) -> Result<Option<ClusterState>, StorageError> {
    let kept = storage.meta(KEY)?.unwrap_or_default();
    let Some((committed, state)) = kept.split_first_chunk() else {
        return Ok(None);
    };
    let state =
        codec::decode_state(KEY, state).map_err(|error| StorageError::damaged(storage, error))?;
    if state.has_forked_from(current, LogIndex(u64::from_le_bytes(*committed))) {
        return Ok(Some(state));
    }
    forget_previous_state(storage).map(|()| None)
}

/// Deletes the state that was kept from before a rejoin.
pub fn forget_previous_state(storage: &dyn Storage) -> Result<(), StorageError> {
    let value = Bytes::new();
    storage.write(&[WriteOp::SetMeta { key: KEY, value }])
}
