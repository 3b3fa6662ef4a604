//! The keys of one cluster in etcd, and their values. The manual's page "Storage and wire formats"
//! describes them for operators.

use bytes::Bytes;
use clusterkit_core::id::{ClusterId, DiskId, Incarnation, RaftId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::client::messages::{Compare, CompareResult, KeyValue, RequestOp, Target};

/// The version of this layout.
pub(super) const FORMAT: u32 = 1;

/// The keys below one prefix.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) prefix: String,
    /// The prefix of the keys that nodes watch.
    pub(super) log: String,
    pub(super) root: String,
    /// Written with every entry, so that its version counts the entries.
    pub(super) head: String,
    pub(super) leader: String,
    /// The round of the leader's last proposal in this term: see `Round`.
    pub(super) round: String,
    /// The key with the id of the etcd cluster that has the log. A copy of the log in another etcd
    /// cluster still has the original id here.
    pub(super) home: String,
    /// A key that never exists. Deleting it sends a transaction through etcd's log, and adds no
    /// revision.
    pub(super) barrier: String,
    pub(super) entries: String,
    pub(super) blobs: String,
    pub(super) suspicions: String,
}

impl Keys {
    pub(super) fn new(prefix: &str) -> Self {
        let key = |name| format!("{prefix}{name}");
        Self {
            prefix: key(""),
            log: key("log/"),
            root: key("log/root"),
            head: key("log/head"),
            leader: key("log/leader"),
            round: key("round"),
            home: key("cluster-id"),
            barrier: key("log/barrier"),
            entries: key("log/entry/"),
            blobs: key("blob/"),
            suspicions: key("doubt/"),
        }
    }

    pub(super) fn entry(&self, name: &str) -> String {
        format!("{}{name}", self.entries)
    }

    pub(super) fn chunk(&self, name: &str, number: usize) -> String {
        format!("{}{name}/{number:04x}", self.blobs)
    }

    /// Returns the segment and the id in the key of an entry.
    pub(super) fn parse_entry<'a>(&self, key: &'a [u8]) -> Option<(u64, &'a str)> {
        let name = str::from_utf8(key).ok()?.strip_prefix(&self.entries)?;
        let (segment, id) = name.split_once('/')?;
        Some((u64::from_str_radix(segment, 16).ok()?, id))
    }

    /// Returns the comparisons that check that `root` is current, and that the log contains
    /// `position`.
    pub(super) fn guard(&self, root: Option<&Stored<Root>>, position: &Position) -> Vec<Compare> {
        let mut guard = vec![holds(&self.root, root)];
        if let Some(last) = &position.last {
            guard.push(written_at(&self.entry(&last.name), last.revision));
        }
        guard
    }

    /// Returns the operations that append an entry.
    pub(super) fn append(&self, name: &str, value: Bytes) -> Vec<RequestOp> {
        let head = RequestOp::put(&self.head, Bytes::new());
        vec![RequestOp::put(&self.entry(name), value), head]
    }
}

/// Returns the name of an entry or a blob. With an empty `id`, the name sorts before all other
/// names of the segment.
pub(super) fn name(segment: u64, id: &str) -> String {
    format!("{segment:016x}/{id}")
}

/// Returns the value of the key `round`. It has a fixed width, because etcd compares values as
/// bytes.
pub(super) fn round(number: u64) -> Bytes {
    format!("{number:016x}").into()
}

/// Returns the comparison that checks that `key` has the value `record`, or is absent if `record`
/// is `None`.
pub(super) fn holds<T>(key: &str, record: Option<&Stored<T>>) -> Compare {
    match record {
        Some(stored) => Compare::new(
            key,
            CompareResult::Equal,
            Target::Value(stored.bytes.clone()),
        ),
        None => written_at(key, 0),
    }
}

/// Returns the comparison that checks that `key` was last written at `revision`. Revision 0 means
/// that the key is absent.
pub(super) fn written_at(key: &str, revision: i64) -> Compare {
    Compare::new(key, CompareResult::Equal, Target::ModRevision(revision))
}

/// A JSON value and its exact bytes in etcd, which transactions compare.
#[derive(Clone, Debug)]
pub(super) struct Stored<T> {
    pub(super) value: T,
    pub(super) bytes: Bytes,
}

impl<T> PartialEq for Stored<T> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl<T: Serialize + DeserializeOwned> Stored<T> {
    pub(super) fn new(value: T) -> Self {
        let bytes = serde_json::to_vec(&value).expect("invariant: records are plain data");
        let bytes = bytes.into();
        Self { value, bytes }
    }

