//! Log reversion: a member whose storage was rolled back to an earlier state, for example to a
//! backup.
//!
//! Such a member has forgotten votes and acknowledgements, so it must not take part again. The
//! leader detects it (`rpc/network.rs`), or the member itself (`divergence.rs`), its storage, or
//! the embedding crate. The member marks its storage and stops. Before its next start,
//! [`find_rejoin`] decides how it rejoins.

use std::sync::Arc;

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_base::storage::{Storage, StorageError, WriteOp};
use clusterkit_base::transport::{RpcKind, Transport, TransportError};
use clusterkit_base::views::ViewCell;
use clusterkit_core::id::{Incarnation, RaftId};
use futures_util::future::join_all;

use crate::log::store;
use crate::member::shared::Local;
use crate::messages::{ReadAnswer, SnapshotMessage};
use crate::options::{REQUEST_TIMEOUT, RaftOptions, SNAPSHOT_TIMEOUT};
use crate::recovery::{previous, quorum_loss};
use crate::rpc::peers::{ANY_NODE, CallError, Peers};
use crate::types::LogId;

/// The storage key of the id of the member whose log has reverted.
pub(crate) const REVERTED_KEY: &str = "reverted";

/// A log that is this far ahead of another log may belong to a later generation, because a new
/// generation skips far more indexes than this.
const GENERATION_GAP: u64 = 1 << 32;

/// How a member whose Raft log has reverted rejoins its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the caller handles every case")]
pub enum Rejoin {
    /// The member cannot rejoin yet, because no leader has a quorum.
    NoQuorum,
    /// As a new member: the cluster works without this one.
    NewMember,
    /// As the same member. The cluster has begun a new generation, in which this member has
    /// promised nothing. Its storage now has the leader's snapshot, which names this incarnation of
    /// the node.
    SameMember(Incarnation),
}

/// Records in `storage` that the Raft log of `member` has reverted.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn mark_reverted(storage: &dyn Storage, member: RaftId) -> Result<(), StorageError> {
    storage.write(&[mark(member)])
}

/// Returns whether the Raft log of `member` in `storage` is known to have reverted.
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn is_reverted(storage: &dyn Storage, member: RaftId) -> Result<bool, StorageError> {
    let marked = storage.meta(REVERTED_KEY)?;
    Ok(marked.is_some_and(|id| *id == member.0.to_le_bytes()) || storage.has_lost_writes()?)
}

/// Removes the mark of [`mark_reverted`], after [`Rejoin::SameMember`].
///
/// # Errors
/// [`StorageError`] when the storage fails.
pub fn clear_reverted(storage: &dyn Storage) -> Result<(), StorageError> {
    let key = REVERTED_KEY;
    let value = Bytes::new();
    storage.write(&[WriteOp::SetMeta { key, value }])?;
    storage.forget_lost_writes()
}

pub(crate) fn mark(member: RaftId) -> WriteOp {
    WriteOp::SetMeta {
        key: REVERTED_KEY,
        value: Bytes::copy_from_slice(&member.0.to_le_bytes()),
    }
}

/// Queries the running members at `options.seeds` to decide how the reverted member in `storage`
/// can rejoin. No control plane may have the storage open.
///
/// # Errors
/// [`StorageError`] when the storage fails or is damaged.
///
/// # Cancel safety
/// Dropping the future leaves the Raft log as it is.
pub async fn find_rejoin(
    storage: &dyn Storage,
    transport: Arc<dyn Transport>,
    options: &RaftOptions,
) -> Result<Rejoin, StorageError> {
    previous::keep_state(storage)?;
    let clock = Arc::clone(&options.clock);
    let view = ViewCell::new(options.raft_id, Arc::default(), clock);
    let peers = &Peers::new(options, transport, Arc::new(view));
    let asked = options.seeds.iter().map(|address| async move {
        let kind = RpcKind::ReadBarrier;
        let response = peers.call(ANY_NODE, Some(address), kind, &(), REQUEST_TIMEOUT);
        (address, response.await)
    });
    let mut otherwise = Rejoin::NoQuorum;
    for (address, response) in join_all(asked).await {
        match response {
            Ok(ReadAnswer::Index(index)) => return rejoin_at(storage, peers, address, index).await,
            // The cluster has replaced this member already, or runs a release that cannot tell.
            Err(CallError::Transport(TransportError::Refused { .. })) => {
                otherwise = Rejoin::NewMember
            }
            _ => {}
        }
    }
    Ok(otherwise)
}

/// Decides how the member rejoins, with the help of the leader at `address`, which has committed
/// the log up to `index`.
async fn rejoin_at(
    storage: &dyn Storage,
    peers: &Peers,
    address: &str,
    index: u64,
) -> Result<Rejoin, StorageError> {
    let purged: Option<LogId> = store::load(storage, store::PURGED_KEY)?;
    let last = storage.log_bounds()?.map(|(_, last)| last);
    let last = last.max(purged.map(|id| id.index())).unwrap_or(0);
    if index.saturating_sub(last) < GENERATION_GAP {
        return Ok(Rejoin::NewMember);
    }
    let kind = RpcKind::FollowSnapshot;
    let called = peers.call(ANY_NODE, Some(address), kind, &(), SNAPSHOT_TIMEOUT);
    let Ok(SnapshotMessage { vote, snapshot }) = called.await else {
        return Ok(Rejoin::NoQuorum);
    };
    let Ok(state) = codec::decode_state("snapshot state", &snapshot.snapshot) else {
        return Ok(Rejoin::NewMember);
    };
    let this = peers.this();
    let mut voters = snapshot.meta.last_membership.membership().voter_ids();
    let is_unused = state.generation() > last && !voters.any(|id| id == this.0);
    let known = state.node(this).filter(|_| is_unused);
    let (Some(node), Some(id)) = (known, snapshot.meta.last_log_id) else {
        return Ok(Rejoin::NewMember);
    };
    // The old log must be replaced before it is opened, because the reverted members may form a
    // quorum of the old voters.
    quorum_loss::replace_log(storage, &snapshot, id, vote)?;
    Ok(Rejoin::SameMember(node.incarnation))
}

impl Local {
    /// Makes this member mark its storage and stop. The first reason is kept.
    pub(crate) fn report_reversion(&self, reason: String) {
        self.reverted.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(reason);
            is_first
        });
    }
}
