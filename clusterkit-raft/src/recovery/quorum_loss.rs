//! Goes on without the majority of the voters, after they are lost for good.
//!
//! An operator orders it on one survivor, and starts the survivor again. Before the node opens its log, [`recover`] replays
//! the whole log, also entries that may not be committed, and replaces it by one snapshot in which this node is the only
//! voter. The leader of the new generation then brings the other survivors to this state, and lets them vote again.
//! Lost nodes that return are refused like removed ones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use openraft::impls::BasicNode;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::frames::{self, Framed};
use crate::log::state_machine;
use crate::log::store::{COMMITTED_KEY, PURGED_KEY, VOTE_KEY, load};
use crate::storage::{Storage, StorageError, WriteOp};
use crate::types::{LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, Vote};

/// The storage key of the [`Order`].
pub(crate) const ORDER_KEY: &str = "recovery";

/// What an operator has ordered.
#[derive(Debug, Serialize, Deserialize)]
struct Order {
    /// The nodes that do not come back.
    lost: Vec<RaftId>,
    at: UnixMillis,
    /// The last known term of an elected leader. A later one proves that a majority has returned.
    term: u64,
    /// The end of the log. A committed index after it proves the same.
    last: u64,
}

/// How far the term leaps, so that no survivor has committed anything in a later one.
const TERM_LEAP: u64 = 1 << 20;

/// Orders that this node goes on without the nodes `lost` when it starts the next time. Their data is lost, if no other
/// node has it.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn order_recovery(
    storage: &dyn Storage,
    lost: &[RaftId],
    at: UnixMillis,
) -> Result<(), StorageError> {
    let (term, committed) = progress(storage)?;
    // The committed index is written late, so it may still rise to the end of the log.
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

/// Withdraws the order of [`order_recovery`], because the cluster has a majority again.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn withdraw_recovery(storage: &dyn Storage) -> Result<(), StorageError> {
    write_order(storage, Vec::new())
}

/// Returns whether there is an order of [`order_recovery`] that has not been carried out.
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

/// Returns the term of the last elected leader, 0 if the node has voted since, and the last committed index that is stored.
fn progress(storage: &dyn Storage) -> Result<(u64, u64), StorageError> {
    let (vote, committed): (Option<Vote>, Option<LogId>) =
        (load(storage, VOTE_KEY)?, load(storage, COMMITTED_KEY)?);
    let term = vote
        .filter(|vote| vote.committed)
        .map_or(0, |vote| vote.leader_id.term);
    Ok((term, committed.map_or(0, |id| id.index())))
}

/// Carries out the order of [`order_recovery`], if there is one, for the member `me` in `storage`. Returns the states before
/// and after it. No control plane may have the storage open. `answers` tells whether a member answers this node.
///
/// Drops the order if the cluster has had a majority since, or if a node answers that was given up.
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
    let order = codec::decode(ORDER_KEY, &order).map_err(|error| damaged(&error))?;
    let Order {
        lost,
        at,
        term: known,
        last,
    } = order;
    let (term, committed) = progress(storage)?;
    let reason = match lost.iter().find(|node| answers(**node)) {
        Some(node) => Some(format!("member {node}, which was given up, answers")),
        None => (term > known || committed > last)
            .then(|| String::from("the cluster has had a majority since")),
    };
    if let Some(reason) = reason {
        tracing::warn!(reason, "the order to go on without a majority is dropped");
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
    let encoded = codec::encode("snapshot state", &state).map_err(|error| damaged(&error))?;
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

/// Replaces the log in `storage` by `snapshot`, which ends with the entry `id`. Withdraws the order of a recovery.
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

    use super::*;
    use crate::testing::check_golden;

    #[test]
    fn orders_of_every_feature_level_can_be_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
        let order = Order {
            lost: vec![RaftId(7), RaftId(9)],
            at: UnixMillis(1_767_607_200_000),
            term: 3,
            last: 70_000,
        };
        if let Err(violation) = check_golden(&directory, "recovery", &[order]) {
            panic!("{violation}");
        }
    }
}
