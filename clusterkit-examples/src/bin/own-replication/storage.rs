//! The application's storage: an append-only file of JSON lines for each partition, and all records
//! in memory.
//!
//! This module stands in for your database. Replication requires only one property of it: of two
//! records with the same key, the one with the higher [`Version`] wins, in whichever order they
//! arrive.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _, SeekFrom, Write as _};
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit::disk::{Directory as _, OsDirectory};
use clusterkit::id::{Epoch, Incarnation, PartitionId};
use clusterkit::options::ProgramStore;
use serde::{Deserialize, Serialize};

/// A page ends with the record that brings it to this size.
const PAGE_BYTES: usize = 256 << 10;

/// Orders the writes of a key: by the epoch of the primary, then by its process, then by a counter
/// of that process.
pub(crate) type Version = (Epoch, Incarnation, u64);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) version: Version,
}

#[derive(Default)]
struct Partition {
    records: BTreeMap<String, Record>,
    /// The valid length of the file. Bytes after it are from an append that failed.
    length: u64,
}

/// A partition, once it is loaded. Its lock is asynchronous, so that a cancelled request stops
/// waiting for the lock.
type Slot = Arc<tokio::sync::Mutex<Option<Partition>>>;

/// Loads a partition on its first use. By then the node holds the lock of the data directory, so no
/// earlier process still writes.
#[derive(Clone)]
pub(crate) struct Storage {
    directory: PathBuf,
    partitions: Arc<Mutex<BTreeMap<PartitionId, Slot>>>,
}

impl Storage {
    pub(crate) fn open(directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        Ok(Self {
            directory,
            partitions: Arc::default(),
        })
    }

    pub(crate) async fn get(&self, id: PartitionId, key: String) -> io::Result<Option<String>> {
        self.with(id, move |partition, _| {
            Ok(partition
                .records
                .get(&key)
                .map(|record| record.value.clone()))
        })
        .await
    }

    /// Durably stores each of `records` that is newer than the stored record with the same key.
    pub(crate) async fn merge(&self, id: PartitionId, records: Vec<Record>) -> io::Result<()> {
        self.with(id, |partition, path| partition.merge(path, records))
            .await
    }

    /// Returns the next records in key order. An empty page is the end.
    pub(crate) async fn page(
        &self,
        id: PartitionId,
        after: Option<String>,
    ) -> io::Result<Vec<Record>> {
        self.with(id, |partition, _| {
            let start = after.map_or(Bound::Unbounded, Bound::Excluded);
            let mut page = Vec::new();
            let mut bytes = 0;
            for (_, record) in partition.records.range((start, Bound::Unbounded)) {
                bytes += size_of::<Record>() + record.key.len() + record.value.len();
                page.push(record.clone());
                if bytes >= PAGE_BYTES {
                    break;
                }
            }
            Ok(page)
        })
        .await
    }

    pub(crate) async fn delete(&self, id: PartitionId) -> io::Result<()> {
        self.with(id, |partition, path| {
            if path.try_exists()? {
                fs::remove_file(path)?;
            }
            *partition = Partition::default();
            Ok(())
        })
        .await
    }

    /// Calls `work` with a partition and the path of its file, on a thread that may block.
    async fn with<T: Send + 'static>(
        &self,
        id: PartitionId,
        work: impl FnOnce(&mut Partition, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let slot = {
            let mut slots = self
                .partitions
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            Arc::clone(slots.entry(id).or_default())
        };
        let mut slot = slot.lock_owned().await;
        let path = self.directory.join(id.value().to_string());
        let working = tokio::task::spawn_blocking(move || {
            let partition = match &mut *slot {
                Some(partition) => partition,
                unloaded => unloaded.insert(Partition::load(&path)?),
            };
            work(partition, &path)
        });
        working.await?
    }
}

impl Partition {
    fn load(path: &Path) -> io::Result<Self> {
        let mut partition = Self::default();
        let content = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(partition),
            content => content?,
        };
        let lines = content.split_inclusive(|byte| *byte == b'\n');
        // A line without a trailing newline was being written during a crash, and is ignored.
        for line in lines.filter(|line| line.ends_with(b"\n")) {
            let record: Record = serde_json::from_slice(line)?;
            partition.records.insert(record.key.clone(), record);
            partition.length += line.len() as u64;
        }
        Ok(partition)
    }

    fn merge(&mut self, path: &Path, mut records: Vec<Record>) -> io::Result<()> {
        records.retain(|record| {
            let stored = self.records.get(&record.key);
            stored.is_none_or(|stored| stored.version < record.version)
        });
        let mut lines = Vec::new();
        for record in &records {
            serde_json::to_writer(&mut lines, record)?;
            lines.push(b'\n');
        }
        // The file is not opened in append mode, because Windows refuses to truncate a file in that
        // mode.
        let mut file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)?;
        file.set_len(self.length)?;
        file.seek(SeekFrom::End(0))?;
        file.write_all(&lines)?;
        file.sync_data()?;
        if self.length == 0 {
            sync_parent(path)?;
        }
        self.length += lines.len() as u64;
        let by_key = records
            .into_iter()
            .map(|record| (record.key.clone(), record));
        self.records.extend(by_key);
        Ok(())
    }
}

/// The node uses the label to detect that the records were deleted or restored from a backup, and
/// then copies them again.
impl ProgramStore for Storage {
    fn read_label(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(self.directory.join("label")) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            label => label.map(Some),
        }
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        OsDirectory::new(&self.directory).publish("label", label.as_bytes())?;
        sync_parent(&self.directory)
    }
}

/// Makes the directory entry of `path` durable.
fn sync_parent(path: &Path) -> io::Result<()> {
    OsDirectory::new(path.parent().unwrap_or(path)).sync()
}
