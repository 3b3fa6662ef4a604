//! [`Versions`]: the versions of one state. As in Ra, a partition changes its version by an entry
//! of its log, so all replicas agree on the version of each operation. `partitions::upgrades`
//! appends these entries.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use clusterkit::id::PartitionId;
use clusterkit_core::health::RETIRED;

use crate::store::PerPartition;

/// The first byte of the record of such an entry. The version follows, as a big-endian number.
const UPGRADE: u8 = 4;

/// The versions that a partition has had, by the sequence number of the entry after which each
/// version applies.
pub(super) type Upgrades = BTreeMap<u64, u32>;

pub(crate) struct Versions {
    /// The version of this build.
    pub(crate) own: u32,
    cluster: AtomicU32,
    pub(super) upgrades: PerPartition<Upgrades>,
}

impl Versions {
    pub(super) fn new(own: u32) -> Self {
        Self {
            own,
            cluster: AtomicU32::new(0),
            upgrades: PerPartition::default(),
        }
    }

    /// Returns the version that the cluster uses, but at most the version of this build.
    pub(crate) fn cluster(&self) -> u32 {
        self.cluster.load(Ordering::Acquire)
    }

    pub(super) fn raise_cluster(&self, version: u32) {
        self.cluster
            .fetch_max(version.min(self.own), Ordering::AcqRel);
    }

    /// Returns whether `partition` has reached the entry that retires the state.
    pub(crate) fn is_retired(&self, partition: PartitionId) -> bool {
        self.own == RETIRED && self.before(partition, u64::MAX) == RETIRED
    }

    /// Returns the version of `partition` before the entry `seq`.
    pub(crate) fn before(&self, partition: PartitionId, seq: u64) -> u32 {
        if self.own == 0 {
            return 0;
        }
        self.upgrades.with(partition, |upgrades| {
            upgrades
                .range(..seq)
                .next_back()
                .map_or(0, |(_, version)| *version)
        })
    }
}

pub(crate) fn encode_upgrade(version: u32) -> Vec<u8> {
    [&[UPGRADE], &version.to_be_bytes()[..]].concat()
}

pub(super) fn decode_upgrade(record: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(
        record.strip_prefix(&[UPGRADE])?.try_into().ok()?,
    ))
}

/// Refuses data of the state `name` whose version is above `limit`. `whose` names the owner of that
/// limit for the message, such as this build.
pub(super) fn check_version(name: &str, found: u32, whose: &str, limit: u32) -> Result<(), String> {
    if found <= limit {
        return Ok(());
    }
    if found == RETIRED {
        return Err(format!(
            "the state `{name}` is retired, but {whose} does not call `retire` for it"
        ));
    }
    Err(format!(
        "the state `{name}` has version {found}, but {whose} has only version {limit}"
    ))
}
