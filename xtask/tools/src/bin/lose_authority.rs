//! Fault injection: deletes the CA key in the data directory of a stopped node, as a disk failure
//! could.
//!
//! `cargo xtask cluster-test --scenario replace-authority` runs it. Operators replace a CA with
//! `clusterkit authority rotate`.

use anyhow::{Context, ensure};
use clusterkit::storage::{RedbStorage, Storage, WriteOp};

/// The metadata entry that holds the CA keys.
const CA_KEYS: &str = "authority";

/// An empty list, as a record of the format in the manual's page "Storage and wire formats".
const EMPTY_LIST: &[u8] = &[2, 0x90];

fn main() -> anyhow::Result<()> {
    let directory = std::env::args_os().nth(1);
    let storage = RedbStorage::open(directory.context("name a data directory")?)?;
    let keys = storage.meta(CA_KEYS)?;
    ensure!(
        keys.is_some_and(|keys| *keys != *EMPTY_LIST),
        "the directory has no CA key"
    );
    storage.write(&[WriteOp::SetMeta {
        key: CA_KEYS,
        value: EMPTY_LIST.to_vec().into(),
    }])?;
    storage.close();
    Ok(())
}
