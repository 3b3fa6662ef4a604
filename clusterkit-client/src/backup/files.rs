//! The directory of a backup, as the manual's page "Storage and wire formats" defines it. No other
//! file of this crate touches the file system.
//!
//! The list of checksums is written last and atomically, so a backup that has it is complete.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use backon::{ConstantBuilder, Retryable as _};
use bytes::Bytes;
use clusterkit_base::tasks::Execution;
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use super::error::BackupError;

pub(super) const MANIFEST: &str = "manifest.json";
pub(super) const CUSTOM_DATA: &str = "custom-data";
const CHECKSUMS: &str = "SHA256SUMS";
const NEW_CHECKSUMS: &str = "SHA256SUMS.new";

/// How much of a file is read at a time, in bytes. Nodes accept request bodies of this size.
const CHUNK_BYTES: u64 = 1 << 20;

/// The SHA-256 of each file, in hexadecimal digits.
pub(super) type Checksums = BTreeMap<String, String>;

pub(super) fn partition_file(partition: u32) -> String {
    format!("partition-{partition:05}")
}

/// Runs `work` on `path`, on a thread that may block.
async fn access<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, BackupError> {
    let owned = path.to_owned();
    let done = Execution::current().run(move || work(&owned)).await;
    let done = done.unwrap_or_else(|panic| Err(io::Error::other(panic)));
    let path = path.to_owned();
    done.map_err(|source| BackupError::Io { path, source })
}

fn hex(hasher: Sha256) -> String {
    HEXLOWER.encode(&hasher.finalize())
}

/// Returns the options with which files are created. Other users of the machine cannot read the
/// files.
fn private() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Makes the names in the directory `path` durable. Does nothing on systems other than Unix, which
/// cannot open a directory, and journal its names instead.
fn sync_directory(path: &Path) -> io::Result<()> {
    if cfg!(unix) {
        File::open(path)?.sync_all()
    } else {
        Ok(())
    }
}

/// Creates `directory` if it is missing, and claims it for one backup.
pub(super) async fn claim(directory: &Path) -> Result<(), BackupError> {
    let is_claimed = access(directory, |directory| {
        let directory = std::path::absolute(directory)?;
        if directory.is_file() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let missing = directory
            .ancestors()
            .take_while(|ancestor| !ancestor.exists())
            .count();
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&directory)?;
        let mut parents = directory.ancestors().skip(1).take(missing);
        parents.try_for_each(sync_directory)?;
        for entry in fs::read_dir(&directory)? {
            // The root of a new file system has this entry.
            if entry?.file_name() != "lost+found" {
                return Ok(false);
            }
        }
        // Of two backups that begin at the same time, only one creates the file.
        match private().create_new(true).open(directory.join(MANIFEST)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            created => created.map(|_| true),
        }
    });
    let path = directory.to_owned();
    if is_claimed.await? {
        Ok(())
    } else {
        Err(BackupError::DirectoryInUse { path })
    }
}

/// Completes the backup in `directory`, whose files are durable.
pub(super) async fn seal(directory: &Path, checksums: &Checksums) -> Result<(), BackupError> {
    let mut list = String::new();
    for (name, checksum) in checksums {
        let _ = writeln!(list, "{checksum}  {name}");
    }
    write(directory, NEW_CHECKSUMS, list.into()).await?;
    access(directory, sync_directory).await?;
    let rename = || {
        access(directory, |directory| {
            fs::rename(directory.join(NEW_CHECKSUMS), directory.join(CHECKSUMS))
        })
    };
    // On Windows, a virus scanner may have the new file open for some seconds.
    let backoff = ConstantBuilder::new()
        .with_delay(Duration::from_millis(50))
        .with_max_times(if cfg!(windows) { 100 } else { 0 });
    rename.retry(backoff).await?;
    access(directory, sync_directory).await
}

/// Writes a whole file, durably. Returns its checksum.
pub(super) async fn write(
    directory: &Path,
    name: &str,
    content: Bytes,
) -> Result<String, BackupError> {
    let writer = Writer::create(directory, name).await?;
    writer.append(content).await?.finish().await
}

/// A file that is being written.
pub(super) struct Writer {
    path: PathBuf,
    file: File,
    hasher: Sha256,
}