    pub(super) fn parse(kv: &KeyValue) -> Result<Self, String> {
        let value = serde_json::from_slice(&kv.value).map_err(|error| {
            let key = String::from_utf8_lossy(&kv.key);
            format!("the key {key:?} in etcd is not readable: {error}")
        })?;
        let bytes = kv.value.clone();
        Ok(Self { value, bytes })
    }
}

/// The value of `log/root`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Root {
    pub(super) format: u32,
    pub(super) cluster: ClusterId,
    pub(super) generation: u64,
    /// The index of the last entry is this plus the version of `log/head`.
    pub(super) base: u64,
    /// The segment to which new entries are written. This segment and the previous one are
    /// retained.
    pub(super) segment: u64,
    /// The snapshot, which covers at least the segments that are no longer retained.
    pub(super) snapshot: Option<Snapshot>,
    /// Set once a member has noticed that etcd has lost entries, or is a copy.
    pub(super) halted: Option<Witness>,
}

impl Root {
    /// Returns the root of an empty log.
    pub(super) const fn new(cluster: ClusterId) -> Self {
        Self {
            format: FORMAT,
            cluster,
            generation: 0,
            base: 0,
            segment: 0,
            snapshot: None,
            halted: None,
        }
    }

    /// Returns the index of the entry with which `head` was written.
    pub(super) fn index(&self, head: Option<&KeyValue>) -> u64 {
        self.base + head.map_or(0, |head| head.version.unsigned_abs())
    }
}

/// The encoded state after the entry at `position`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) blob: Blob,
    pub(super) position: Position,
}

/// The member with the highest log index among the members that have applied entries which etcd has
/// lost.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Witness {
    pub(super) member: RaftId,
    pub(super) node: String,
    /// Identifies the member, because a node that joins the restored log may get the same member
    /// id.
    pub(super) disk: DiskId,
    pub(super) index: u64,
}

/// How much of the log a state contains.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) index: u64,
    /// The total size of the commands so far.
    pub(super) bytes: u64,
    pub(super) segment: u64,
    /// `None` until the first entry of a generation.
    pub(super) last: Option<LastEntry>,
}

impl Position {
    /// Returns the revision of the last entry, or 0.
    pub(super) fn revision(&self) -> i64 {
        self.last.as_ref().map_or(0, |last| last.revision)
    }
}

/// The last applied entry, which identifies the history of the log: a different history may reach
/// the same index and revision, but not with this entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LastEntry {
    pub(super) name: String,
    pub(super) revision: i64,
}

/// Refers to a value that is stored in chunks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Blob {
    pub(super) name: String,
    pub(super) length: usize,
    /// XXH3 with 64 bits.
    pub(super) checksum: u64,
}

/// The value of `log/leader`. It names a process, so a restarted member needs a new term.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Leader {
    pub(super) term: u64,
    /// `None` after the leader has shut down, and while a new node adopts the cluster.
    pub(super) member: Option<RaftId>,
    pub(super) incarnation: Incarnation,
}

/// The value of a key below `doubt/`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Suspicion {
    /// `None` for a new node.
    pub(super) member: Option<RaftId>,
    pub(super) incarnation: Incarnation,
    /// Whether the leader has not responded at all.
    pub(super) silent: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_stable<T: Serialize + DeserializeOwned>(json: &str) {
        let value: T = serde_json::from_str(json).unwrap();
        assert_eq!(Stored::new(value).bytes, json.replace([' ', '\n'], ""));
    }

    #[test]
    fn the_keys_and_values_of_format_1_do_not_change() {
        let keys = Keys::new("/c/");
        let name = name(26, "ab-1");
        assert_eq!(keys.entry(&name), "/c/log/entry/000000000000001a/ab-1");
        assert_eq!(keys.chunk(&name, 11), "/c/blob/000000000000001a/ab-1/000b");
        assert_stable::<Root>(
            r#"{"format": 1, "cluster": "05050505050505050505050505050505", "generation": 0, "base": 0,
                "segment": 1, "snapshot": {"blob": {"name": "1/ab-1", "length": 9, "checksum": 7},
                "position": {"index": 5, "bytes": 90, "segment": 0, "last": {"name": "0/ab-0", "revision": 8}}},
                "halted": {"member": 1, "node": "node-1", "disk": "02020202020202020202020202020202", "index": 6}}"#,
        );
        let process = r#""member": 1, "incarnation": {"count": 2, "random": 3}"#;
        assert_stable::<Leader>(&format!(r#"{{"term": 4, {process}}}"#));
        assert_stable::<Suspicion>(&format!(r#"{{{process}, "silent": true}}"#));
    }
}
