//! [`Source`]: reads a data directory of format 1. `format2` writes the new one.
//!
//! Format 1 encodes every value as a version byte and bincode, like the frames of format 2. Log
//! entries even have the same layout, apart from the encoding of their commands.

use std::fs::{self, File, TryLockError};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, DiskId, NodeId, PartitionId, RaftId};
use core_f3c2f78::id::LogIndex;
use core_f3c2f78::state::ClusterState;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, TableError};
use serde::{Deserialize, Serialize};

use clusterkit_base::codec::RECORD;

use crate::codec::decode_frame;
use crate::frames::{EntryV1, LogIdV1, MembershipV1, PayloadV1, SnapshotHeadV1};
use crate::tables::{self, LOG, META, SNAPSHOT, SNAPSHOT_KEY, seed, unseal};

const KV_FILE: &str = "kv.redb";
const KV_META: TableDefinition<'_, &str, &str> = TableDefinition::new("meta-v1");
const KV_RECORDS: TableDefinition<'_, (u32, &[u8]), &[u8]> = TableDefinition::new("records-v1");

/// A data directory. No node can start on it while this value exists.
pub(crate) struct Source {
    pub(crate) path: PathBuf,
    pub(crate) log: Option<RaftLog>,
    pub(crate) kv: Option<KvFile>,
    _locks: [Option<File>; 2],
}

/// The content of `clusterkit.redb`.
pub(crate) struct RaftLog {
    pub(crate) identity: Identity,
    /// The term of the last vote.
    pub(crate) term: u64,
    snapshot: Option<Snapshot>,
    entries: Vec<EntryV1>,
}

#[derive(Deserialize)]
pub(crate) struct Identity {
    _node: NodeId,
    pub(crate) disk: DiskId,
    starts: u64,
    cluster: Option<ClusterId>,
    _raft_id: Option<RaftId>,
}

#[derive(Deserialize)]
struct Vote {
    term: u64,
    _node: Option<u64>,
    _elected: bool,
}

#[derive(Deserialize)]
struct Snapshot {
    head: SnapshotHeadV1,
    _id: String,
    state: Bytes,
}

/// `kv.redb`, the records of `kv`.
pub(crate) struct KvFile {
    /// The member that wrote the records.
    pub(crate) owner: (ClusterId, RaftId),
    database: Database,
}

/// The position of a write in its partition.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Version {
    pub(crate) epoch: u64,
    pub(crate) seq: u64,
}

/// The last write of a key. `None` is a tombstone.
pub(crate) type Record = (Version, Option<Bytes>);

impl Source {
    /// Locks the directory at `path`, and opens copies of its databases in `scratch`: redb writes
    /// to every file that it opens.
    pub(crate) fn open(path: &Path, scratch: &Path) -> anyhow::Result<Self> {
        let locks = [lock(path, "clusterkit.lock")?, lock(path, "kv.lock")?];
        fs::create_dir(scratch)?;
        let log = read_copy(path, scratch, tables::FILE, RaftLog::read)?;
        let kv = read_copy(path, scratch, KV_FILE, KvFile::read)?;
        ensure!(
            log.is_some() || kv.is_some(),
            "it is not the data directory of a node: it has neither {} nor {KV_FILE}",
            tables::FILE
        );
        Ok(Self {
            path: path.to_owned(),
            log,
            kv,
            _locks: locks,
        })
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        match &self.log {
            Some(log) => log.identity.cluster,
            None => self.kv.as_ref().map(|kv| kv.owner.0),
        }
    }

    /// Returns how many processes have started on the directory.
    pub(crate) fn starts(&self) -> Option<u64> {
        self.log.as_ref().map(|log| log.identity.starts)
    }
}

/// Takes the lock of a node. A directory without the lock file has no running node.
fn lock(directory: &Path, name: &str) -> anyhow::Result<Option<File>> {
    let file = match File::open(directory.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.with_context(|| format!("cannot open {name}"))?,
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            bail!("it is in use by another process: stop all nodes first")
        }
        Err(TryLockError::Error(error)) => Err(error).context(format!("cannot lock {name}")),
    }
}

/// Calls `read` with a verified copy of the database `name`, if `directory` has that database.
fn read_copy<T>(
    directory: &Path,
    scratch: &Path,
    name: &str,
    read: fn(Database) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let mut original = match File::open(directory.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.with_context(|| format!("cannot open {name}"))?,
    };
    let copy = scratch.join(name);
    let copied = File::create(&copy).and_then(|mut copy| io::copy(&mut original, &mut copy));
    copied.with_context(|| format!("cannot copy {name} to {}", scratch.display()))?;
    // A damaged file can make redb panic.
    let content = catch_unwind(AssertUnwindSafe(|| {
        let mut database = Database::builder().set_cache_size(32 << 20).open(&copy)?;
        ensure!(database.check_integrity()?, "checksums do not match");
        read(database)
    }));
    let content = content.unwrap_or_else(|_| Err(anyhow!("the file is damaged")));
    content.with_context(|| name.to_owned())
}

