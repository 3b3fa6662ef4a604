//! [`OnDisk`]: a [`Store`] for data that is larger than memory. `database` manages its file,
//! `buffer` holds the newest changes, and `records` keeps the checksums. `view` and `transaction`
//! are what the application sees of the store.
//!
//! This folder owns its database file. The rest of the crate reaches it only as a [`Store`], and it
//! touches no replica.

mod buffer;
mod database;
mod file;
mod migrate;
#[cfg(test)]
mod model;
mod records;
#[cfg(test)]
mod tests;
mod transaction;
mod view;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Buf as _, BufMut as _, Bytes};
use clusterkit::Options;
use clusterkit::cluster::UnixMillis;
use clusterkit::disk::Directory;
use clusterkit::error::StartError;
use clusterkit::id::PartitionId;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::buffer::Changes;
use self::database::Database;
use self::transaction::Target;
pub use self::transaction::Transaction;
pub use self::view::DiskView;
use crate::error::Error;
use crate::machine::{DEFAULT, check_name, store_file};
use crate::position::{Position, Write};
use crate::store::answer::is_rejection;
use crate::store::buffer::WriteBuffer;
use crate::store::internals::StoreInternals;
use crate::store::{PAGE_BYTES, Snapshot, Store, StoreError, catch_apply};

/// The first byte of a page. Records follow, each as a key and a value, both of which are preceded
/// by their own big-endian length of 32 bits.
const PAGE_FORMAT: u8 = 0x81;

/// The maximum number of effect hashes that are kept until the node collects them. The node
/// collects them after each batch, and a batch has fewer operations than this.
const EFFECTS_MAX: usize = 1_024;

/// For each of the last operations, the hash of the records that it has changed.
type Effects = VecDeque<(PartitionId, Position, u64)>;

/// A replicated state machine whose data is an ordered map of byte strings for each partition, in
/// an [`OnDisk`] store.
///
/// [`Self::apply`] must be deterministic, as for a [`State`](crate::State). An operation that
/// panics or rejects changes nothing.
pub trait DiskState: 'static {
    /// An operation that changes the data. Use `bytes::Bytes` for binary data: see
    /// [`Error::TooLarge`].
    type Op: Serialize + DeserializeOwned + Send + 'static;
    /// The result of an operation, which is returned to the writer.
    type Answer: Send + 'static;

    /// See [`State::VERSION`](crate::State::VERSION).
    const VERSION: u32 = 0;

    /// See [`State::needs_version`](crate::State::needs_version).
    fn needs_version(_op: &Self::Op) -> u32 {
        0
    }

    /// Converts the `data` of a partition, in one transaction: see
    /// [`State::upgrade`](crate::State::upgrade).
    fn upgrade(_data: &mut Transaction<'_>, _from: u32, _to: u32) {}

    /// Applies the next operation to the `data` of its partition. A crash keeps all of its changes
    /// or none.
    fn apply(data: &mut Transaction<'_>, write: Write<Self::Op>) -> Self::Answer;

    /// Returns whether this application could have written the record. A restore refuses a backup
    /// with any other record, because that backup is from another application. The default is true.
    fn is_own_record(_key: &[u8], _value: &[u8]) -> bool {
        true
    }

    /// Puts the records for one `page` of another store's backup into `data`, which is empty. A
    /// service that has outgrown its memory can then restore its backup:
    /// [`InMemory::decode`](crate::InMemory::decode) reads the page.
    ///
    /// # Errors
    /// The page cannot be converted, which is the default. The restore is refused.
    #[doc(alias = "migrate")]
    fn import(_data: &mut Transaction<'_>, _page: &[u8]) -> Result<(), StoreError> {
        Err(
            "the snapshot is not from an OnDisk store, and the application does not implement \
             `DiskState::import`"
                .into(),
        )
    }

    /// Returns whether `op` only removes data: see [`State::is_delete`](crate::State::is_delete).
    /// The default is false.
    fn is_delete(_op: &Self::Op) -> bool {
        false
    }

    /// Returns the next timer of the partition with this `data`: see
    /// [`State::next_timer`](crate::State::next_timer). If the keys of timers begin with the
    /// big-endian time, the next timer is the first record of a scan. The default is `None`.
    ///
    /// # Errors
    /// An error from reading `data`. The node then replaces the replica, or stops.
    fn next_timer(_data: &DiskView) -> Result<Option<(UnixMillis, Self::Op)>, Error> {
        Ok(None)
    }

    /// Returns a batch of timers: see [`State::due_timers`](crate::State::due_timers). The default
    /// returns none.
    ///
    /// # Errors
    /// As [`Self::next_timer`].
    fn due_timers(
        _data: &DiskView,
        _now: UnixMillis,
        _limit: usize,
    ) -> Result<Vec<Self::Op>, Error> {
        Ok(Vec::new())
    }

    /// Returns whether a partition keeps this record when a backup is restored into more
    /// partitions: usually `Some(belongs(routing_key))`. The default is `None`: the state cannot be
    /// [split](crate::State::retain_keys).
    fn retain_keys(_key: &[u8], _value: &[u8], _belongs: &dyn Fn(&[u8]) -> bool) -> Option<bool> {
        None
    }
}

/// A durable [`Store`] that keeps all partitions in one [redb](https://docs.rs/redb) file,
/// `replica.store`.
///
/// Its memory does not grow with the data: see [`Options::store_memory`]. Read it with
/// [`Replica::read_blocking`](crate::Replica::read_blocking). All nodes of a cluster must use the
/// same kind of store. Every record has a checksum: a damaged replica is never used, and is fetched
/// again from another node.
///
/// # Examples
/// ```
/// use clusterkit_replica::{DiskState, Fresh, OnDisk, Options, Replica, Transaction, Write};
///
/// struct Notes;
///
/// impl DiskState for Notes {
///     type Op = (String, String);
///     type Answer = ();
///
///     fn apply(data: &mut Transaction<'_>, write: Write<Self::Op>) {
///         let (name, text) = write.op;
///         data.put(name, text);
///     }
/// }
///
/// #[tokio::main(flavor = "current_thread")]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// #   let dir = tempfile::tempdir()?;
///     let options = Options::new("node-1", "127.0.0.1:0");
/// #   let options = options.data_dir(dir.path());
///     let store = OnDisk::<Notes>::open(&options).await?;
///     let notes = Replica::start(options, store).await?;
///     let at = notes.partition(b"today");
///     notes.write(at, ("today".into(), "buy milk".into())).await?;
///     let text = notes.read_blocking(at, Fresh::Latest, |data| data.get("today")).await??;
///     assert_eq!(text.as_deref(), Some(&b"buy milk"[..]));
///     notes.shutdown().await;
///     Ok(())
/// }
/// ```
#[doc(alias = "redb")]
pub struct OnDisk<T> {
    database: Database,
    effects: Mutex<Effects>,
    timers_forget_ids: bool,
    state: PhantomData<fn() -> T>,
}

impl<T> fmt::Debug for OnDisk<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDisk").finish_non_exhaustive()
    }
}

