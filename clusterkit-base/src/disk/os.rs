//! The [`Directory`] in the file system of the operating system. The parent module explains when
//! changes are durable.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
#[cfg(unix)]
use std::fs::{remove_file, rename};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
#[cfg(unix)]
use std::sync::OnceLock;
use std::sync::{Arc, Mutex, PoisonError, Weak};

#[cfg(unix)]
use super::claim::Claim;
#[cfg(not(unix))]
use super::windows::{OsFile, remove_file, rename};
use super::{Directory, DirectoryLock, DiskFile};

/// A directory of the operating system.
///
/// On Unix, a handle that has changed or synced its file keeps other processes from changing,
/// syncing or removing it, until it is dropped. They get [`io::ErrorKind::ResourceBusy`].
///
/// While it holds a lock, it detects that another directory, such as a restored copy, has taken its
/// path. It then changes nothing there, and behaves as if the directory had been deleted.
///
/// On Windows, replacing or removing a file may close its handles. Their methods then fail.
#[derive(Clone, Debug)]
pub struct OsDirectory {
    path: PathBuf,
    /// The first lock, for as long as it is held.
    held: Arc<Mutex<Weak<Held>>>,
}

/// The identities of a directory and of a lock file in it, when the lock was taken.
#[derive(Debug)]
struct Held {
    directory: Option<(u64, u64)>,
    lock: (PathBuf, Option<(u64, u64)>),
}

/// Returns the device and the inode of `path` on Unix. Other systems need no identity, because a
/// directory with open files cannot be replaced there.
fn identity(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok().filter(|_| cfg!(unix));
    #[cfg(unix)]
    return metadata.map(|metadata| (metadata.dev(), metadata.ino()));
    #[cfg(not(unix))]
    metadata.and(None)
}

impl OsDirectory {
    /// Returns the directory at `path`, which need not exist yet: see [`Directory::make`].
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            held: Arc::default(),
        }
    }

    /// Remembers the directory in which the lock `name` was taken, unless an earlier lock is still
    /// held.
    fn hold(&self, name: &str) -> Arc<Held> {
        let mut known = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        known.upgrade().unwrap_or_else(|| {
            let file = self.path.join(name);
            let held = Arc::new(Held {
                directory: identity(&self.path),
                lock: (file.clone(), identity(&file)),
            });
            *known = Arc::downgrade(&held);
            held
        })
    }

    /// Fails if the path now leads to another directory. Some file systems renumber the inodes of
    /// directories, so the lock file must differ too before the directory counts as replaced.
    fn check_not_replaced(&self) -> io::Result<()> {
        let held = self
            .held
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .upgrade();
        if held.is_some_and(|held| {
            identity(&self.path) != held.directory && identity(&held.lock.0) != held.lock.1
        }) {
            let text = "the directory was deleted or replaced";
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        Ok(())
    }

    /// Returns the options with which files are opened. Other users of the machine cannot read new
    /// files.
    fn options() -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options
    }
}

impl Directory for OsDirectory {
    fn path(&self) -> PathBuf {
        self.path.clone()
    }

