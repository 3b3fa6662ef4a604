//! The owner of a data directory, stored in the directory itself.
//!
//! A node writes this record before it contacts the cluster. So the directory can never be used for
//! another node, another cluster or another Raft id. The caller creates the ids and counts the
//! starts.

use std::path::Path;

use bytes::Bytes;
use clusterkit_core::id::{ClusterId, DiskId, Incarnation, NodeId, RaftId};
use clusterkit_core::member::joining::Peer;
use serde::{Deserialize, Serialize};

use super::{Storage, StorageError, WriteOp};
use crate::codec;

/// The key of the identity among the metadata of a storage.
pub const IDENTITY_KEY: &str = "identity";

/// The version byte of an identity in format 1, which encoded every value with bincode.
const FORMAT_1: u8 = 1;

/// Refuses the storage at `path` if its encoded `identity` has format 1.
pub fn refuse_format_1(path: &Path, identity: &[u8]) -> Result<(), StorageError> {
    match identity.first() {
        Some(&FORMAT_1) => Err(StorageError::OlderFormat {
            path: path.to_path_buf(),
            found: FORMAT_1,
            known: codec::RECORD,
        }),
        _ => Ok(()),
    }
}

/// The owner of a data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Identity {
    /// The id of the node, which the operator chose.
    pub node: NodeId,
    /// The id of the directory, created at its first use.
    pub disk: DiskId,
    /// The last process that started on the directory.
    pub incarnation: Incarnation,
    /// The last process that was part of the cluster. The cluster may have refused later ones.
    pub active: Incarnation,
    /// The cluster of the node, once it is known. It is kept after the node leaves, so that a node
    /// never bootstraps another cluster with this directory.
    pub cluster: Option<ClusterId>,
    /// The Raft id of the node while it belongs to the cluster.
    pub raft_id: Option<RaftId>,
    /// Whether the cluster is final: see [`clusterkit_core::member::joining`].
    pub settled: bool,
    /// The last known members of the cluster, including this node.
    pub members: Vec<Peer>,
}

impl Identity {
    /// Returns the identity of a directory on which no process has started yet.
    #[must_use]
    pub const fn new(node: NodeId, disk: DiskId) -> Self {
        Self {
            node,
            disk,
            incarnation: Incarnation {
                count: 0,
                random: 0,
            },
            active: Incarnation {
                count: 0,
                random: 0,
            },
            cluster: None,
            raft_id: None,
            settled: false,
            members: Vec::new(),
        }
    }

    /// Returns the identity in `storage`, `None` if the storage was never used.
    ///
    /// # Errors
    /// [`StorageError`] when the storage fails, or the record is damaged or has format 1.
    pub fn load(storage: &dyn Storage) -> Result<Option<Self>, StorageError> {
        let Some(bytes) = storage.meta(IDENTITY_KEY)? else {
            return Ok(None);
        };
        refuse_format_1(&storage.location(), &bytes)?;
        match codec::decode_own("identity", &bytes) {
            Ok(identity) => Ok(Some(identity)),
            Err(error) => Err(StorageError::damaged(storage, error)),
        }
    }

    /// Stores this identity, durable when it returns.
    ///
    /// # Errors
    /// [`StorageError`] when the storage fails.
    pub fn save(&self, storage: &dyn Storage) -> Result<(), StorageError> {
        let bytes = codec::encode("identity", self)
            .expect("invariant: an identity is plain data and always encodes");
        storage.write(&[WriteOp::SetMeta {
            key: IDENTITY_KEY,
            value: Bytes::from(bytes),
        }])
    }

    /// Advances the incarnation past `known`, a later process of this node than the directory has
    /// recorded. The gap in the count of starts tells the cluster that the application's store may
    /// lack writes.
    pub fn skip_incarnations(&mut self, known: Incarnation) {
        self.active = self.active.max(known);
        self.incarnation = self.incarnation.max(known).next(0);
    }

    /// Checks that the directory belongs to `node` and, where both are known, to `cluster`.
    ///
    /// # Errors
    /// [`StorageError::WrongNode`] or [`StorageError::WrongCluster`].
    pub fn check(
        &self,
        storage: &dyn Storage,
        node: &NodeId,
        cluster: Option<ClusterId>,
    ) -> Result<(), StorageError> {
        if self.node != *node {
            return Err(StorageError::WrongNode {
                path: storage.location(),
                found: self.node.clone(),
                expected: node.clone(),
            });
        }
        match (self.cluster, cluster) {
            (Some(found), Some(expected)) if found != expected => Err(StorageError::WrongCluster {
                path: storage.location(),
                found,
                expected,
            }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::storage::MemoryStorage;

    #[test]
    fn format_1_in_a_custom_storage_is_not_reported_as_damage() {
        let storage = MemoryStorage::new();
        let key = IDENTITY_KEY;
        let value = Bytes::from_static(b"\x01\x06node-1");
        storage.write(&[WriteOp::SetMeta { key, value }]).unwrap();
        let error = Identity::load(&storage).unwrap_err();
        let is_older = matches!(error, StorageError::OlderFormat { found: 1, .. });
        assert!(is_older, "{error}");
    }

    #[test]
    fn a_directory_belongs_to_one_node_of_one_cluster() {
        let storage = MemoryStorage::new();
        assert_eq!(Identity::load(&storage).unwrap(), None);
        let node = NodeId::new("node-1").unwrap();
        let mut identity = Identity::new(node.clone(), DiskId::from_bytes([1; 16]));
        let cluster = ClusterId::from_bytes([2; 16]);
        identity.cluster = Some(cluster);
        identity.save(&storage).unwrap();
        let read = Identity::load(&storage).unwrap().unwrap();
        assert_eq!(read, identity);

        read.check(&storage, &node, None).unwrap();
        read.check(&storage, &node, Some(cluster)).unwrap();
        let other = read.check(&storage, &NodeId::new("node-2").unwrap(), Some(cluster));
        assert_matches!(other, Err(StorageError::WrongNode { .. }));
        let foreign = read.check(&storage, &node, Some(ClusterId::from_bytes([3; 16])));
        let Err(error @ StorageError::WrongCluster { .. }) = foreign else {
            panic!("expected a wrong cluster, got {foreign:?}");
        };
        assert_eq!(
            error.to_string(),
            format!(
                "data directory memory belongs to cluster {cluster}, expected cluster {}",
                "03".repeat(16)
            )
        );
    }
}