impl<T> OnDisk<T> {
    fn effects(&self) -> MutexGuard<'_, Effects> {
        self.effects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: DiskState> OnDisk<T> {
    /// Opens the store in the data directory of `options`, and creates both if they are missing.
    ///
    /// # Errors
    /// [`Error::Start`] when `options` are invalid, or the file is in use, damaged or cannot be
    /// written.
    ///
    /// # Cancel safety
    /// If the future is dropped, the file may stay in use for a moment.
    pub async fn open(options: &Options) -> Result<Self, Error> {
        Self::open_named(options, DEFAULT).await
    }

    /// Opens the store of the [state](crate::states::ReplicaBuilder::state) `name`, which is the
    /// file `replica.<name>.store`. For the state `default`, this is the store that [`Self::open`]
    /// opens.
    ///
    /// # Errors
    /// As [`Self::open`], and when `name` is invalid.
    ///
    /// # Cancel safety
    /// As [`Self::open`].
    pub async fn open_named(options: &Options, name: &str) -> Result<Self, Error> {
        check_name(name)?;
        let file = store_file(name);
        let settings = options.validate_for_start().map_err(StartError::Config)?;
        settings.check_directory()?;
        let directory = settings.directory();
        let path = directory.path();
        let memory = settings.store_memory();
        let opened = settings
            .execution()
            .run(move || Self::open_file(&directory, &file, memory));
        let opened = opened.await.unwrap_or_else(|panic| Err(panic.into()));
        opened.map_err(|source| StartError::Storage { path, source }.into())
    }

    /// Opens the store in `directory`, and blocks meanwhile.
    ///
    /// # Errors
    /// The file is in use, damaged or cannot be written.
    pub fn open_in(directory: &Arc<dyn Directory>) -> Result<Self, StoreError> {
        Self::open_file(
            directory,
            &store_file(DEFAULT),
            Options::DEFAULT_STORE_MEMORY,
        )
    }

    fn open_file(
        directory: &Arc<dyn Directory>,
        file: &str,
        memory: usize,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            database: Database::open(directory, file, memory)?,
            effects: Mutex::default(),
            timers_forget_ids: false,
            state: PhantomData,
        })
    }
}

