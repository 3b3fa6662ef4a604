//! The tables of `clusterkit.redb` and the checksums of their values, which are the same in both
//! formats.

use anyhow::Context;
use redb::TableDefinition;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) const FILE: &str = "clusterkit.redb";
pub(crate) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
pub(crate) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
pub(crate) const SNAPSHOT: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("snapshot");
pub(crate) const SNAPSHOT_KEY: &str = "current";

/// Returns the seed of the checksum for a named value. The seed for a log entry is its index.
pub(crate) fn seed(key: &str) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), 0)
}

/// Puts the checksum in front of `value`.
pub(crate) fn seal(seed: u64, value: &[u8]) -> Vec<u8> {
    [&xxh3_64_with_seed(value, seed).to_le_bytes(), value].concat()
}

/// Verifies and strips the checksum.
pub(crate) fn unseal(seed: u64, sealed: &[u8]) -> anyhow::Result<&[u8]> {
    let parts = sealed.split_first_chunk();
    let parts =
        parts.filter(|(sum, value)| u64::from_le_bytes(**sum) == xxh3_64_with_seed(value, seed));
    Ok(parts.context("a checksum does not match")?.1)
}