impl Writer {
    /// Creates the file, or empties it.
    pub(super) async fn create(directory: &Path, name: &str) -> Result<Self, BackupError> {
        let path = directory.join(name);
        let creating = access(&path, |path| {
            private().create(true).truncate(true).open(path)
        });
        let file = creating.await?;
        let hasher = Sha256::new();
        Ok(Self { path, file, hasher })
    }

    pub(super) async fn append(mut self, chunk: Bytes) -> Result<Self, BackupError> {
        let path = self.path.clone();
        let appending = access(&path, move |_| {
            self.hasher.update(&chunk);
            self.file.write_all(&chunk).map(|()| self)
        });
        appending.await
    }

    /// Makes the content durable, and returns its checksum.
    pub(super) async fn finish(self) -> Result<String, BackupError> {
        let Self { path, file, hasher } = self;
        access(&path, move |_| file.sync_all()).await?;
        Ok(hex(hasher))
    }
}

/// A backup that has its list of checksums. Its files are checked as they are read.
pub(super) struct Sealed {
    directory: PathBuf,
    checksums: Checksums,
}

impl Sealed {
    pub(super) async fn open(directory: &Path) -> Result<Self, BackupError> {
        // A wrong path is not an incomplete backup.
        access(directory, |directory| fs::read_dir(directory).map(drop)).await?;
        let list = access(&directory.join(CHECKSUMS), |path| fs::read(path)).await;
        let list = list.map_err(missing_is_damage)?;
        let list = String::from_utf8_lossy(&list);
        let lines = list.lines().filter_map(|line| line.split_once("  "));
        let checksums = lines.map(|(checksum, name)| (name.to_owned(), checksum.to_owned()));
        Ok(Self {
            directory: directory.to_owned(),
            checksums: checksums.collect(),
        })
    }

    /// Returns an id that depends on all content.
    pub(super) fn id(&self) -> String {
        let mut hasher = Sha256::new();
        self.checksums
            .values()
            .for_each(|checksum| hasher.update(checksum));
        hex(hasher)
    }

    pub(super) fn damaged(&self, name: &str, defect: &'static str) -> BackupError {
        let path = self.directory.join(name);
        BackupError::Damaged { path, defect }
    }

    pub(super) async fn reader(&self, name: &str) -> Result<Reader, BackupError> {
        let expected = self.checksums.get(name).cloned();
        let expected = expected.ok_or_else(|| self.damaged(name, "has no checksum"))?;
        let path = self.directory.join(name);
        let file = access(&path, |path| File::open(path)).await;
        Ok(Reader {
            path,
            file: file.map_err(missing_is_damage)?,
            hasher: Sha256::new(),
            expected,
        })
    }

    /// Returns a whole file.
    pub(super) async fn read(&self, name: &str) -> Result<Bytes, BackupError> {
        let mut reader = self.reader(name).await?;
        let mut content = Vec::new();
        while let Some((chunk, rest)) = reader.next().await? {
            content.extend_from_slice(&chunk);
            reader = rest;
        }
        Ok(content.into())
    }
}

fn missing_is_damage(error: BackupError) -> BackupError {
    match error {
        BackupError::Io { path, source } if source.kind() == io::ErrorKind::NotFound => {
            let defect = "is missing";
            BackupError::Damaged { path, defect }
        }
        error => error,
    }
}

/// A file that is being read.
pub(super) struct Reader {
    path: PathBuf,
    file: File,
    hasher: Sha256,
    expected: String,
}

impl Reader {
    /// Returns the next chunk and the rest of the file, or `None` at the end of a file that matches
    /// its checksum.
    pub(super) async fn next(mut self) -> Result<Option<(Bytes, Self)>, BackupError> {
        let path = self.path.clone();
        let reading = access(&path, move |_| {
            let mut chunk = Vec::new();
            (&self.file).take(CHUNK_BYTES).read_to_end(&mut chunk)?;
            self.hasher.update(&chunk);
            Ok((chunk, self))
        });
        let (chunk, rest) = reading.await?;
        if !chunk.is_empty() {
            return Ok(Some((chunk.into(), rest)));
        }
        let defect = "does not match its checksum";
        if hex(rest.hasher) == rest.expected {
            Ok(None)
        } else {
            Err(BackupError::Damaged { path, defect })
        }
    }
}
