//! A key-value node on real sockets and files, whose disk can fill up or hang, and whose store can
//! hang.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use std::{fs, io};

use bytes::Bytes;
use clusterkit::disk::{Directory, DirectoryLock, DiskFile, OsDirectory};
use clusterkit::options::Profile;
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, PartitionId, Replica, Snapshot, State, Store, StoreError,
    Write,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

pub(crate) const LIMIT: Duration = Duration::from_secs(90);

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Values(pub(crate) BTreeMap<u32, Bytes>);

impl State for Values {
    /// A key and its value. `None` deletes it.
    type Op = (u32, Option<Bytes>);
    type Answer = ();

    fn apply(&mut self, write: Write<Self::Op>) {
        match write.op {
            (key, Some(value)) => self.0.insert(key, value),
            (key, None) => self.0.remove(&key),
        };
    }

    fn is_delete(op: &Self::Op) -> bool {
        op.1.is_none()
    }
}

/// Blocks threads while it is closed, for at most [`LIMIT`] so that a failed test ends.
#[derive(Debug, Default)]
pub(crate) struct Gate(Mutex<bool>, Condvar);

impl Gate {
    pub(crate) fn set_closed(&self, is_closed: bool) {
        *self.0.lock().unwrap() = is_closed;
        self.1.notify_all();
    }

    pub(crate) fn pass(&self) {
        let is_closed = self.0.lock().unwrap();
        let waited = self
            .1
            .wait_timeout_while(is_closed, LIMIT, |is_closed| *is_closed);
        *waited.unwrap().0 = false;
    }
}

/// The data that a node keeps across a restart, and the faults that are injected into it.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) directory: TempDir,
    capacity: AtomicU64,
    /// Where the last written byte of an `OnDisk` store ends. redb doubles the length of its file,
    /// and the rest is a hole.
    store_end: AtomicU64,
    /// How many times the node has measured the available space.
    pub(crate) space_measurements: AtomicU64,
    pub(crate) wal_fsync: Gate,
    /// Blocks the fsyncs of a compacted file, as long as that file has not replaced the WAL.
    pub(crate) compaction_fsync: Gate,
    pub(crate) apply: Gate,
    /// Blocks only the operations of the partitions 0 and 1.
    pub(crate) apply_in_two: Gate,
    pub(crate) restore: Gate,
    /// The bytes that were written to the WAL and to compacted files.
    pub(crate) wal_written: AtomicU64,
    /// Whether the file of an `OnDisk` store rejects changes.
    pub(crate) is_store_broken: AtomicBool,
    pub(crate) rejects_pages: AtomicBool,
    pub(crate) data: InMemory<Values>,
}

pub(crate) type Node = Replica<Faulty>;

impl Machine {
    pub(crate) fn with_disk(mebibytes: u64) -> Arc<Self> {
        Arc::new(Self {
            directory: tempfile::tempdir().unwrap(),
            capacity: AtomicU64::new(mebibytes << 20),
            store_end: AtomicU64::new(0),
            space_measurements: AtomicU64::new(0),
            wal_fsync: Gate::default(),
            compaction_fsync: Gate::default(),
            apply: Gate::default(),
            apply_in_two: Gate::default(),
            restore: Gate::default(),
            wal_written: AtomicU64::new(0),
            is_store_broken: AtomicBool::new(false),
            rejects_pages: AtomicBool::new(false),
            data: InMemory::default(),
        })
    }

    pub(crate) fn large() -> Arc<Self> {
        Self::with_disk(10_000)
    }

    pub(crate) fn disk(self: &Arc<Self>) -> Arc<dyn Directory> {
        Arc::new(Faulty(Arc::clone(self)))
    }

    pub(crate) fn wal_bytes(&self) -> u64 {
        let file = self.directory.path().join("replica.log");
        fs::metadata(file).unwrap().len()
    }

    fn used(&self) -> u64 {
        let files = fs::read_dir(self.directory.path()).unwrap().flatten();
        let allocated = |file: fs::DirEntry| {
            let length = file.metadata().ok()?.len();
            Some(if file.file_name() == "replica.store" {
                length.min(self.store_end.load(Ordering::SeqCst))
            } else {
                length
            })
        };
        files.filter_map(allocated).sum()
    }

