//! The files of a node: all access to its disk uses [`Directory`] and [`DiskFile`].
//!
//! Each directory belongs to one node. [`OsDirectory`] uses the file system of the operating
//! system. A simulator has its own implementation, which loses writes, tears them, fails and is
//! slow. The methods block and read or write bytes. The content of the files is defined by their
//! users, such as [`crate::storage`].
//!
//! ```
//! # fn main() -> std::io::Result<()> {
//! # let temporary = tempfile::tempdir()?;
//! # let path = temporary.path().join("node-1");
//! use clusterkit_base::disk::{Directory, OsDirectory};
//!
//! let directory = OsDirectory::new(path);
//! directory.make()?;
//! directory.publish("note", b"durable when this returns")?;
//! assert_eq!(directory.read("note")?.as_deref(), Some(&b"durable when this returns"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! # Durability
//!
//! A change is *durable* if it survives a crash of the process, a crash of the system and a loss of
//! power.
//!
//! - **Content.** Reads see the changes of [`DiskFile::write`] and [`DiskFile::set_len`] at once.
//!   The changes are durable after [`DiskFile::sync`] returned `Ok` on any handle of that file.
//!   Before that, a crash may keep any part of them: all writes, none, or some of them in any
//!   order, and only some sectors of a write.
//! - **Names.** Changes by [`Directory::create`], [`Directory::rename`] and [`Directory::remove`]
//!   are visible at once. They are durable after [`Directory::sync`] returned `Ok`. Before that, a
//!   crash may undo a change, and then it also undoes the later ones. A rename is never half done.
//! - **Both are needed.** A synced file is lost if its name was not synced. A synced name may
//!   belong to an empty file if the content was not synced.
//! - **Failed syncs.** After `sync` failed, the earlier changes may never become durable, even if a
//!   later `sync` succeeds. Do not retry; stop using the file. Until the machine restarts, the
//!   system may still return the lost writes to any process that reads the file.
//! - **Crash of the process only.** All writes are kept, synced or not. So a process that opens a
//!   file again can read writes that are not durable yet.

#[cfg(unix)]
mod claim;
mod os;
#[cfg(any(test, not(unix)))]
mod scanners;
#[doc(hidden)] // for clusterkit-replica; applications see this module as `clusterkit::disk`
pub mod wal;
#[cfg(not(unix))]
mod windows;

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub use clusterkit_core::lease::LockId;

pub use self::os::OsDirectory;

/// The suffix of the temporary file that [`Directory::publish`] writes.
const NEW_SUFFIX: &str = ".new";

/// The directory of one node: files by name, no directories within.
///
/// Methods block. Calls may overlap. The [module](self) page explains when changes are durable.
///
/// # Errors
/// Every method returns the error of the system; a full disk is [`io::ErrorKind::StorageFull`].
pub trait Directory: Debug + Send + Sync + 'static {
    /// Returns the path of the directory, for messages.
    fn path(&self) -> PathBuf;

    /// Creates the directory and its missing parents. They are durable when this returns.
    fn make(&self) -> io::Result<()>;

    /// Takes the lock `name` until the result is dropped or the process ends. Returns `None` if the
    /// lock is already taken, by this process or by another one.
    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn DirectoryLock>>>;

    /// Opens the file `name` for reading and writing. Returns `None` if it does not exist.
    fn open(&self, name: &str) -> io::Result<Option<Box<dyn DiskFile>>>;

    /// Creates the file `name`. If it exists, its content is deleted.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Renames the file `from` to `to`. An existing file `to` is replaced.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes the file `name`. Returns whether it existed.
    fn remove(&self, name: &str) -> io::Result<bool>;

    /// Makes all created, renamed and removed names durable.
    fn sync(&self) -> io::Result<()>;

    /// Returns the content of the file `name`, `None` if it does not exist. Only for small files.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = self.open(name)? else {
            return Ok(None);
        };
        let length = usize::try_from(file.len()?).map_err(io::Error::other)?;
        let mut content = vec![0; length];
        file.read(0, &mut content)?;
        Ok(Some(content))
    }

    /// Replaces the file `name` with `content`, durably. After a crash the file has either the old
    /// content or the new one, never a mix. For each name, only one call may run at a time.
    fn publish(&self, name: &str, content: &[u8]) -> io::Result<()> {
        let new = format!("{name}{NEW_SUFFIX}");
        let file = self.create(&new)?;
        file.write(0, content)?;
        // The sync must come before the rename: the name must never belong to an incomplete file.
        file.sync()?;
        self.rename(&new, name)?;
        self.sync()
    }

    /// Returns how many more bytes this process can write to the disk of the directory. The default
    /// is `None`: unknown.
    fn available_space(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }

    /// Makes the file `name` take up `bytes` of the disk, so that removing it frees them. After an
    /// error, the file does not exist. Its content has no meaning and need not be durable. The
    /// default does nothing.
    fn reserve(&self, name: &str, bytes: usize) -> io::Result<()> {
        let _ = (name, bytes);
        Ok(())
    }

    /// Returns how long the caller must still wait for the disk operations that its task has made
    /// since the last call.
    ///
    /// Only a simulated disk returns more than zero. Such a disk must not block the thread, so its
    /// callers wait for this time before they report an operation as done.
    fn pending_latency(&self) -> Duration {
        Duration::ZERO
    }
}

/// One file of a [`Directory`].
///
/// Methods block. Calls may overlap if their ranges do not. The [module](self) page explains when
/// changes are durable.
///
/// # Errors
/// Every method returns the error of the system; a full disk is [`io::ErrorKind::StorageFull`].
/// After a failed write the content of its range is unknown.
#[allow(
    clippy::len_without_is_empty,
    reason = "no caller needs `is_empty` for a file"
)]
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Truncates the file to `length`, or extends it with zeros.
    fn set_len(&self, length: u64) -> io::Result<()>;

    /// Fills `out` with the bytes at `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if the
    /// file is too short.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data` at `offset`. If the file is shorter than `offset`, the gap is filled
    /// with zeros.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Makes the content and the length of the file durable, but not its name.
    fn sync(&self) -> io::Result<()>;
}

/// A lock in a [`Directory`]. Dropping it releases the lock.
pub trait DirectoryLock: Debug + Send + Sync + 'static {
    /// Returns the identity of the lock. A process that acquires a lock with the same identity
    /// takes that as proof that this holder has exited, and ends the holder's lease. With the
    /// default, `None`, the cluster waits until the lease has expired. Return the identity of a
    /// real file only if the lock is an exclusive `flock` on it, because that is what
    /// `clusterkit run` tests.
    fn id(&self) -> Option<LockId> {
        None
    }
}
