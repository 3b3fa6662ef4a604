//! [`check_storage`]: the conformance suite for a [`Storage`].
//!
//! This file has the phases of the suite. `storage/workload.rs` generates their random operations,
//! and `storage/comparison.rs` compares the results with a model's results.

mod comparison;
mod workload;

use bytes::Bytes;
use clusterkit_core::level::FEATURE_LEVEL;

use self::comparison::{Checked, Comparison};
use self::workload::{KEYS, append, set};
use super::StorageViolation;
use crate::command::COMMAND_MAX_BYTES;
use crate::storage::{Storage, StorageError, WriteOp};
use crate::tasks;

/// The log of each seed begins just below one of these indexes, where a wrong encoding overflows or
/// changes its order.
const BOUNDARIES: [u64; 8] = [
    0,
    1 << 8,
    1 << 16,
    1 << 31,
    1 << 32,
    1_000_000_000_000,
    1 << 62,
    100,
];

/// The number of random batches for each seed. Each batch costs an fsync.
const BATCHES: usize = 24;

/// A record count that exceeds both the usual page size of a database query and the cache of the
/// log store.
const MANY_RECORDS: u64 = 5_000;

/// Just above 1 MiB, a usual size of buffers and chunks.
const LARGE_BYTES: usize = (1 << 20) + 1;

/// The size of the large snapshot. It exceeds 16 and 64 MiB, the usual limits of databases. It
/// stays below the contract's 1 GiB, whose checksums take minutes in an unoptimised build.
const SNAPSHOT_BYTES: usize = 65 << 20;

/// Checks that the storage returned by `open` fulfils the obligations of [`Storage`].
///
/// The suite writes about 200 seeded random batches, and compares the reads after each with a
/// model. It also reopens the storage, reads during writes, and stores 5,000 records at once, a
/// record of 4 MiB, a value of 1 MiB and a snapshot of 65 MiB. Test larger snapshots separately,
/// and also fsync and checksums: the suite cannot crash the machine or damage the medium.
///
/// `open` is called several times. The first call must return an empty storage. Each later call
/// must open the same storage again, after it was closed. Only the last call follows a drop without
/// [`Storage::close`]. That call may fail, except with [`StorageError::Corrupted`].
///
/// # Errors
/// The first [`StorageViolation`], which may contain an error of `open`. Every run writes the same
/// operations.
pub fn check_storage<S: Storage>(
    mut open: impl FnMut() -> Result<S, StorageError>,
) -> Result<(), StorageViolation> {
    run(Comparison::open(&mut || Ok(Box::new(open()?)))?)
}

fn run(mut comparison: Comparison<'_>) -> Checked {
    comparison.reopen()?;
    for (seed, boundary) in (0..).zip(BOUNDARIES) {
        random_batches(&mut comparison, seed, boundary)?;
    }
    single_operations(&mut comparison)?;
    comparison.close_and_use()?;
    overlapping_reads(&mut comparison)?;
    many_records(&mut comparison)?;
    large_values(&mut comparison)?;
    drop_without_close(comparison)
}

fn random_batches(comparison: &mut Comparison<'_>, seed: u64, boundary: u64) -> Checked {
    let mut workload = comparison.begin("random batches", seed);
    comparison.write(&workload.new_log(boundary.saturating_sub(6), 12))?;
    comparison.reopen()?;
    // A storage may change its format with the level, which never falls.
    if seed >= BOUNDARIES.len() as u64 / 2 {
        comparison.set_feature_level(FEATURE_LEVEL);
    }
    for _ in 0..BATCHES {
        comparison.write(&workload.batch())?;
    }
    comparison.reopen()
}

/// Reopens the storage after each kind of operation, because a later operation could persist what
/// this one has failed to persist.
fn single_operations(comparison: &mut Comparison<'_>) -> Checked {
    let mut workload = comparison.begin("single operations", 0);
    let mut batch = workload.new_log(0, 12);
    batch.extend(KEYS.map(|key| set(key, workload.bytes(300))));
    batch.push(WriteOp::SaveSnapshot(workload.bytes(300)));
    comparison.write(&batch)?;
    for operation in [
        WriteOp::PurgeThrough(0),
        WriteOp::TruncateFrom(11),
        append(11, workload.bytes(70_000)),
        append(11, Bytes::new()),
        set(KEYS[0], workload.bytes(300)),
        set(KEYS[0], Bytes::new()),
        WriteOp::SaveSnapshot(workload.bytes(20)),
        WriteOp::SaveSnapshot(Bytes::new()),
        WriteOp::PurgeThrough(100),
        append(101, workload.bytes(20)),
        WriteOp::TruncateFrom(0),
        append(0, workload.bytes(20)),
    ] {
        comparison.write(&[operation])?;
        comparison.reopen()?;
    }
    Ok(())
}