    fn available(&self) -> u64 {
        let capacity = self.capacity.load(Ordering::SeqCst);
        capacity.saturating_sub(self.used())
    }

    /// Takes all available space, as another process might.
    pub(crate) fn fill_disk(&self) {
        self.fill_disk_except(0);
    }

    pub(crate) fn fill_disk_except(&self, bytes: u64) {
        self.capacity.store(self.used() + bytes, Ordering::SeqCst);
    }

    pub(crate) async fn start(self: Arc<Self>, options: Options) -> Node {
        let options = options.directory(self.disk());
        let node = Replica::start(options, Faulty(self)).await.unwrap();
        node.cluster().wait_ready(LIMIT).await.unwrap();
        node
    }
}

/// The directory and the store of a [`Machine`].
#[derive(Debug)]
pub(crate) struct Faulty(Arc<Machine>);

impl Faulty {
    fn real(&self) -> OsDirectory {
        OsDirectory::new(self.0.directory.path())
    }

    fn wrap(&self, name: &str, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
        Box::new(FaultyFile {
            file,
            is_wal: name.starts_with("replica.log"),
            is_store: name.starts_with("replica.store"),
            // The first WAL is created under that name too.
            is_compacted: name == "replica.log.new" && self.path().join("replica.log").exists(),
            machine: Arc::clone(&self.0),
        })
    }
}

impl Directory for Faulty {
    fn path(&self) -> PathBuf {
        self.real().path()
    }

    fn make(&self) -> io::Result<()> {
        self.real().make()
    }

    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn DirectoryLock>>> {
        self.real().lock(name)
    }

    fn open(&self, name: &str) -> io::Result<Option<Box<dyn DiskFile>>> {
        Ok(self.real().open(name)?.map(|file| self.wrap(name, file)))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.wrap(name, self.real().create(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.real().rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<bool> {
        self.real().remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.real().sync()
    }

    fn reserve(&self, name: &str, bytes: usize) -> io::Result<()> {
        self.real().reserve(name, bytes)
    }

    fn available_space(&self) -> io::Result<Option<u64>> {
        self.0.space_measurements.fetch_add(1, Ordering::SeqCst);
        Ok(Some(self.0.available()))
    }
}

#[derive(Debug)]
struct FaultyFile {
    file: Box<dyn DiskFile>,
    is_wal: bool,
    is_store: bool,
    is_compacted: bool,
    machine: Arc<Machine>,
}

impl FaultyFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.is_store && self.machine.is_store_broken.load(Ordering::SeqCst) {
            Err(io::Error::other("the test has broken the disk"))
        } else {
            Ok(())
        }
    }
}

impl DiskFile for FaultyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.check_writable()?;
        if self.is_store {
            self.machine.store_end.fetch_min(length, Ordering::SeqCst);
        }
        self.file.set_len(length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_writable()?;
        if self.is_wal {
            self.machine
                .wal_written
                .fetch_add(data.len() as u64, Ordering::SeqCst);
        }
        let end = offset + data.len() as u64;
        if self.is_store {
            self.machine.store_end.fetch_max(end, Ordering::SeqCst);
        }
        let growth = end.saturating_sub(self.file.len()?);
        if growth > 0 && growth > self.machine.available() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write(offset, data)
    }

    fn sync(&self) -> io::Result<()> {
        if self.is_wal {
            self.machine.wal_fsync.pass();
        }
        if self.is_compacted {
            self.machine.compaction_fsync.pass();
        }
        self.file.sync()
    }
}

impl Store for Faulty {
    type Op = <Values as State>::Op;
    type Answer = ();
    type View = Values;

    fn apply(&self, partition: PartitionId, write: Write<Self::Op>) {
        self.0.apply.pass();
        if partition.index() < 2 {
            self.0.apply_in_two.pass();
        }
        self.0.data.apply(partition, write);
    }

    fn is_delete(op: &Self::Op) -> bool {
        Values::is_delete(op)
    }

