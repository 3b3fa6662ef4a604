//! Forced recovery after a permanent loss of quorum.
//!
//! An operator orders the recovery on one survivor, and restarts that node. Before the node opens
//! its Raft log, [`recover`] replays the whole log, including entries that may not be committed,
//! and replaces it by one snapshot in which this node is the only voter. The leader of the new
//! generation then brings the other survivors to this state, and promotes them again. Lost nodes
//! that return are rejected like removed nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_base::storage::{Storage, StorageError, WriteOp};
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use openraft::impls::BasicNode;
use serde::{Deserialize, Serialize};

use crate::frames::{self, Framed};
use crate::log::state_machine;
use crate::log::store::{COMMITTED_KEY, PURGED_KEY, VOTE_KEY, load};
use crate::types::{LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote};

/// The storage key of the [`Order`].
pub(crate) const ORDER_KEY: &str = "recovery";

/// What an operator has ordered.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    /// The nodes that do not come back.
    lost: Vec<RaftId>,
    at: UnixMillis,
    /// The last known term of an elected leader. A leader in a later term proves that a quorum has
    /// returned.
    term: u64,
    /// The last index of the log. A commit index beyond it also proves that a quorum has returned.
    last: u64,
}

/// How much a recovery increases the term, so that no survivor can have committed anything in a
/// later term.
const TERM_LEAP: u64 = 1 << 20;

/// Orders a forced recovery: at its next start, this node continues without the nodes `lost`. Data
/// that only they have is lost.
///
/// # Errors
/// [`StorageError`] when the storage fails.
#[doc(alias("force_new_cluster", "unsafe_recovery"))]
pub fn order_recovery(
    storage: &dyn Storage,
    lost: &[RaftId],
    at: UnixMillis,
) -> Result<(), StorageError> {
    let (term, committed) = progress(storage)?;
    // The commit index is stored lazily, so the stored value may still rise to the end of the log.
    let last = storage.log_bounds()?.map_or(0, |(_, last)| last);
    let order = Order {
        lost: lost.to_vec(),
        at,
        term,
        last: committed.max(last),
    };
    let order = codec::encode(ORDER_KEY, &order)
        .expect("invariant: an order is plain data and always encodes");
    write_order(storage, order)
}

/// Cancels the order of [`order_recovery`], because the cluster has a quorum again.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn withdraw_recovery(storage: &dyn Storage) -> Result<(), StorageError> {
    write_order(storage, Vec::new())
}

/// Returns whether an order of [`order_recovery`] is pending.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn is_recovery_ordered(storage: &dyn Storage) -> Result<bool, StorageError> {
    let order = storage.meta(ORDER_KEY)?;
    Ok(order.is_some_and(|bytes| !bytes.is_empty()))
}

fn write_order(storage: &dyn Storage, order: Vec<u8>) -> Result<(), StorageError> {
    storage.write(&[WriteOp::SetMeta {
        key: ORDER_KEY,
        value: Bytes::from(order),
    }])
}

/// Returns the term of the last elected leader (0 if the node has voted since), and the stored
/// commit index.
fn progress(storage: &dyn Storage) -> Result<(u64, u64), StorageError> {
    let vote: Option<Vote> = load(storage, VOTE_KEY)?;
    let committed: Option<LogId> = load(storage, COMMITTED_KEY)?;
    let term = vote
        .filter(|vote| vote.committed)
        .map_or(0, |vote| vote.leader_id.term);
    Ok((term, committed.map_or(0, |id| id.index())))
}