impl<T: DiskState> Store for OnDisk<T> {
    type Op = T::Op;
    type Answer = T::Answer;
    type View = DiskView;

    const VERSION: u32 = T::VERSION;

    fn needs_version(op: &T::Op) -> u32 {
        T::needs_version(op)
    }

    fn upgrade(
        &self,
        partition: PartitionId,
        position: Position,
        from: u32,
        to: u32,
    ) -> Result<(), StoreError> {
        let upgrade = |data: &mut Transaction<'_>| {
            catch_unwind(AssertUnwindSafe(|| {
                data.run(|data| T::upgrade(data, from, to))
            }))
        };
        // The panic is caught and resumed outside the transaction, because within it a panic would
        // count as damage to the file.
        if let Err(panic) = self.database.write(partition, Some(position), |records| {
            Transaction::on(Target::File(Box::new(records)), upgrade)
        })? {
            resume_unwind(panic);
        }
        Ok(())
    }

    /// A node calls [`Self::apply_batch`] instead.
    ///
    /// # Panics
    /// If the database fails, or [`DiskState::apply`] panics.
    fn apply(&self, partition: PartitionId, write: Write<T::Op>) -> T::Answer {
        match self
            .apply_batch(partition, vec![write])
            .map(|mut answers| answers.pop())
        {
            Ok(Some(Some(answer))) => answer,
            Ok(_) => panic!("the application panicked in apply"),
            Err(error) => panic!("the database has failed: {error}"),
        }
    }

    fn apply_batch(
        &self,
        partition: PartitionId,
        writes: Vec<Write<T::Op>>,
    ) -> Result<Vec<Option<T::Answer>>, StoreError> {
        let Some(last) = writes.last().map(|write| write.position) else {
            return Ok(Vec::new());
        };
        self.database.apply(partition, last, |data| {
            let apply = |write: Write<_>| {
                let position = write.position;
                let is_atomic = write.is_atomic;
                let answer = catch_apply(partition, position, || {
                    data.run(|data| T::apply(data, write))
                });
                let answer = answer.flatten();
                let has_succeeded = answer.as_ref().is_some_and(|answer| !is_rejection(answer));
                let effect = data.end_operation(has_succeeded || !is_atomic);
                let mut effects = self.effects();
                if effects.len() == EFFECTS_MAX {
                    effects.pop_front();
                }
                effects.push_back((partition, position, effect));
                answer
            };
            writes.into_iter().map(apply).collect()
        })
    }

    fn write_buffer(&self) -> Option<&dyn WriteBuffer> {
        Some(&self.database)
    }

    fn is_delete(op: &T::Op) -> bool {
        T::is_delete(op)
    }

    fn next_timer(&self, partition: PartitionId) -> Option<(UnixMillis, T::Op)> {
        let next = self.view(partition, T::next_timer);
        next.inspect_err(|error| tracing::warn!(%partition, %error, "cannot read the next timer"))
            .ok()?
    }

    fn due_timers(&self, partition: PartitionId, now: UnixMillis, limit: usize) -> Vec<T::Op> {
        let due = self.view(partition, |data| T::due_timers(data, now, limit));
        due.inspect_err(|error| tracing::warn!(%partition, %error, "cannot read the due timers"))
            .unwrap_or_default()
    }

    fn view<R>(&self, partition: PartitionId, read: impl FnOnce(&DiskView) -> R) -> R {
        self.database.view(partition, |view| read(&view))
    }

    fn kept(&self, partition: PartitionId) -> Option<Position> {
        self.database.kept(partition)
    }

    fn sync(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.database.sync(partition)
    }

    fn keeps_snapshots(&self) -> bool {
        true
    }

    fn keep_snapshot(&self, partition: PartitionId, position: Position) -> Result<(), StoreError> {
        self.database.write(partition, Some(position), |_| Ok(()))
    }

    fn snapshot(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        Box::new(Pages {
            view: self.database.view(partition, |view| view),
            next_key: Vec::new(),
        })
    }

    fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        Some(self.snapshot(partition))
    }

    fn damaged(&self) -> BTreeSet<PartitionId> {
        self.database.damage.partitions().clone()
    }

    fn failure(&self) -> Option<String> {
        self.database.damage.io_error()
    }

    fn reclaim_space(&self) -> Result<(), StoreError> {
        self.database.reclaim_space()
    }

    fn drop_cache(&self) -> Result<(), StoreError> {
        self.database.drop_cache()
    }

    fn import(&self, page: Bytes) -> Result<Vec<Bytes>, StoreError> {
        if page.first() == Some(&PAGE_FORMAT) {
            return Ok(vec![page]);
        }
        let empty = DiskView::of(Changes::default());
        let mut changes = Changes::default();
        Transaction::on(
            Target::Memory {
                before: &empty,
                changes: &mut changes,
            },
            |data| T::import(data, &page),
        )??;
        let mut pages = Pages {
            view: DiskView::of(changes),
            next_key: Vec::new(),
        };
        std::iter::from_fn(|| pages.next_page(PAGE_BYTES).transpose()).collect()
    }

    fn check_page(&self, page: Bytes) -> Result<bool, StoreError> {
        let is_own = decode_page(page)?
            .iter()
            .all(|(key, value)| T::is_own_record(key, value));
        if is_own {
            Ok(true)
        } else {
            Err("it has records of another application".into())
        }
    }

    fn retain_keys(
        &self,
        page: Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Bytes, StoreError> {
        let mut kept = vec![PAGE_FORMAT];
        for (key, value) in decode_page(page)? {
            let is_kept = T::retain_keys(&key, &value, belongs);
            if is_kept.ok_or("the application does not implement `DiskState::retain_keys`")? {
                put_record(&mut kept, &key, &value)?;
            }
        }
        Ok(kept.into())
    }

    fn partition_size(&self, partition: PartitionId) -> Option<u64> {
        self.view(partition, DiskView::estimated_bytes)
    }

    fn restore(&self, partition: PartitionId, page: Bytes) -> Result<(), StoreError> {
        let records = decode_page(page)?;
        self.database
            .write(partition, None, |mut tables| tables.load(&records))
    }

    fn clear(&self, partition: PartitionId) -> Result<(), StoreError> {
        self.database.clear(partition)
    }

    fn internals(&self) -> &dyn StoreInternals {
        self
    }
}

