//! The documents of `/v1/verify`, which compares the replicas of a partition. `clusterkit-replica`
//! performs the comparison.

use clusterkit_core::id::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// `POST /v1/verify/{partition}`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyDocument {
    /// The result, or `None` while the replicas are being read.
    pub comparison: Option<Comparison>,
}

/// The replicas of one partition at one position of its log.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Comparison {
    /// The partition.
    pub partition: PartitionId,
    /// The log position at which the replicas were compared.
    pub position: String,
    /// The replicas that were compared: the primary, and then the other live ones in the ISR.
    pub replicas: Vec<ReplicaDigest>,
    /// The members that were not compared, because they are down, catching up, or amid an upgrade
    /// of the application.
    pub skipped: Vec<NodeId>,
}

/// The digest of one replica's data.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaDigest {
    /// Its node.
    pub node: NodeId,
    /// The hash of its data, or `None` if its store found the data damaged.
    pub digest: Option<String>,
}

impl ReplicaDigest {
    /// Creates the digest of the replica on `node`.
    #[must_use]
    pub const fn new(node: NodeId, digest: Option<String>) -> Self {
        Self { node, digest }
    }
}

impl Comparison {
    /// Creates the comparison of the `replicas` of `partition` at `position`.
    #[must_use]
    pub const fn new(
        partition: PartitionId,
        position: String,
        replicas: Vec<ReplicaDigest>,
        skipped: Vec<NodeId>,
    ) -> Self {
        Self {
            partition,
            position,
            replicas,
            skipped,
        }
    }

    /// Returns the replicas that are damaged, or whose data is not shared by more than half of the
    /// intact replicas. Empty if all replicas are equal.
    #[must_use]
    pub fn differing(&self) -> Vec<&ReplicaDigest> {
        let intact = || {
            self.replicas
                .iter()
                .filter(|replica| replica.digest.is_some())
        };
        let differs = |replica: &&ReplicaDigest| {
            2 * intact()
                .filter(|other| other.digest == replica.digest)
                .count()
                <= intact().count()
        };
        self.replicas.iter().filter(differs).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minority_differs_and_without_a_majority_all_do() {
        // One letter for the digest of each replica. `!` is damaged.
        let differing = |digests: &str| {
            let replica = |(at, digest): (usize, char)| {
                let node = NodeId::new(at.to_string()).unwrap();
                ReplicaDigest::new(node, (digest != '!').then(|| digest.to_string()))
            };
            let replicas = digests.char_indices().map(replica).collect();
            let all = Comparison::new(PartitionId(0), String::new(), replicas, Vec::new());
            String::from_iter(all.differing().iter().map(|replica| replica.node.as_str()))
        };
        let found = ["a", "aaa", "baa", "ab", "abc", "a!", "!", "!!a"].map(differing);
        assert_eq!(found, ["", "", "0", "01", "012", "1", "0", "01"]);
    }
}
