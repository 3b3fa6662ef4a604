//! Reads the files that options name, such as tokens and certificates, and the stamp of the
//! executable.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

/// The size limit for these files. It is far more than any bundle of certificates, but a wrong path
/// may name a database or a device.
const FILE_MAX_BYTES: usize = 16 << 20;

/// Reads a file that the operator has named. The error describes the requirement that the file does
/// not meet.
pub(crate) fn read_file(file: &Path) -> Result<Vec<u8>, String> {
    let mut content = Vec::new();
    let limited = File::open(file).map(|file| file.take(FILE_MAX_BYTES as u64 + 1));
    match limited.and_then(|mut file| file.read_to_end(&mut content)) {
        Ok(..=FILE_MAX_BYTES) => Ok(content),
        Ok(_) => Err(format!("a file of at most {FILE_MAX_BYTES} bytes")),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(String::from("an existing file")),
        Err(error) => Err(format!("a file that can be opened: {error}")),
    }
}

/// Returns the size of this process's executable and the time of its last change, which a new build
/// alters.
pub(crate) fn executable_stamp() -> Option<(u64, std::time::SystemTime)> {
    let file = std::env::current_exe().ok()?.metadata().ok()?;
    Some((file.len(), file.modified().ok()?))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused_with_the_limit() {
        let refusal = read_file(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(refusal, "a file of at most 16777216 bytes");
    }
}

/// Returns whether `directory` exists and is not empty.
pub(crate) fn has_files(directory: impl AsRef<Path>) -> bool {
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}
