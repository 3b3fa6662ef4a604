//! [`check_hasher`]: the conformance suite for a [`KeyHasher`].

use alloc::vec::Vec;
use alloc::{format, vec};
use core::num::NonZeroU32;

use super::custom::{PROBE_COUNTS, PROBE_KEYS, padded_name};
use super::{HashConfig, KeyHasher};
use crate::limits::ConfigError;

/// With this many keys for each partition, a uniform hash practically never fails the check for an
/// even distribution.
const KEYS_PER_PARTITION_MIN: usize = 32;

/// The largest load of a partition, as a multiple of the mean.
const SKEW_MAX: usize = 3;

/// Checks that `hasher` is fit for a cluster with `partition_count` partitions. Call it in a test.
///
/// `keys` are typical keys of the application, at least 32 for each partition. If the hasher keeps
/// related keys together, pass one key of each group.
///
/// - The name is valid.
/// - A key has the same hash and partition in every call. One process cannot show that other
///   machines agree; a cluster compares [fingerprints](super::CustomHash) for that.
/// - Every partition is below the count, also for other counts and for empty, long and binary keys.
/// - Every partition gets some of `keys`, and none more than three times the mean.
///
/// # Errors
/// [`ConfigError`] naming the first violation, or the argument that is out of bounds.
///
/// # Panics
/// If `hasher` panics.
pub fn check_hasher<K: AsRef<[u8]>>(
    hasher: &dyn KeyHasher,
    partition_count: u32,
    keys: impl IntoIterator<Item = K>,
) -> Result<(), ConfigError> {
    padded_name(hasher.name())?;
    HashConfig::default().validate(partition_count)?;
    let keys: Vec<K> = keys.into_iter().collect();
    let needed = partition_count as usize * KEYS_PER_PARTITION_MIN;
    if keys.len() < needed {
        let limit = format_args!("at least {needed} for {partition_count} partitions");
        return Err(ConfigError::new("the number of keys", keys.len(), limit));
    }
    let keys: Vec<&[u8]> = keys.iter().map(K::as_ref).collect();
    let all = [&PROBE_KEYS[..], &keys].concat();
    let counts = PROBE_COUNTS.into_iter().chain([partition_count]);
    for count in counts.filter_map(NonZeroU32::new) {
        check_results(hasher, count, &all)?;
        if count.get() == partition_count {
            check_spread(hasher, count, &keys)?;
        }
    }
    Ok(())
}

fn check_results(
    hasher: &dyn KeyHasher,
    count: NonZeroU32,
    keys: &[&[u8]],
) -> Result<(), ConfigError> {
    let result = |key: &[u8]| (hasher.hash(key), hasher.partition(key, count).0);
    let first: Vec<(u64, u32)> = keys.iter().map(|key| result(key)).collect();
    // The reverse order exposes a result that depends on earlier calls.
    for (key, (hash, partition)) in keys.iter().zip(first).rev() {
        let field = |what| format!("the {what} of `{}`", key.escape_ascii());
        if partition >= count.get() {
            let limit = format_args!("below {count}");
            return Err(ConfigError::new(&field("partition"), partition, limit));
        }
        let again = result(key);
        let (what, found, expected) = if again.0 == hash {
            ("partition", again.1.into(), partition.into())
        } else {
            ("hash", again.0, hash)
        };
        if found != expected {
            let limit = format_args!("{expected}, as in an earlier call");
            return Err(ConfigError::new(&field(what), found, limit));
        }
    }
    Ok(())
}

fn check_spread(
    hasher: &dyn KeyHasher,
    count: NonZeroU32,
    keys: &[&[u8]],
) -> Result<(), ConfigError> {
    let mut loads = vec![0; count.get() as usize];
    for key in keys {
        loads[hasher.partition(key, count).index()] += 1;
    }
    let most = SKEW_MAX * keys.len() / loads.len();
    let Some(at) = loads.iter().position(|load| !(1..=most).contains(load)) else {
        return Ok(());
    };
    Err(ConfigError::new(
        &format!("the number of keys in partition {at}"),
        loads[at],
        format_args!(
            "1 to {most}: the hash must spread keys under the reduction `{}`",
            hasher.reduction()
        ),
    ))
}