/// Executes a pending order of [`order_recovery`] for the member `me` in `storage`. Returns the
/// states before and after it. No control plane may have the storage open. `answers` returns
/// whether a member is reachable from this node.
///
/// Drops the order if the cluster has had a quorum since, or if a node that was declared lost is
/// reachable.
///
/// # Errors
/// [`StorageError`] when the storage fails or is damaged. Nothing has changed then.
pub fn recover(
    storage: &dyn Storage,
    me: RaftId,
    answers: impl Fn(RaftId) -> bool,
) -> Result<Option<(ClusterState, ClusterState)>, StorageError> {
    let order = storage.meta(ORDER_KEY)?.filter(|bytes| !bytes.is_empty());
    let Some(order) = order else { return Ok(None) };
    let damaged = |error: &dyn std::fmt::Display| StorageError::damaged(storage, error);
    let order = codec::decode_own(ORDER_KEY, &order).map_err(|error| damaged(&error))?;
    let Order {
        lost,
        at,
        term: known,
        last,
    } = order;
    let (term, committed) = progress(storage)?;
    let reason = match lost.iter().find(|node| answers(**node)) {
        Some(node) => Some(format!("member {node} was declared lost, but responds")),
        None => {
            if term > known || committed > last {
                Some(String::from("the cluster has had a quorum since the order"))
            } else {
                None
            }
        }
    };
    if let Some(reason) = reason {
        tracing::warn!(reason, "the order to recover from quorum loss is dropped");
        write_order(storage, Vec::new())?;
        return Ok(None);
    }

    let (before, last) = state_machine::replay(storage)?;
    let mut state = before.clone();
    let index = last.as_ref().map_or(0, LogId::index);
    let index = state.begin_generation(&lost, LogIndex(index), at);

    // A later term than any that the survivors know, so that they follow the new leader.
    let vote: Option<Vote> = load(storage, VOTE_KEY)?;
    let voted = vote.map_or(0, |vote| vote.leader_id.term);
    let known = last.map_or(0, |id| id.committed_leader_id().term);
    let term = voted.max(known) + TERM_LEAP;
    let id = LogId::new_term_index(term, index.0);
    let address = state.node(me).map(|node| node.peer_address().to_owned());
    let nodes = BTreeMap::from([(me.0, BasicNode::new(address.unwrap_or_default()))]);
    let membership =
        Membership::new(vec![BTreeSet::from([me.0])], nodes).map_err(|error| damaged(&error))?;
    let encoded = codec::encode_state("snapshot state", &state).map_err(|error| damaged(&error))?;
    let snapshot = Snapshot {
        meta: SnapshotMeta {
            last_log_id: Some(id),
            last_membership: StoredMembership::new(Some(id), membership),
        },
        snapshot: Bytes::from(encoded),
    };
    replace_log(storage, &snapshot, id, Vote::new(term, me.0))?;
    Ok(Some((before, state)))
}

/// Replaces the log in `storage` by `snapshot`, which ends with the entry `id`. Withdraws any
/// pending order for a recovery.
pub(crate) fn replace_log(
    storage: &dyn Storage,
    snapshot: &Snapshot,
    id: LogId,
    vote: Vote,
) -> Result<(), StorageError> {
    storage.write(&[
        WriteOp::TruncateFrom(0),
        WriteOp::SaveSnapshot(frame(storage, "snapshot", snapshot)?),
        set(storage, VOTE_KEY, &vote)?,
        set(storage, COMMITTED_KEY, &id)?,
        set(storage, PURGED_KEY, &id)?,
        WriteOp::SetMeta {
            key: ORDER_KEY,
            value: Bytes::new(),
        },
    ])
}

fn set<T: Framed>(
    storage: &dyn Storage,
    key: &'static str,
    value: &T,
) -> Result<WriteOp, StorageError> {
    let value = frame(storage, key, value)?;
    Ok(WriteOp::SetMeta { key, value })
}

fn frame<T: Framed>(
    storage: &dyn Storage,
    what: &'static str,
    value: &T,
) -> Result<Bytes, StorageError> {
    let bytes =
        frames::encode(what, value).map_err(|error| StorageError::damaged(storage, error))?;
    Ok(Bytes::from(bytes))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clusterkit_base::testing::check_own_golden;

    use super::*;

    #[test]
    fn orders_of_every_feature_level_can_be_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
        let order = Order {
            lost: vec![RaftId(7), RaftId(9)],
            at: UnixMillis(1_767_607_200_000),
            term: 3,
            last: 70_000,
        };
        if let Err(violation) = check_own_golden(&directory, "recovery", &[order]) {
            panic!("{violation}");
        }
    }
}
