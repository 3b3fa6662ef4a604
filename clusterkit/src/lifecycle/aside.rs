//! Sets the custom data of a diverged Raft log aside, before the node forgets that log and joins as a new member.

use clusterkit_http::api::backup::encode_custom_data;
use clusterkit_raft::disk::Directory;
use clusterkit_raft::diverged_state;
use clusterkit_raft::storage::{Storage, StorageError};

/// How many such files a data directory may have.
const FILES_MAX: u32 = 3;

/// Returns the name of the file, or `None` if the log in `storage` has not diverged.
pub(super) fn set_aside(
    storage: &dyn Storage,
    directory: &dyn Directory,
) -> Result<Option<String>, StorageError> {
    let Some(state) = diverged_state(storage)? else {
        return Ok(None);
    };
    let content = encode_custom_data(&state);
    let write = || {
        directory.make()?;
        for name in (1..=FILES_MAX).map(|number| format!("aside-{number}.custom-data")) {
            if directory.read(&name)?.is_none_or(|found| found == content) {
                return directory.publish(&name, &content).map(|()| Some(name));
            }
        }
        Err(std::io::Error::other(
            "cannot set custom data aside: move the files aside-*.custom-data away",
        ))
    };
    write().map_err(|source| StorageError::of_file(&directory.path(), source))
}
