//! The files of an [`OsDirectory`](super::OsDirectory) on Windows, and on other systems that are
//! not Unix.
//!
//! A compaction replaces or removes a file that is still open. Windows does that only on file
//! systems with POSIX semantics, such as local NTFS. For the others, the process keeps a table of
//! its handles, and closes those that are in the way.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::sleep;

use super::{DiskFile, scanners};

/// An open file, or `None` once [`close_handles`] has closed it.
type Handle = Mutex<Option<File>>;

/// The handles of this process, each with the current path of its file.
static OPEN: Mutex<Vec<(PathBuf, Weak<Handle>)>> = Mutex::new(Vec::new());

/// A file that seeks under a lock, for systems without portable calls that read and write at
/// offsets.
#[derive(Debug)]
pub(super) struct OsFile(Arc<Handle>);

impl OsFile {
    pub(super) fn new(file: File, path: PathBuf) -> Self {
        let handle = Arc::new(Mutex::new(Some(file)));
        let mut open = lock(&OPEN);
        open.retain(|(_, handle)| handle.strong_count() > 0);
        open.push((path, Arc::downgrade(&handle)));
        Self(handle)
    }

    fn with<T>(&self, work: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
        match &mut *lock(&self.0) {
            Some(file) => work(file),
            None => Err(io::Error::other("the file was replaced or removed")),
        }
    }
}

impl DiskFile for OsFile {
    fn len(&self) -> io::Result<u64> {
        self.with(|file| Ok(file.metadata()?.len()))
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.with(|file| file.set_len(length))
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.with(|file| {
            file.seek(SeekFrom::Start(offset))?;
            file.read_exact(out)
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.with(|file| {
            file.seek(SeekFrom::Start(offset))?;
            file.write_all(data)
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with(|file| file.sync_data())
    }
}

/// Renames `from` to `to`, even if this process has `to` open.
pub(super) fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let from = from.as_ref();
    let to = to.as_ref();
    match fs::rename(from, to) {
        // Moving `to` aside would work too, but a crash could then leave no file under its name.
        Err(error) if scanners::is_in_use(&error) => {
            close_handles(to);
            scanners::retry(|| fs::rename(from, to), sleep)?;
        }
        renamed => renamed?,
    }
    for (path, _) in lock(&OPEN).iter_mut().filter(|(path, _)| path == from) {
        to.clone_into(path);
    }
    Ok(())
}

/// Removes `path`, even if this process has it open.
pub(super) fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let path = path.as_ref();
    scanners::retry(|| fs::remove_file(path), sleep)?;
    // Windows may defer the removal until the last handle is closed. Until then, the name cannot be
    // used for a new file.
    if !matches!(path.try_exists(), Ok(false)) {
        close_handles(path);
    }
    Ok(())
}

fn close_handles(file: &Path) {
    // Closing waits for a running fsync, which must not keep the table locked.
    let handles: Vec<_> = lock(&OPEN)
        .extract_if(.., |(path, _)| path == file)
        .filter_map(|(_, handle)| handle.upgrade())
        .collect();
    for handle in handles {
        *lock(&handle) = None;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