/// Reads while another thread writes. Each batch replaces the log, a value and the snapshot with
/// its version number, so no read may find a gap or an older version.
fn overlapping_reads(comparison: &mut Comparison<'_>) -> Checked {
    const STEP: &str = "reading during a write";
    const RECORDS: usize = 32;
    const VERSIONS: u8 = 40;
    let batch = |version: u8| {
        let bytes = Bytes::from(vec![version]);
        let mut batch = vec![set(KEYS[0], bytes.clone()), WriteOp::TruncateFrom(0)];
        batch.extend((0..RECORDS as u64).map(|index| append(index, bytes.clone())));
        batch.push(WriteOp::SaveSnapshot(bytes));
        batch
    };
    comparison.begin(STEP, 0);
    comparison.write(&batch(0))?;
    let storage = comparison.storage();
    let failed = |source| StorageViolation::Failed { step: STEP, source };
    let mut newest = Bytes::from_static(&[0]);
    let mut observe = |call: &str, count: usize, mut values: Vec<Bytes>| {
        let found = values.len();
        values.dedup();
        match &values[..] {
            [version] if found == count && *version >= newest => {
                newest = version.clone();
                Ok(())
            }
            _ => Err(StorageViolation::Unexpected {
                step: STEP,
                expected: format!("{count} of one version from {call}, at least {newest:?}"),
                found: format!("{found} of the versions {values:?}"),
            }),
        }
    };
    let write =
        || (1..VERSIONS).try_for_each(|version| storage.write(&batch(version)).map_err(failed));
    tasks::repeat_during(write, || {
        observe(
            "meta",
            1,
            Vec::from_iter(storage.meta(KEYS[0]).map_err(failed)?),
        )?;
        let log = storage.read_log(0, u64::MAX, usize::MAX).map_err(failed)?;
        observe(
            "read_log",
            RECORDS,
            log.into_iter().map(|record| record.bytes).collect(),
        )?;
        observe(
            "snapshot",
            1,
            Vec::from_iter(storage.snapshot().map_err(failed)?),
        )
    })?;
    // The model has missed the other thread's batches, which this one replaces.
    comparison.write(&batch(VERSIONS))
}

fn many_records(comparison: &mut Comparison<'_>) -> Checked {
    let mut workload = comparison.begin("many records", 0);
    comparison.write(&workload.new_log(0, MANY_RECORDS))?;
    comparison.reopen()?;
    comparison.write(&[WriteOp::PurgeThrough(MANY_RECORDS / 2)])?;
    comparison.write(&[WriteOp::TruncateFrom(MANY_RECORDS / 2 + 5)])?;
    comparison.reopen()
}

fn large_values(comparison: &mut Comparison<'_>) -> Checked {
    let mut workload = comparison.begin("large values", 0);
    comparison.write(&[
        WriteOp::TruncateFrom(0),
        append(0, workload.bytes(COMMAND_MAX_BYTES + (1 << 10))),
        append(1, workload.bytes(20)),
        set(KEYS[0], workload.bytes(LARGE_BYTES)),
        WriteOp::SaveSnapshot(workload.bytes(LARGE_BYTES)),
    ])?;
    comparison.reopen()?;
    // A storage that splits values into chunks must remove the surplus ones.
    comparison.write(&[
        WriteOp::PurgeThrough(0),
        set(KEYS[0], workload.bytes(20)),
        WriteOp::SaveSnapshot(workload.bytes(SNAPSHOT_BYTES)),
    ])?;
    comparison.reopen()?;
    comparison.write(&[WriteOp::SaveSnapshot(workload.bytes(20))])
}

/// Finds a storage that buffers some operations until it is closed.
fn drop_without_close(mut comparison: Comparison<'_>) -> Checked {
    let mut workload = comparison.begin("dropping without close", 0);
    comparison.write(&workload.new_log(0, 12))?;
    for operation in [
        WriteOp::SaveSnapshot(workload.bytes(30)),
        WriteOp::PurgeThrough(2),
        WriteOp::TruncateFrom(9),
        append(9, workload.bytes(30)),
        set(KEYS[0], workload.bytes(30)),
    ] {
        comparison.write(&[operation])?;
    }
    comparison.drop_and_reopen()
}
