//! Detects `kv.redb`, in which `kv` kept its records in format 1. `cargo xtask migrate` converts
//! it.

use anyhow::bail;
use clusterkit::disk::Directory;
use clusterkit::storage::DATABASE_FILE;

const FILE: &str = "kv.redb";

/// Refuses a data directory with `kv.redb` and no Raft log, on which a node would start empty.
/// Changes nothing.
///
/// The node itself refuses a Raft log of format 1. It cannot do the same for `kv.redb`, because
/// another application may have a file of that name.
pub(crate) fn refuse_lone_file(directory: &dyn Directory) -> anyhow::Result<()> {
    // Errors are ignored here, because the node reports an unreadable directory when it starts.
    let is_missing = |name| directory.open(name).map(|file| file.is_none());
    if let (Ok(false), Ok(true)) = (is_missing(FILE), is_missing(DATABASE_FILE)) {
        bail!(
            "records in {} have format 1, this build reads format 2: stop all nodes and convert \
             their data directories with `cargo xtask migrate --out NEW_DIR DATA_DIR...` in \
             ClusterKit's repository (see docs/guides/operations/migrate.md)",
            directory.path().join(FILE).display()
        );
    }
    Ok(())
}
