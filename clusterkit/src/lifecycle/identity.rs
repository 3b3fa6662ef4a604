//! Updates the identity in the data directory: which member of which cluster it belongs to.

use std::sync::Arc;

use clusterkit_base::storage::{Identity, Storage, StorageError, WriteOp};
use clusterkit_core::id::{ClusterId, DiskId, RaftId};
use clusterkit_raft::RaftControlPlane;

use crate::config::options::RAFT;
use crate::error::StartError;
use crate::member::local::LocalNode;
use crate::security::credentials::Credentials;

/// The storage key for the name of the control plane. If the key is absent, the control plane is
/// Raft.
const ENGINE_KEY: &str = "engine";

/// The part of its identity that a directory forgets, besides its membership.
pub(super) enum Forget {
    /// Nothing besides the membership: the node joins the same cluster again.
    Member,
    /// The cluster that this node bootstrapped and then abandoned. The addresses belong to the
    /// cluster that it joins instead.
    Cluster(Vec<Arc<str>>),
    /// The disk id, which is replaced by the given new id. The directory is stale: its Raft log
    /// lacks entries that the member has acknowledged.
    Disk(DiskId),
}

/// Checks that the cluster of the data directory runs on the control plane `name`. If the directory
/// has no cluster yet, records `name` in it.
pub(super) fn claim_for_control_plane(
    storage: &dyn Storage,
    identity: Option<&Identity>,
    name: &str,
) -> Result<(), StartError> {
    let failed = |source: StorageError| StartError::Storage {
        path: storage.location(),
        source: Box::new(source),
    };
    let recorded = storage.meta(ENGINE_KEY).map_err(failed)?;
    let found = String::from_utf8_lossy(recorded.as_deref().unwrap_or(RAFT.as_bytes()));
    if found == name {
        return Ok(());
    }
    if identity.is_some_and(|identity| identity.cluster.is_some()) {
        return Err(StartError::OtherControlPlane {
            path: storage.location(),
            found: found.into_owned(),
            configured: name.to_owned(),
        });
    }
    let key = ENGINE_KEY;
    let value = name.to_owned().into();
    storage
        .write(&[WriteOp::SetMeta { key, value }])
        .map_err(failed)
}

/// Records in the data directory that it belongs to the member `raft_id` of `cluster`.
pub(super) fn record_member(
    local: &LocalNode,
    cluster: ClusterId,
    raft_id: RaftId,
) -> Result<(), StartError> {
    let mut identity = local.identity();
    identity.cluster = Some(cluster);
    identity.raft_id = Some(raft_id);
    identity.active = identity.incarnation;
    save(local, identity)
}

pub(super) fn save(local: &LocalNode, identity: Identity) -> Result<(), StartError> {
    identity
        .save(&*local.storage)
        .map_err(|source| StartError::Storage {
            path: local.storage.location(),
            source: Box::new(source),
        })?;
    local.set_identity(identity);
    Ok(())
}

/// Removes the membership from the data directory. Returns further addresses at which to look for
/// members.
pub(super) fn forget_member(
    storage: &dyn Storage,
    forget: Forget,
) -> Result<Vec<Arc<str>>, StorageError> {
    let Some(mut identity) = Identity::load(storage)? else {
        return Ok(Vec::new());
    };
    // Clear the Raft log first. After a crash between the two steps, the identity still names the
    // member, so the next start forgets the member again.
    RaftControlPlane::forget_member(storage)?;
    if let Forget::Disk(_) = forget {
        Credentials::renew_key(storage).map_err(|error| StorageError::damaged(storage, error))?;
    }
    identity.raft_id = None;
    identity.settled = false;
    let known = match forget {
        Forget::Member => Vec::new(),
        Forget::Cluster(others) => {
            identity.cluster = None;
            identity.members.clear();
            others
        }
        Forget::Disk(new) => {
            identity.disk = new;
            Vec::new()
        }
    };
    identity.save(storage)?;
    Ok(known)
}

/// Records in the data directory that this node has left. The directory keeps the cluster id and
/// the members, so that the next process can join them as a new node.
pub(super) fn record_departure(storage: &dyn Storage) -> Result<(), StorageError> {
    forget_member(storage, Forget::Member).map(|_| ())
}
