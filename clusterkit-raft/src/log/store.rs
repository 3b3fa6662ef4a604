//! openraft's log store, on a [`Storage`].
//!
//! The last entries of the log are cached in decoded form. So entries can be read before they are
//! durable, and replication rarely reads the disk. All writes go through one [`Writer`], which
//! keeps their order. The applied state is in `state_machine.rs`.

use std::collections::BTreeMap;
use std::fmt;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit_base::storage::{LogRecord, Storage, StorageError, WriteOp};
use clusterkit_core::text::describe;
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};

use crate::frames::{self, Framed};
use crate::log::election_backoff::ElectionBackoff;
use crate::log::fsync::FsyncMonitor;
use crate::log::writer::Writer;
use crate::types::{Entry, LogId, TypeConfig, Vote};

pub(crate) const VOTE_KEY: &str = "vote";
pub(crate) const COMMITTED_KEY: &str = "committed";
pub(crate) const PURGED_KEY: &str = "purged";

/// The maximum number of entries in the cache. Entries that are not durable yet stay in the cache
/// even above this limit.
const CACHE_MAX_ENTRIES: usize = 4_096;

/// The maximum total size of the entries in the cache, in bytes. Entries that are not durable yet
/// may exceed this limit too.
const CACHE_MAX_BYTES: usize = 16 << 20;

/// The maximum number of bytes that one read for replication returns, unless a single entry is
/// larger.
const READ_MAX_BYTES: usize = 2 << 20;

/// The log; clones share it.
#[derive(Clone)]
pub(crate) struct LogStore {
    shared: Arc<Shared>,
}

struct Shared {
    storage: Arc<dyn Storage>,
    writer: Writer,
    log: Mutex<Log>,
    backoff: ElectionBackoff,
    /// The last failure. It is kept here because openraft reports errors only as text.
    failure: Mutex<Option<StorageError>>,
}

/// Invariant: `cache` is a contiguous suffix of the log and holds every entry that is not durable.
#[derive(Default)]
struct Log {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    cache: BTreeMap<u64, Cached>,
    cached_bytes: usize,
    /// The byte range of every entry of the log, as if all entries since the start had been written
    /// to one file.
    offsets: BTreeMap<u64, Range<u64>>,
    /// Entries before this index are durable.
    durable_until: u64,
}

struct Cached {
    entry: Entry,
    bytes: usize,
}

impl LogStore {
    /// Opens the log in `storage`.
    pub(crate) fn open(storage: Arc<dyn Storage>, writer: Writer) -> Result<Self, StorageError> {
        let purged: Option<LogId> = load(&*storage, PURGED_KEY)?;
        let bounds = storage.log_bounds()?;
        let next = purged.as_ref().map_or(0, |id| id.index() + 1);
        let mut last = purged;
        let mut log = Log::default();
        if let Some((first, end)) = bounds {
            if first > next {
                return Err(StorageError::damaged(
                    &*storage,
                    format_args!("log starts at {first}, expected {next}"),
                ));
            }
            let record = storage.read_log(end, end.saturating_add(1), 0)?;
            let Some(record) = record.first() else {
                return Err(StorageError::damaged(
                    &*storage,
                    format_args!("log record {end} is missing"),
                ));
            };
            last = last.max(Some(decode_entry(&*storage, record)?.log_id()));
            let mut from = first;
            while from <= end {
                let records = storage.read_log(from, end.saturating_add(1), READ_MAX_BYTES)?;
                let Some(read) = records.last() else { break };
                from = read.index + 1;
                for record in &records {
                    log.note_size(record.index, record.bytes.len());
                }
            }
        }
        let log = Log {
            vote: load(&*storage, VOTE_KEY)?,
            committed: load(&*storage, COMMITTED_KEY)?,
            purged,
            durable_until: last.as_ref().map_or(0, |id| id.index() + 1),
            last,
            ..log
        };
        Ok(Self {
            shared: Arc::new(Shared {
                storage,
                writer,
                log: Mutex::new(log),
                backoff: ElectionBackoff::default(),
                failure: Mutex::default(),
            }),
        })
    }

    /// Returns the term of the last entry.
    pub(crate) fn last_term(&self) -> u64 {
        let last = self.lock().last;
        last.map_or(0, |id| id.committed_leader_id().term)
    }

    pub(crate) fn backoff(&self) -> &ElectionBackoff {
        &self.shared.backoff
    }

    pub(crate) fn fsyncs(&self) -> &Arc<FsyncMonitor> {
        self.shared.writer.monitor()
    }

    /// Returns the durable vote, and the last entry that is known to be committed.
    pub(crate) fn vote_and_committed(&self) -> (Option<Vote>, Option<LogId>) {
        let log = self.lock();
        (log.vote, log.committed.max(log.purged))
    }