    fn make(&self) -> io::Result<()> {
        let mut missing = Vec::new();
        let mut next = Some(self.path.as_path());
        while let Some(path) = next
            && !path.as_os_str().is_empty()
            && !path.exists()
        {
            missing.push(path);
            next = path.parent();
        }
        if let Some(above) = missing.first().and_then(|path| path.parent()) {
            fs::create_dir_all(above)?;
        }
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.path)?;
        // A new directory is durable once its parent directory is synced.
        for made in missing.iter().rev() {
            match made.parent() {
                Some(above) if !above.as_os_str().is_empty() => sync_directory(above)?,
                _ => sync_directory(Path::new("."))?,
            }
        }
        Ok(())
    }

    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn DirectoryLock>>> {
        let file = Self::options()
            .create(true)
            .truncate(false)
            .open(self.path.join(name))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(OsLock {
                #[cfg(unix)]
                _claim: Claim::new(&file)?,
                _held: self.hold(name),
                file,
            }))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn open(&self, name: &str) -> io::Result<Option<Box<dyn DiskFile>>> {
        match Self::options().open(self.path.join(name)) {
            Ok(file) => Ok(Some(Box::new(OsFile::new(
                file,
                #[cfg(not(unix))]
                self.path.join(name),
            )))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens the file read-only, because tokens and certificates are often mounted read-only.
    fn read(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.check_not_replaced()?;
        let file = Self::options()
            .create(true)
            .truncate(false)
            .open(self.path.join(name))?;
        let file = OsFile::new(
            file,
            #[cfg(not(unix))]
            self.path.join(name),
        );
        // Truncate through `set_len`, which claims the file, and not while opening it: another
        // process may be using the file.
        if file.len()? > 0 {
            file.set_len(0)?;
        }
        Ok(Box::new(file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check_not_replaced()?;
        rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<bool> {
        if self.check_not_replaced().is_err() {
            return Ok(false);
        }
        let path = self.path.join(name);
        #[cfg(unix)]
        let _claim = File::open(&path)
            .ok()
            .as_ref()
            .map(Claim::new)
            .transpose()?;
        match remove_file(path) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn sync(&self) -> io::Result<()> {
        sync_directory(&self.path)
    }

    #[cfg(unix)]
    fn available_space(&self) -> io::Result<Option<u64>> {
        let disk = rustix::fs::statvfs(&self.path)?;
        // Some network and FUSE file systems report no size at all.
        Ok((disk.f_blocks > 0).then(|| disk.f_bavail.saturating_mul(disk.f_frsize)))
    }

    #[cfg(windows)]
    fn available_space(&self) -> io::Result<Option<u64>> {
        fs4::available_space(&self.path).map(Some)
    }

    fn reserve(&self, name: &str, bytes: usize) -> io::Result<()> {
        if fs::metadata(self.path.join(name)).is_ok_and(|found| found.len() == bytes as u64) {
            return Ok(());
        }
        // The content is random, because a compressing file system would allocate no space for
        // zeros.
        let mut content = vec![0; bytes];
        fastrand::Rng::with_seed(0).fill(&mut content);
        let written = self.create(name).and_then(|file| file.write(0, &content));
        written.inspect_err(|_| drop(self.remove(name)))
    }
}

impl DirectoryLock for File {}

/// A file with an exclusive `flock`. It is a separate type because the plain `File` that another
/// `Directory` returns may hold any kind of lock, and proves nothing.
#[derive(Debug)]
struct OsLock {
    /// Tells the other handles of this process that the lock is their own.
    #[cfg(unix)]
    _claim: Claim,
    _held: Arc<Held>,
    #[allow(dead_code, reason = "only Linux reads it")]
    file: File,
}

impl DirectoryLock for OsLock {
    #[cfg(target_os = "linux")]
    fn id(&self) -> Option<super::LockId> {
        let boot = fs::read_to_string(super::LockId::BOOT_ID_PATH).ok()?;
        // Use the metadata of the open file, because its name may belong to another file by now.
        let file = self.file.metadata().ok()?;
        super::LockId::new(&boot, file.dev(), file.ino())
    }
}

#[cfg(unix)]
fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(windows)]
fn sync_directory(path: &Path) -> io::Result<()> {
    use std::os::windows::fs::OpenOptionsExt as _;
    /// `FILE_FLAG_BACKUP_SEMANTICS`, without which a directory does not open.
    const OPEN_DIRECTORY: u32 = 0x0200_0000;
    /// `ERROR_INVALID_FUNCTION`, `ERROR_ACCESS_DENIED`, `ERROR_NOT_SUPPORTED` and
    /// `ERROR_INVALID_PARAMETER`. A parent may not be writable, and file systems other than NTFS
    /// may not flush directories.
    const CANNOT_FLUSH: [i32; 4] = [1, 5, 50, 87];
    let directory = File::options()
        .write(true)
        .custom_flags(OPEN_DIRECTORY)
        .open(path);
    match directory.and_then(|directory| directory.sync_all()) {
        Err(error) if CANNOT_FLUSH.map(Some).contains(&error.raw_os_error()) => Ok(()),
        flushed => flushed,
    }
}

#[cfg(not(any(unix, windows)))]
fn sync_directory(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// A file that reads and writes at offsets, so that overlapping calls do not share a file position.
#[cfg(unix)]
#[derive(Debug)]
struct OsFile {
    file: File,
    claim: OnceLock<Claim>,
}

#[cfg(unix)]
impl OsFile {
    const fn new(file: File) -> Self {
        Self {
            file,
            claim: OnceLock::new(),
        }
    }

    /// Claims the file for this process, and returns it so that it can be changed.
    fn claimed(&self) -> io::Result<&File> {
        if self.claim.get().is_none() {
            // A concurrent call may have been first.
            let _ = self.claim.set(Claim::new(&self.file)?);
        }
        Ok(&self.file)
    }
}

#[cfg(unix)]
impl DiskFile for OsFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.claimed()?.set_len(length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(&self.file, out, offset)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self.claimed()?, data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.claimed()?.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> (tempfile::TempDir, OsDirectory) {
        let temporary = tempfile::tempdir().unwrap();
        let directory = OsDirectory::new(temporary.path().join("made/on/the/way"));
        directory.make().unwrap();
        (temporary, directory)
    }

    #[test]
    fn a_file_that_cannot_be_written_can_be_read() {
        // Not even root may open a running executable for writing.
        let executable = std::env::current_exe().unwrap();
        let directory = OsDirectory::new(executable.parent().unwrap());
        let name = executable.file_name().unwrap().to_str().unwrap();
        assert!(directory.open(name).is_err());
        assert!(!directory.read(name).unwrap().unwrap().is_empty());
    }

    #[test]
    fn files_are_created_renamed_read_and_removed_by_name() {
        let (_temporary, directory) = directory();
        directory.make().unwrap();
        assert!(directory.open("a").unwrap().is_none());
        assert_eq!(directory.read("a").unwrap(), None);
        let file = directory.create("a").unwrap();
        file.write(3, b"abc").unwrap();
        assert_eq!(file.len().unwrap(), 6);
        file.set_len(8).unwrap();
        file.sync().unwrap();
        directory.rename("a", "b").unwrap();
        directory.sync().unwrap();
        assert!(directory.open("a").unwrap().is_none());
        let found = directory.read("b").unwrap();
        assert_eq!(found.as_deref(), Some(&b"\0\0\0abc\0\0"[..]));
        let beyond = file.read(4, &mut [0; 5]).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
        directory.create("b").unwrap();
        assert_eq!(directory.read("b").unwrap(), Some(Vec::new()));
        assert!(directory.remove("b").unwrap());
        assert!(!directory.remove("b").unwrap());
    }

    #[cfg(unix)]
    #[test]
    fn other_users_can_neither_list_the_directory_nor_read_its_files() {
        use std::os::unix::fs::PermissionsExt;
        let (_temporary, directory) = directory();
        directory.create("secret").unwrap();
        let _lock = directory.lock("lock").unwrap();
        for name in ["", "secret", "lock"] {
            let found = fs::metadata(directory.path().join(name)).unwrap();
            assert_eq!(found.permissions().mode() & 0o077, 0, "{name}");
        }
    }

    #[test]
    fn an_open_file_is_replaced_as_in_repeated_compactions() {
        let (_temporary, directory) = directory();
        let other = directory.create("other").unwrap();
        let mut handles = vec![directory.create("wal").unwrap()];
        for round in 1..=3 {
            handles.push(directory.open("wal").unwrap().unwrap());
            let compacted = directory.create("wal.new").unwrap();
            directory.rename("wal.new", "wal").unwrap();
            compacted.write(0, &[round]).unwrap();
            assert_eq!(directory.read("wal").unwrap().unwrap(), [round]);
            handles.push(compacted);
        }
        other.write(0, b"still open").unwrap();
    }

    #[test]
    fn publishing_replaces_the_earlier_file() {
        let (_temporary, directory) = directory();
        for content in [&b"a longer first one"[..], b"second", b""] {
            directory.publish("note", content).unwrap();
            assert_eq!(directory.read("note").unwrap().as_deref(), Some(content));
            assert!(directory.open("note.new").unwrap().is_none());
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn locks_that_are_held_at_once_have_different_identities() {
        let (_temporary, directory) = directory();
        let first = directory.lock("lock").unwrap().unwrap().id().unwrap();
        let held = directory.lock("lock").unwrap().unwrap();
        assert_eq!(held.id(), Some(first.clone()));
        directory.remove("lock").unwrap();
        let beside = directory.lock("lock").unwrap().unwrap();
        assert_ne!(beside.id(), Some(first.clone()));
        assert_eq!(held.id(), Some(first));
    }

    /// `flock` treats a separately opened handle like a handle of another process.
    #[cfg(unix)]
    #[test]
    fn only_one_process_changes_a_file() {
        let (_temporary, directory) = directory();
        let handles = [
            directory.create("data").unwrap(),
            directory.open("data").unwrap().unwrap(),
        ];
        let other_process = File::open(directory.path().join("data")).unwrap();
        for handle in handles {
            handle.write(0, b"kept").unwrap();
            assert!(other_process.try_lock().is_err());
        }
        other_process.try_lock().unwrap();
        let file = directory.open("data").unwrap().unwrap();
        let created = directory.create("data").map(drop);
        let removed = directory.remove("data").map(drop);
        for change in [
            file.write(0, b"lost"),
            file.set_len(0),
            file.sync(),
            created,
            removed,
        ] {
            assert_eq!(change.unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        }
        assert_eq!(directory.read("data").unwrap().unwrap(), b"kept");
    }

    #[cfg(unix)]
    #[test]
    fn a_process_may_change_a_file_through_several_handles() {
        let (_temporary, directory) = directory();
        let first = directory.create("data").unwrap();
        first.write(0, b"a").unwrap();
        directory
            .open("data")
            .unwrap()
            .unwrap()
            .write(1, b"b")
            .unwrap();
        let other_process = File::open(directory.path().join("data")).unwrap();
        assert!(other_process.try_lock().is_err());
        assert!(directory.remove("data").unwrap());
    }

    #[cfg(unix)]
    #[test]
    fn the_holder_of_a_lock_leaves_a_directory_alone_that_has_replaced_its_own() {
        let (temporary, directory) = directory();
        let lock = directory.lock("lock").unwrap();
        rename(directory.path(), temporary.path().join("old")).unwrap();
        fs::create_dir(directory.path()).unwrap();
        fs::write(directory.path().join("wal"), "restored").unwrap();
        assert!(!directory.remove("wal").unwrap());
        assert!(directory.publish("wal", b"").is_err());
        assert_eq!(directory.read("wal").unwrap().unwrap(), b"restored");
        drop(lock);
        assert!(directory.remove("wal").unwrap());
    }

    #[test]
    fn a_lock_has_one_holder_until_it_is_dropped() {
        let (_temporary, directory) = directory();
        let held = directory.lock("lock").unwrap().unwrap();
        assert!(directory.lock("lock").unwrap().is_none());
        assert!(directory.lock("other").unwrap().is_some());
        drop(held);
        assert!(directory.lock("lock").unwrap().is_some());
    }
}
