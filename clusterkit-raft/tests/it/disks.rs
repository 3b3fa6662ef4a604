//! Members with a disk that is slow, fills up, or was restored from a backup.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use clusterkit_base::command::DATA_TOTAL_MAX_BYTES;
use clusterkit_base::disk::{Directory, DirectoryLock, DiskFile, OsDirectory};
use clusterkit_base::storage::{MemoryStorage, Storage};
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::control::{ControlPlane, ProposeError};
use clusterkit_core::id::RaftId;
use clusterkit_raft::is_reverted;
use clusterkit_raft::storage::{DATABASE_FILE, RedbStorage};
use futures_util::future::join_all;

use crate::faulty_storage::FaultyStorage;
use crate::lab::{LIMIT, Lab, has, put, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_is_elected_and_commits_with_one_second_per_fsync() {
    let mut lab = Lab::of(3, |options| options.propose_timeout = LIMIT).await;
    let ids: Vec<RaftId> = lab.members.keys().copied().collect();
    for id in &ids {
        lab.stop(*id).await;
    }
    for id in ids {
        let inner = RedbStorage::open(lab.path(id)).unwrap();
        let slow = FaultyStorage::slow(inner, Duration::from_secs(1));
        lab.start_on(id, Arc::new(slow)).await;
    }
    let leader = lab.until_leader().await;
    put(&lab.members[&leader], "first").await;
    lab.stop(leader).await;
    let leader = lab.until_leader().await;
    put(&lab.members[&leader], "second").await;
    has(&lab.members[&leader], "first");
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_and_custom_data_are_bounded_in_bytes() {
    let mut lab = Lab::form(|options| options.propose_timeout = 3 * LIMIT).await;
    let first = RaftId::BOOTSTRAP;
    let id = lab.admit("n2").await;
    let storage = Arc::new(MemoryStorage::new());
    lab.start_on(id, storage.clone()).await;
    let value: Arc<[u8]> = vec![7; 1 << 20].into();
    let set = |key: usize| Command::write_data(key.to_string(), Some(value.clone()), Expected::Any);

    for _ in 0..40 {
        lab.members[&id].propose(set(0)).await.unwrap();
    }
    until("the log is compacted", || {
        let log = storage.read_log(0, u64::MAX, usize::MAX).unwrap();
        let bytes: usize = log.iter().map(|record| record.bytes.len()).sum();
        (bytes <= 20 << 20).then_some(())
    })
    .await;

    let writes = (0..70).map(|key| lab.members[&first].propose(set(key)));
    let refused = join_all(writes).await.into_iter().filter_map(Result::err);
    let refused: Vec<ProposeError> = refused.collect();
    // The keys count too.
    assert_eq!(refused.len(), 70 - 63, "{refused:?}");
    for error in refused {
        let text = error.to_string();
        let limit = format!("bytes`, must be at most {DATA_TOTAL_MAX_BYTES} bytes");
        assert!(text.contains("custom data total is `"), "{text}");
        assert!(text.contains(&limit), "{text}");
    }
    lab.members[&first].propose(set(0)).await.unwrap();
    lab.stop(id).await;
    lab.stop(first).await;
    lab.start(first).await;
    lab.members[&first].read_barrier().await.unwrap();
    assert_eq!(lab.any().view().state.data_with_prefix("").count(), 63);
    lab.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_stops_when_a_restored_quorum_has_another_history() {
    let mut lab = Lab::of(3, |_| {}).await;
    let ids: Vec<RaftId> = lab.members.keys().copied().collect();
    let restored = &ids[..2];
    let intact = ids[2];
    for id in &ids {
        lab.stop(*id).await;
    }
    let files = restored.iter().map(|id| lab.path(*id).join(DATABASE_FILE));
    let backups: Vec<_> = files.map(|file| (fs::read(&file).unwrap(), file)).collect();
    // Both histories start from the same backups, so they tend to have the same terms.
    for history in ["original", "fork"] {
        for (backup, file) in &backups {
            fs::write(file, backup).unwrap();
        }
        for id in restored {
            lab.start(*id).await;
        }
        let leader = lab.until_leader().await;
        for number in 0..8 {
            put(&lab.members[&leader], format!("{history}-{number}")).await;
        }
        lab.start(intact).await;
        if history == "original" {
            lab.until_alike().await;
            for id in &ids {
                lab.stop(*id).await;
            }
        }
    }
    let (id, reason) = until("a member finds the divergence", || {
        let mut members = lab.members.iter();
        members.find_map(|(id, member)| Some((*id, member.failure()?)))
    })
    .await;
    assert!(reason.contains("has diverged"), "{reason}");
    lab.stop(id).await;
    assert!(is_reverted(&RedbStorage::open(lab.path(id)).unwrap(), id).unwrap());
    lab.shutdown().await;
}

/// A disk that is full until a file is removed.
#[derive(Debug)]
struct Full<T> {
    inner: T,
    has_space: Arc<AtomicBool>,
}

impl Directory for Full<OsDirectory> {
    fn path(&self) -> PathBuf {
        self.inner.path()
    }

    fn make(&self) -> io::Result<()> {
        self.inner.make()
    }

    fn lock(&self, name: &str) -> io::Result<Option<Box<dyn DirectoryLock>>> {
        self.inner.lock(name)
    }

    fn open(&self, name: &str) -> io::Result<Option<Box<dyn DiskFile>>> {
        let has_space = Arc::clone(&self.has_space);
        let file = self.inner.open(name)?;
        Ok(file.map(|inner| Box::new(Full { inner, has_space }) as _))
    }

    fn create(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        Err(io::ErrorKind::StorageFull.into())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<bool> {
        let existed = self.inner.remove(name)?;
        self.has_space.fetch_or(existed, Ordering::SeqCst);
        Ok(existed)
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }
}

impl DiskFile for Full<Box<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.inner.set_len(length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.inner.read(offset, out)
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.has_space.load(Ordering::SeqCst) {
            self.inner.write(offset, data)
        } else {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.inner.sync()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_starts_and_commits_on_a_full_disk() {
    let mut lab = Lab::form(|_| {}).await;
    let id = RaftId::BOOTSTRAP;
    lab.stop(id).await;
    let full = Full {
        inner: OsDirectory::new(lab.path(id)),
        has_space: Arc::default(),
    };
    let storage = RedbStorage::open_in(Arc::new(full)).unwrap();
    lab.start_on(id, Arc::new(storage)).await;
    put(lab.any(), "full").await;
    lab.shutdown().await;
}
