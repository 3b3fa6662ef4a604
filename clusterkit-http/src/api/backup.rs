//! The documents of `/v1/backup`. Backups store some of them, so the manual's page "Storage and
//! wire formats" applies: `clusterkit-client` writes and reads the files.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use clusterkit_core::id::{ClusterId, Epoch};
use clusterkit_core::load::Balancing;
use clusterkit_core::state::ClusterState;
use serde::{Deserialize, Serialize};

use super::compat::HashConfigDocument;
use super::placement::ConfigDocument;

/// The version of the backup format that this build writes and reads.
pub const FORMAT: u32 = 1;

/// The key of custom data that exists while a restore is unfinished. Its value is a
/// [`RestoreMarker`].
pub const RESTORE_KEY: &str = clusterkit_core::state::RESTORE_KEY;

/// An uploaded snapshot may begin with this byte and a big-endian 32-bit number: the number of
/// partitions in the backup. The snapshot that follows then belongs to the partition's parent, and
/// the partition takes only its own keys from it.
pub const SPLIT_PREFIX: u8 = 0xff;

/// `GET /v1/backup`: the manifest of a backup that begins now.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestDocument {
    /// The version of the backup format.
    pub format: u32,
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The epoch of the cluster. 0 in the backups of release 0.1.3 and earlier.
    #[serde(default)]
    pub epoch: Epoch,
    /// When the backup began, in the form of RFC 3339.
    pub created_at: String,
    /// The settings of the cluster.
    pub settings: ConfigDocument,
    /// How keys are hashed to partitions.
    pub hash: HashConfigDocument,
    /// Whether the application uses `clusterkit-replica`, so that each partition has a snapshot.
    pub replicated: bool,
    /// The settings of the balancer, if an operator has chosen them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancing: Option<Balancing>,
}

impl ManifestDocument {
    /// Returns the number of partitions that have a snapshot in the backup.
    #[must_use]
    pub const fn snapshot_count(&self) -> u32 {
        if self.replicated {
            self.settings.partition_count
        } else {
            0
        }
    }
}

/// `GET /v1/backup/partitions/{partition}`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionContentDocument {
    /// Whether the partition has no data.
    pub empty: bool,
}

/// `PUT /v1/backup/partitions/{partition}` and `POST /v1/backup/checks/{partition}`.
#[cfg_attr(feature = "openapi", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadDocument {
    /// Whether the snapshot is committed on the replicas of the partition, or has passed the check.
    pub done: bool,
}

/// The progress of an unfinished restore, under [`RESTORE_KEY`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoreMarker {
    /// The id of the backup.
    pub backup: String,
    /// The partitions below this number are restored. `None`: the cluster is not known to be empty
    /// yet.
    pub restored: Option<u32>,
    /// The random id of the restore run that has written the marker. Primaries install no snapshots
    /// of other runs.
    pub run: u64,
    /// Whether the restore deletes the data that the cluster had.
    pub overwrite: bool,
}

impl RestoreMarker {
    /// Creates the marker of a `run` that has restored nothing of `backup` yet.
    #[must_use]
    pub const fn new(backup: String, run: u64, overwrite: bool) -> Self {
        Self {
            backup,
            restored: None,
            run,
            overwrite,
        }
    }

    /// Returns the marker in `state`, if it has a valid one.
    #[must_use]
    pub fn of(state: &ClusterState) -> Option<Self> {
        serde_json::from_slice(&state.data(RESTORE_KEY)?.value).ok()
    }
}

/// Returns the body of `GET /v1/backup/data`: alternating keys and values, each prefixed with its
/// length as a big-endian 32-bit number.
#[must_use]
pub fn encode_custom_data(state: &ClusterState) -> Bytes {
    let mut encoded = Vec::new();
    for (key, entry) in state.data_with_prefix("") {
        for field in [key.as_bytes(), &entry.value[..]] {
            // The state limits keys and values to far less than 4 GiB.
            encoded.put_u32(u32::try_from(field.len()).unwrap_or(u32::MAX));
            encoded.extend_from_slice(field);
        }
    }
    encoded.into()
}

/// Decodes what [`encode_custom_data`] has returned. Returns `None` if it is malformed.
#[must_use]
pub fn decode_custom_data(mut encoded: Bytes) -> Option<BTreeMap<String, Bytes>> {
    let take_field = |encoded: &mut Bytes| {
        let length = usize::try_from(encoded.try_get_u32().ok()?).ok()?;
        if length <= encoded.len() {
            Some(encoded.split_to(length))
        } else {
            None
        }
    };
    let mut entries = BTreeMap::new();
    while !encoded.is_empty() {
        let key = String::from_utf8(take_field(&mut encoded)?.into()).ok()?;
        entries.insert(key, take_field(&mut encoded)?);
    }
    Some(entries)
}