    /// Returns whether `vote` is the durable vote, and the log is known to be durable up to
    /// `entry`.
    pub(crate) fn is_durable(&self, vote: Vote, entry: Option<LogId>) -> bool {
        let log = self.lock();
        let has = |id: LogId| {
            let cached = log.cache.get(&id.index());
            let is_committed = log
                .committed
                .is_some_and(|committed| id.index() <= committed.index());
            id.index() < log.durable_until
                && cached.map_or(is_committed, |cached| cached.entry.log_id() == id)
        };
        log.vote == Some(vote) && entry.is_none_or(has)
    }

    /// Returns the size of the entries from `index` on, in bytes.
    pub(crate) fn bytes_from(&self, index: u64) -> usize {
        let log = self.lock();
        let first = log.offsets.range(index..).next();
        let bytes = first.map_or(0, |(_, first)| log.end_offset() - first.start);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns the last entry to purge, so that the part of the log up to `index` keeps at most
    /// `entries` entries and `bytes` bytes.
    pub(crate) fn purge_point(&self, index: u64, entries: u64, bytes: usize) -> Option<u64> {
        let mut kept = 0;
        let log = self.lock();
        let mut newest_first = log.offsets.range(..=index).rev();
        let found = newest_first.find(|(at, offsets)| {
            kept += offsets.end - offsets.start;
            kept > bytes as u64 || index - **at >= entries
        });
        found.map(|(at, _)| *at)
    }

    /// Returns the last failure to read the log, and forgets it.
    pub(crate) fn take_failure(&self) -> Option<StorageError> {
        self.shared
            .failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    fn fail(&self, error: StorageError) -> io::Error {
        let text = describe(&error);
        *self
            .shared
            .failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(error);
        io::Error::other(text)
    }

    fn lock(&self) -> MutexGuard<'_, Log> {
        self.shared
            .log
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the entries `from..=last`, as many as `max_bytes` allow and at least one. Returns
    /// `None` if the log does not contain the entry `from`.
    pub(crate) fn read_run(
        &self,
        from: u64,
        last: u64,
        max_bytes: usize,
    ) -> io::Result<Option<Vec<Entry>>> {
        let entries = self.read(from, last.saturating_add(1), max_bytes)?;
        let found = entries
            .first()
            .is_some_and(|entry| entry.log_id().index() == from);
        Ok(found.then_some(entries))
    }

    /// Reads the entries `from..until` that are in the log. Reads the storage for entries that are
    /// not cached.
    fn read(&self, from: u64, until: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let (mut tail, disk_from, disk_until, until) = {
            let log = self.lock();
            let first = log.purged.as_ref().map_or(0, |id| id.index() + 1);
            let from = from.max(first);
            let until = until.min(log.last.as_ref().map_or(0, |id| id.index() + 1));
            if from >= until {
                return Ok(Vec::new());
            }
            let cached_from = log
                .cache
                .first_key_value()
                .map_or(until, |(first, _)| *first);
            let mut tail = Vec::new();
            let mut bytes = 0;
            for cached in log
                .cache
                .range(from.max(cached_from)..until.max(cached_from))
            {
                bytes += cached.1.bytes;
                tail.push(cached.1.entry.clone());
                if bytes > max_bytes {
                    break;
                }
            }
            (tail, from, cached_from.min(until), until)
        };
        if disk_from >= disk_until {
            return Ok(tail);
        }
        let storage = &*self.shared.storage;
        let records = storage
            .read_log(disk_from, disk_until, max_bytes)
            .map_err(|error| self.fail(error))?;
        let mut entries = Vec::with_capacity(records.len() + tail.len());
        for record in &records {
            entries.push(decode_entry(storage, record).map_err(|error| self.fail(error))?);
        }
        let complete = records
            .last()
            .is_some_and(|last| last.index + 1 == disk_until);
        if complete || max_bytes == usize::MAX {
            entries.append(&mut tail);
        }
        // A purge may have removed the first entries in the meantime, but never entries in the
        // middle.
        let contiguous = entries
            .windows(2)
            .all(|pair| pair[0].log_id().index() + 1 == pair[1].log_id().index());
        if !contiguous {
            let detail = format_args!("log from {disk_from} to {until} has holes");
            return Err(self.fail(StorageError::damaged(storage, detail)));
        }
        Ok(entries)
    }
}

impl Log {
    fn insert(&mut self, entry: Entry, bytes: usize) {
        self.last = Some(entry.log_id());
        self.cached_bytes += bytes;
        self.note_size(entry.log_id().index(), bytes);
        self.cache
            .insert(entry.log_id().index(), Cached { entry, bytes });
    }

    fn note_size(&mut self, index: u64, bytes: usize) {
        let start = self.end_offset();
        self.offsets.insert(index, start..start + bytes as u64);
    }

    fn end_offset(&self) -> u64 {
        let last = self.offsets.last_key_value();
        last.map_or(0, |(_, offsets)| offsets.end)
    }

    /// Drops durable entries from the front of the cache while it is over its limits.
    fn evict(&mut self) {
        while self.cache.len() > CACHE_MAX_ENTRIES || self.cached_bytes > CACHE_MAX_BYTES {
            let Some(front) = self.cache.first_entry() else {
                return;
            };
            if *front.key() >= self.durable_until {
                return;
            }
            self.cached_bytes -= front.remove().bytes;
        }
    }

    fn forget(&mut self, keep: impl Fn(u64) -> bool) {
        self.cache.retain(|index, _| keep(*index));
        self.offsets.retain(|index, _| keep(*index));
        self.cached_bytes = self.cache.values().map(|cached| cached.bytes).sum();
    }
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore").finish_non_exhaustive()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let from = match range.start_bound() {
            Bound::Included(&from) => from,
            Bound::Excluded(&before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let until = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&until) => until,
            Bound::Unbounded => u64::MAX,
        };
        self.read(from, until, usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, READ_MAX_BYTES)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let log = self.lock();
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let op = set(VOTE_KEY, vote)?;
        let save = self.shared.writer.write(vec![op]);
        self.backoff().saving(vote.committed, save).await?;
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // Not urgent: if a crash loses this value, the node only starts to apply the log a little
        // later.
        self.lock().committed = committed;
        if let Some(committed) = committed {
            self.shared.writer.defer(set(COMMITTED_KEY, &committed)?);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut ops = Vec::new();
        let mut until = None;
        {
            let mut log = self.lock();
            for entry in entries {
                let index = entry.log_id().index();
                let bytes = Bytes::from(frames::encode("log record", &entry).map_err(failed)?);
                log.insert(entry, bytes.len());
                ops.push(WriteOp::Append(LogRecord { index, bytes }));
                until = Some(index + 1);
            }
        }
        let store = self.clone();
        self.shared
            .writer
            .submit(ops, move |result| {
                if let (Ok(()), Some(until)) = (&result, until) {
                    let mut log = store.lock();
                    log.durable_until = log.durable_until.max(until);
                    log.evict();
                }
                callback.io_completed(result);
            })
            .await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let from = last_log_id.as_ref().map_or(0, |id| id.index() + 1);
        self.shared
            .writer
            .write(vec![WriteOp::TruncateFrom(from)])
            .await?;
        let mut log = self.lock();
        log.forget(|index| index < from);
        log.last = log.last.min(last_log_id).max(log.purged);
        log.durable_until = log.durable_until.min(from);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        let ops = vec![
            set(PURGED_KEY, &log_id)?,
            WriteOp::PurgeThrough(log_id.index()),
        ];
        // Raft sends no heartbeats while it waits here. A crash that loses the purge only leaves
        // more of the log, and a failure is reported by the next write.
        self.shared.writer.submit(ops, |_| {}).await?;
        let mut log = self.lock();
        log.forget(|index| index > log_id.index());
        log.purged = Some(log_id).max(log.purged);
        log.last = log.last.max(log.purged);
        log.durable_until = log.durable_until.max(log_id.index() + 1);
        Ok(())
    }
}

fn set<T: Framed>(key: &'static str, value: &T) -> io::Result<WriteOp> {
    let value = Bytes::from(frames::encode(key, value).map_err(failed)?);
    Ok(WriteOp::SetMeta { key, value })
}

/// Reads the metadata value that is stored under `key`.
pub(crate) fn load<T: Framed>(
    storage: &dyn Storage,
    key: &'static str,
) -> Result<Option<T>, StorageError> {
    // The value is empty after `RaftControlPlane::forget_member`.
    let known = storage.meta(key)?.filter(|bytes| !bytes.is_empty());
    let Some(bytes) = known else {
        return Ok(None);
    };
    let value: T =
        frames::decode(key, &bytes).map_err(|error| StorageError::damaged(storage, error))?;
    Ok(Some(value))
}

pub(crate) fn decode_entry(
    storage: &dyn Storage,
    record: &LogRecord,
) -> Result<Entry, StorageError> {
    let entry: Entry = frames::decode("log record", &record.bytes)
        .map_err(|error| StorageError::damaged(storage, error))?;
    if entry.log_id().index() == record.index {
        return Ok(entry);
    }
    Err(StorageError::damaged(
        storage,
        format_args!(
            "the log record at {} contains entry {}",
            record.index,
            entry.log_id().index()
        ),
    ))
}

fn failed(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}