impl<T> StoreInternals for OnDisk<T> {
    fn timers_forget_ids(&self) -> bool {
        self.timers_forget_ids
    }

    fn effect(&self, partition: PartitionId, position: Position, _is_eager: bool) -> Option<u64> {
        let mut effects = self.effects();
        let index = effects
            .iter()
            .position(|effect| (effect.0, effect.1) == (partition, position))?;
        Some(effects.drain(..=index).next_back()?.2)
    }
}

/// Declares that the timers of `store` delete request ids: see
/// [`StoreInternals::timers_forget_ids`].
#[must_use]
pub fn with_timers_that_forget_ids<T>(mut store: OnDisk<T>) -> OnDisk<T> {
    store.timers_forget_ids = true;
    store
}

/// The snapshot of a partition: an open read transaction.
struct Pages {
    view: DiskView,
    next_key: Vec<u8>,
}

impl Snapshot for Pages {
    fn next_page(&mut self, max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        let mut page = vec![PAGE_FORMAT];
        let mut last_key = None;
        for record in self.view.scan_from(&self.next_key) {
            let (key, value) = record?;
            if last_key.is_some() && page.len() + 8 + key.len() + value.len() > max_bytes {
                break;
            }
            put_record(&mut page, &key, &value)?;
            last_key = Some(key);
        }
        Ok(last_key.map(|mut key| {
            key.push(0);
            self.next_key = key;
            page.into()
        }))
    }
}

fn put_record(page: &mut Vec<u8>, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
    for field in [key, value] {
        page.put_u32(u32::try_from(field.len())?);
        page.extend_from_slice(field);
    }
    Ok(())
}

fn decode_page(mut page: Bytes) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    if page.try_get_u8() != Ok(PAGE_FORMAT) {
        return Err(
            "the snapshot is not from an OnDisk store; to change the store, restore a backup into \
             a new cluster"
                .into(),
        );
    }
    let mut records = Vec::new();
    while !page.is_empty() {
        records.push((take_field(&mut page)?, take_field(&mut page)?));
    }
    Ok(records)
}

fn take_field(page: &mut Bytes) -> Result<Bytes, StoreError> {
    let length = usize::try_from(page.try_get_u32()?)?;
    if length <= page.len() {
        Ok(page.split_to(length))
    } else {
        Err("the page of the snapshot is truncated".into())
    }
}
