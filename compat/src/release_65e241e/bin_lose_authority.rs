//! Deletes the key of the authority in the data directory of a node that does not run, as a fault of its disk could.
//!
//! `cargo xtask cluster-test --scenario replace-authority` runs it. Operators replace an authority with
//! `clusterkit authority rotate`.

use anyhow::{Context, ensure};
use clusterkit::storage::{RedbStorage, Storage, WriteOp};

/// The name of the keys in the storage.
const AUTHORITY: &str = "authority";

/// An empty list, as a record of the format in docs/formats.md.
const NONE: &[u8] = &[2, 0x90];

fn main() -> anyhow::Result<()> {
    let directory = std::env::args_os().nth(1);
    let storage = RedbStorage::open(directory.context("name a data directory")?)?;
    let known = storage.meta(AUTHORITY)?;
    ensure!(
        known.is_some_and(|known| *known != *NONE),
        "the directory has no key of an authority"
    );
    storage.write(&[WriteOp::SetMeta {
        key: AUTHORITY,
        value: NONE.to_vec().into(),
    }])?;
    storage.close();
    Ok(())
}
