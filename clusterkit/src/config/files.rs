//! Reads the files that options name, such as tokens and certificates.

use std::path::Path;

use clusterkit_raft::disk::{Directory as _, OsDirectory};

/// Reads a file that the operator has named. The error says what is wrong with it.
pub(crate) fn read_file(file: &Path) -> Result<Vec<u8>, String> {
    let directory = OsDirectory::new(file.parent().unwrap_or_else(|| Path::new("")));
    let name = file.file_name().and_then(|name| name.to_str());
    let found = directory.read(name.unwrap_or_default());
    let found = found.map_err(|error| format!("a file that can be opened: {error}"))?;
    found.ok_or_else(|| String::from("an existing file"))
}
