//! Sets a replica aside before it is deleted: as a file in the data directory, in the format of a
//! backup.

use clusterkit::cluster::UnixMillis;
use clusterkit::disk::Directory;
use clusterkit::id::PartitionId;

use crate::machine::chunks::Chunks;
use crate::machine::format::{encode_chunk, encode_header};
use crate::position::Position;
use crate::store::StoreError;

/// Tells the operator where the data is.
pub(crate) const ADVICE: &str = "see the files aside-* in its data directory, and \
                                 docs/guides/operations/backups.md for how to restore them";

/// How many files a partition may have.
const FILES_MAX: u32 = 3;

/// The space that must stay available, in addition to the space for a replica of the same size.
const RESERVE_BYTES: u64 = 16 << 20;

/// Why a replica is set aside.
#[derive(Clone, Copy)]
pub(crate) enum Aside {
    /// The replica may have the only copy of some writes, so no file is overwritten.
    Unique,
    /// The replica has diverged, which may happen often. The first file is kept, and a second file
    /// is overwritten with the latest state.
    Diverged,
}

/// Writes the snapshot of `partition` at `position` durably, and returns the name of the file.
/// Blocks.
pub(crate) fn set_aside(
    directory: &dyn Directory,
    partition: PartitionId,
    position: Position,
    time: UnixMillis,
    mut chunks: Chunks,
    aside: Aside,
) -> Result<String, StoreError> {
    let mut encoded = encode_header(position, time);
    let name = match aside {
        Aside::Unique => free_name(directory, partition, &encoded)?,
        Aside::Diverged => {
            let has_first = directory
                .open(&file_name("diverged-1", partition))?
                .is_some();
            file_name(
                if has_first {
                    "diverged-2"
                } else {
                    "diverged-1"
                },
                partition,
            )
        }
    };
    let unfinished = format!("{name}.new");
    let mut write = || -> Result<(), StoreError> {
        let file = directory.create(&unfinished)?;
        let mut length = 0;
        loop {
            let chunk = chunks.next_chunk()?;
            encode_chunk(&chunk, &mut encoded);
            let end = length + encoded.len() as u64;
            if directory
                .available_space()?
                .is_some_and(|available| available < end + RESERVE_BYTES)
            {
                return Err("the disk has too little space".into());
            }
            file.write(std::mem::replace(&mut length, end), &encoded.split())?;
            file.sync()?;
            if chunk.is_last {
                return Ok(());
            }
        }
    };
    write().inspect_err(|_| drop(directory.remove(&unfinished)))?;
    directory.rename(&unfinished, &name)?;
    directory.sync()?;
    Ok(name)
}

fn file_name(number: impl std::fmt::Display, partition: PartitionId) -> String {
    format!("aside-{number}.partition-{:05}", partition.value())
}

/// Returns a file name that is unused, or whose file has the same `header` and so is from an
/// earlier attempt.
fn free_name(
    directory: &dyn Directory,
    partition: PartitionId,
    header: &[u8],
) -> Result<String, StoreError> {
    for number in 1..=FILES_MAX {
        let name = file_name(number, partition);
        let mut found = vec![0; header.len()];
        if directory
            .open(&name)?
            .is_none_or(|file| file.read(0, &mut found).is_ok() && found == header)
        {
            return Ok(name);
        }
    }
    Err(format!("the partition has {FILES_MAX} such files already").into())
}