impl RaftLog {
    /// Returns `None` if the node ended before it wrote its identity.
    fn read(database: Database) -> anyhow::Result<Option<Self>> {
        let transaction = database.begin_read()?;
        let value = |table, key: &str| -> anyhow::Result<Option<Vec<u8>>> {
            let table = transaction.open_table::<&str, &[u8]>(table)?;
            let Some(sealed) = table.get(key)? else {
                return Ok(None);
            };
            Ok(Some(unseal(seed(key), sealed.value())?.to_vec()))
        };
        let Some(identity) = value(META, "identity")? else {
            return Ok(None);
        };
        ensure!(
            identity.first() != Some(&RECORD),
            "it has format {RECORD} and needs no conversion"
        );
        let vote = value(META, "vote")?.map(|bytes| decode_frame::<Vote>("vote", &bytes));
        let snapshot = value(SNAPSHOT, SNAPSHOT_KEY)?.map(|bytes| decode_frame("snapshot", &bytes));
        let mut entries = Vec::new();
        for item in transaction.open_table(LOG)?.iter()? {
            let (index, sealed) = item?;
            let entry = unseal(index.value(), sealed.value())?;
            entries.push(decode_frame("log entry", entry)?);
        }
        Ok(Some(Self {
            identity: decode_frame("identity", &identity)?,
            term: vote.transpose()?.map_or(0, |vote| vote.term),
            snapshot: snapshot.transpose()?,
            entries,
        }))
    }

    /// Returns term and index of the last entry, by which Raft compares logs.
    pub(crate) fn last(&self) -> Option<(u64, u64)> {
        let key = |id: LogIdV1| (id.term, id.index);
        let snapshot = self
            .snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.head.last);
        let entry = self.entries.last().map(|entry| entry.id);
        snapshot.map(key).max(entry.map(key))
    }

    /// Applies every entry after the snapshot by the rules of f3c2f78.
    pub(crate) fn replay(&self) -> anyhow::Result<(SnapshotHeadV1, ClusterState)> {
        let mut state = ClusterState::new();
        let mut head = SnapshotHeadV1 {
            last: None,
            membership_at: None,
            membership: MembershipV1 {
                voters: Vec::new(),
                nodes: [].into(),
            },
        };
        if let Some(snapshot) = &self.snapshot {
            head = snapshot.head.clone();
            state = decode_frame("snapshot state", &snapshot.state)?;
        }
        for EntryV1 { id, payload } in &self.entries {
            let index = id.index;
            let next = head.last.map_or(0, |last| last.index + 1);
            // The snapshot covers the entry, or has replaced the log to which the entry belongs.
            if index < next || head.last.is_some_and(|last| id.term < last.term) {
                continue;
            }
            ensure!(index == next, "the log has entry {index}, expected {next}");
            match payload {
                PayloadV1::Blank => {}
                PayloadV1::Command(command) => {
                    let command = decode_frame("command", command)?;
                    // The log also holds the commands that were rejected.
                    let _ = state.apply(LogIndex(index), &command);
                }
                PayloadV1::Membership(membership) => {
                    head.membership_at = Some(*id);
                    head.membership = membership.clone();
                }
            }
            head.last = Some(*id);
        }
        Ok((head, state))
    }
}

impl KvFile {
    /// Returns `None` if no member has claimed the file, which then has no records.
    fn read(database: Database) -> anyhow::Result<Option<Self>> {
        let owner = match database.begin_read()?.open_table(KV_META) {
            Err(TableError::TableDoesNotExist(_)) => None,
            meta => meta?.get("owner")?.map(|owner| owner.value().to_owned()),
        };
        let Some(owner) = owner else { return Ok(None) };
        let parsed = owner.split_once(' ').and_then(|(cluster, member)| {
            Some((cluster.parse().ok()?, RaftId(member.parse().ok()?)))
        });
        let owner = parsed
            .with_context(|| format!("owner is `{owner}`, must be a cluster id and a Raft id"))?;
        Ok(Some(Self { owner, database }))
    }

    /// Returns the records of `partition`, tombstones included.
    pub(crate) fn records(&self, partition: PartitionId) -> anyhow::Result<Vec<(String, Record)>> {
        let table = self.database.begin_read()?.open_table(KV_RECORDS)?;
        let mut records = Vec::new();
        for item in table.range((partition.0, &[][..])..(partition.0 + 1, &[][..]))? {
            let (key, stored) = item?;
            let key = String::from_utf8(key.value().1.to_vec())?;
            let record = decode_record(stored.value());
            let record = record.with_context(|| format!("record `{key}` is truncated"))?;
            records.push((key, record));
        }
        Ok(records)
    }
}

fn decode_record(stored: &[u8]) -> Option<Record> {
    let (epoch, rest) = stored.split_first_chunk()?;
    let (seq, rest) = rest.split_first_chunk()?;
    let (&has_value, value) = rest.split_first()?;
    let version = Version {
        epoch: u64::from_be_bytes(*epoch),
        seq: u64::from_be_bytes(*seq),
    };
    let value = (has_value == 1).then(|| Bytes::copy_from_slice(value));
    Some((version, value))
}
