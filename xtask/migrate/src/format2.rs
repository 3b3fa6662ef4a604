//! Writes `clusterkit.redb` and `replica.log` in format 2, which every later release reads.
//! `format1` reads the old files.
//!
//! The types here mirror private types of `clusterkit-raft` and `clusterkit-replica`, so that the
//! converter need not compile these crates. The test `releases` of `clusterkit-examples` starts
//! `kv` on the result.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::ensure;
use bytes::Bytes;
use clusterkit_core::id::{ClusterId, DiskId, Incarnation, NodeId, PartitionId, RaftId};
use clusterkit_core::member::Addresses;
use clusterkit_core::member::joining::Peer;
use clusterkit_core::node::Node;
use clusterkit_core::time::UnixMillis;
use redb::Database;
use redb::backends::FileBackend;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cluster::Cluster;
use clusterkit_base::codec::encode;

use crate::codec::encode_frame;
use crate::format1::Version;
use crate::frames::{SnapshotV1, VoteV1};
use crate::state::label;
use crate::tables::{self, LOG, META, SNAPSHOT, SNAPSHOT_KEY, seal, seed};

/// The first bytes of `replica.log`, with the version of its layout.
const WAL_MAGIC: &[u8; WAL_ALIGN] = b"records of clusterkit-replica\n\0\x01";
const WAL_ALIGN: usize = 32;

#[derive(Serialize)]
struct Identity<'a> {
    node: &'a NodeId,
    disk: DiskId,
    incarnation: Incarnation,
    active: Incarnation,
    cluster: ClusterId,
    raft_id: RaftId,
    settled: bool,
    members: Vec<Peer>,
}

#[derive(Serialize)]
struct Member {
    cluster: ClusterId,
    raft_id: RaftId,
    disk: DiskId,
}

/// An item of a WAL record.
#[derive(Serialize)]
enum Change {
    Data(PartitionId, Version, UnixMillis, Vec<Bytes>),
    Owner { cluster: String, label: String },
}

/// Writes the Raft storage of `node`: a snapshot of the whole log, which is the same on every node.
pub(crate) fn write_raft(
    directory: &Path,
    cluster: &Cluster,
    node: &Node,
    starts: u64,
) -> anyhow::Result<()> {
    let raft_id = node.raft_id;
    let disk = node.disk;
    let incarnation = Incarnation {
        count: starts,
        random: 0,
    };
    let members = cluster.state.nodes();
    let identity = Identity {
        node: &node.id,
        disk,
        incarnation,
        active: incarnation,
        cluster: cluster.id,
        raft_id,
        settled: true,
        members: members
            .map(|member| Addresses::default().peer(member))
            .collect(),
    };
    let member = Member {
        cluster: cluster.id,
        raft_id,
        disk,
    };
    // Each node has voted for itself in the last term, so the next leader has a later term.
    let vote = VoteV1 {
        term: cluster.term,
        node: raft_id.0,
        elected: false,
    };
    let snapshot = SnapshotV1 {
        head: cluster.head.clone(),
        state: encode("snapshot state", &cluster.state)?.into(),
    };
    let last = cluster.head.last.expect("invariant: the log has an entry");
    let values = [
        // The layout of the tables, which has not changed.
        (META, "format", vec![1]),
        (META, "identity", encode("identity", &identity)?),
        (META, "member", encode("member", &member)?),
        (META, "vote", encode_frame("vote", &vote)?),
        (META, "committed", encode_frame("log id", &last)?),
        (META, "purged", encode_frame("log id", &last)?),
        (SNAPSHOT, SNAPSHOT_KEY, encode_frame("snapshot", &snapshot)?),
    ];
    let file = FileBackend::new(create(&directory.join(tables::FILE))?);
    let database = Database::builder().create_with_backend(file)?;
    let transaction = database.begin_write()?;
    transaction.open_table(LOG)?;
    for (table, key, value) in values {
        let mut table = transaction.open_table(table)?;
        table.insert(key, seal(seed(key), &value).as_slice())?;
    }
    Ok(transaction.commit()?)
}

/// Returns the WAL record that gives a replica of `partition` these `records`, as of `version`.
pub(crate) fn partition_snapshot(
    partition: PartitionId,
    version: Version,
    records: &BTreeMap<String, Bytes>,
) -> anyhow::Result<Vec<u8>> {
    let page = encode("records", records)?;
    let size = page.len();
    let limit = u32::MAX as usize;
    ensure!(
        size <= limit,
        "partition {partition} has {size} bytes, must be at most {limit}"
    );
    let data = Change::Data(partition, version, UnixMillis(0), vec![page.into()]);
    Ok(encode("partitions", &vec![data])?)
}

/// A new `replica.log`.
pub(crate) struct Wal {
    file: File,
    records: u64,
}

impl Wal {
    pub(crate) fn create(
        directory: &Path,
        cluster: ClusterId,
        disk: DiskId,
        starts: u64,
    ) -> anyhow::Result<Self> {
        let mut file = create(&directory.join("replica.log"))?;
        file.write_all(WAL_MAGIC)?;
        let mut wal = Self { file, records: 0 };
        let owner = Change::Owner {
            cluster: cluster.to_string(),
            label: label(disk, starts).to_string(),
        };
        wal.append(&encode("partitions", &vec![owner])?)?;
        Ok(wal)
    }

    pub(crate) fn append(&mut self, record: &[u8]) -> io::Result<()> {
        self.records += 1;
        let checksum = xxh3_64_with_seed(record, self.records);
        let header = [self.records, record.len() as u64, checksum];
        let mut bytes = header.map(u64::to_le_bytes).concat();
        bytes.extend(xxh3_64_with_seed(&bytes, 0).to_le_bytes());
        bytes.extend(record);
        bytes.resize(bytes.len().next_multiple_of(WAL_ALIGN), 0);
        self.file.write_all(&bytes)
    }
}

/// Creates a file that other users cannot read, as a node does.
fn create(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create_new(true).mode(0o600);
    options.open(path)
}