    fn view<T>(&self, partition: PartitionId, read: impl FnOnce(&Values) -> T) -> T {
        self.0.data.view(partition, read)
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        self.0.data.snapshot(partition)
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        self.0.data.canonical_snapshot(partition)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        self.0.restore.pass();
        if self.0.rejects_pages.load(Ordering::SeqCst) {
            return Err("the test rejects the page".into());
        }
        self.0.data.restore(partition, page)
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.0.data.clear(partition)
    }
}

/// Returns the options of the node `number`, which joins `seed`. The timeouts are long, so that the
/// node is not marked down on a loaded machine.
pub(crate) fn options(number: usize, seed: Option<&Node>) -> Options {
    let options = Options::new(format!("node-{number}"), "127.0.0.1:0")
        .profile(Profile::Wan)
        .partitions(8);
    match seed {
        Some(seed) => options.join(seed.cluster().address()),
        None => options,
    }
}

/// Starts a node on each of `machines`, and waits until the cluster is settled.
pub(crate) async fn cluster(
    machines: &[Arc<Machine>],
    adjust: impl Fn(Options) -> Options,
) -> Vec<Node> {
    let mut nodes = Vec::new();
    for machine in machines {
        let options = adjust(options(nodes.len() + 1, nodes.first()));
        nodes.push(Arc::clone(machine).start(options).await);
    }
    settled(&nodes).await;
    nodes
}

pub(crate) async fn settled(nodes: &[Node]) {
    for node in nodes {
        node.cluster().wait_settled(LIMIT).await.unwrap();
    }
}

pub(crate) async fn shutdown(nodes: Vec<Node>) {
    futures_util::future::join_all(nodes.iter().map(Node::shutdown)).await;
}

pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let waiting = async {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        while !condition().await {
            pace.tick().await;
        }
    };
    let waited = tokio::time::timeout(LIMIT, waiting).await;
    assert!(waited.is_ok(), "timed out waiting until {what}");
}

pub(crate) fn value(bytes: usize) -> Option<Bytes> {
    Some(vec![7; bytes].into())
}

pub(crate) fn partition_of(node: &Node, key: u32) -> PartitionId {
    PartitionId(key % node.cluster().topology().partition_count())
}

/// Writes to the primary of `key`, with retries. Returns false if a disk is full.
pub(crate) async fn write(nodes: &[Node], key: u32, value: Option<Bytes>) -> bool {
    let mut turns = nodes.iter().cycle();
    let mut is_written = false;
    until("a write is acknowledged or refused", async || {
        let node = turns.next().unwrap();
        let written = node.write(partition_of(node, key), (key, value.clone()));
        let written = written.await;
        is_written = written.is_ok();
        matches!(written, Ok(_) | Err(Error::DiskFull { .. }))
    })
    .await;
    is_written
}

/// Returns the length of the value of `key` on its primary.
pub(crate) async fn read(nodes: &[Node], key: u32) -> Option<usize> {
    let mut turns = nodes.iter().cycle();
    let mut length = None;
    until("a read succeeds", async || {
        let node = turns.next().unwrap();
        let find = |values: &Values| values.0.get(&key).map(Bytes::len);
        let found = node.read(partition_of(node, key), Fresh::Latest, find);
        found.await.map(|found| length = found).is_ok()
    })
    .await;
    length
}

/// Returns the reason why `node` is unhealthy, according to the cluster state on `viewer`.
pub(crate) fn unhealthy(viewer: &Node, node: &Node) -> Option<String> {
    let view = viewer.cluster().log_view();
    let record = view.state.node_by_id(node.cluster().node_id().as_str())?;
    let report = view.state.unhealthy_report(record.raft_id)?;
    Some(report.reason.to_string())
}

/// Returns the body of the response to `GET path`, or the error.
pub(crate) async fn get(node: &Replica<impl Store>, path: &str) -> String {
    let client = HttpClient::default();
    let request = HttpRequest::get(path);
    match client.send(node.cluster().address(), request).await {
        Ok(response) => String::from_utf8(response.into_body().to_vec()).unwrap(),
        Err(error) => format!("{error:?}"),
    }
}
