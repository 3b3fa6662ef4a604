//! Group commit: the writer collects queued operations and writes them to the storage as one
//! durable batch. It runs on its own thread or, in a simulation, in a task.
//!
//! So one fsync completes many appends. Operations are written in the order of their submission,
//! and are reported as done only after their batch is durable. After a failed write the writer
//! writes nothing more: the outcome of that batch is unknown, and further writes could damage the
//! log. The log store and the state machine submit the operations.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit_base::storage::{Storage, WriteOp};
use clusterkit_base::tasks::{Execution, Worker};
use clusterkit_core::planted;
use clusterkit_core::text::describe;
use tokio::sync::{mpsc, oneshot};

use crate::log::fsync::FsyncMonitor;

/// The maximum number of submissions in the queue. If the queue is full, [`Writer::submit`] waits.
const QUEUE_MAX: usize = 4_096;

/// Size at which a batch is full. Larger batches would hardly save fsyncs, but would delay the
/// first completion.
const BATCH_MAX_BYTES: usize = 4 << 20;

type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

struct Job {
    ops: Vec<WriteOp>,
    done: Done,
}

/// The handle through which operations are submitted. Clones share one writer.
#[derive(Clone)]
pub(crate) struct Writer {
    shared: Arc<Shared>,
}

struct Shared {
    jobs: Mutex<Option<mpsc::Sender<Job>>>,
    worker: Mutex<Option<Worker>>,
    deferred: Mutex<Option<WriteOp>>,
    monitor: Arc<FsyncMonitor>,
}

impl Writer {
    /// Starts the thread or the task that writes.
    pub(crate) fn start(storage: Arc<dyn Storage>, execution: Execution) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let monitor = Arc::new(FsyncMonitor::default());
        let shared = Arc::clone(&monitor);
        let worker = if execution == Execution::Inline {
            Worker::task(write_inline(storage, receiver, shared))
        } else {
            Worker::thread("clusterkit-log", move || {
                write_blocking(&*storage, receiver, &shared);
            })?
        };
        Ok(Self {
            shared: Arc::new(Shared {
                jobs: Mutex::new(Some(sender)),
                worker: Mutex::new(Some(worker)),
                deferred: Mutex::default(),
                monitor,
            }),
        })
    }

    pub(crate) fn monitor(&self) -> &Arc<FsyncMonitor> {
        &self.shared.monitor
    }

    /// Submits `ops` without waiting for the write. Calls `done` when they are durable or have
    /// failed.
    pub(crate) async fn submit(
        &self,
        ops: Vec<WriteOp>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let sender = lock(&self.shared.jobs).clone().ok_or_else(closed)?;
        let job = self.job(ops, Box::new(done));
        sender.send(job).await.map_err(|_| closed())
    }

    /// Defers `op` until the next submission, or until the writer stops. It replaces any operation
    /// that is still deferred. Does not wake the writer.
    pub(crate) fn defer(&self, op: WriteOp) {
        *lock(&self.shared.deferred) = Some(op);
    }

    /// Writes `ops` and waits until they are durable.
    pub(crate) async fn write(&self, ops: Vec<WriteOp>) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.submit(ops, move |result| {
            let _ = sender.send(result);
        })
        .await?;
        receiver.await.unwrap_or_else(|_| Err(closed()))
    }

    /// Writes everything that was submitted, then stops the writer and waits for its end.
    pub(crate) async fn stop(&self) {
        let sender = lock(&self.shared.jobs).take();
        if let Some(sender) = sender {
            let (written, receiver) = oneshot::channel();
            let done = Box::new(move |result| drop(written.send(result)));
            if sender.send(self.job(Vec::new(), done)).await.is_ok() {
                let _ = receiver.await;
            }
        }
        let worker = lock(&self.shared.worker).take();
        if let Some(worker) = worker {
            // Everything is written by now, so the thread or task is about to return.
            worker.join().await;
        }
    }

    fn job(&self, mut ops: Vec<WriteOp>, done: Done) -> Job {
        ops.splice(..0, lock(&self.shared.deferred).take());
        Job { ops, done }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").finish_non_exhaustive()
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the Raft log writer has stopped")
}

/// Writes until the last sender of `jobs` is dropped. Runs on a thread, because it blocks.
fn write_blocking(storage: &dyn Storage, mut jobs: mpsc::Receiver<Job>, monitor: &FsyncMonitor) {
    let mut batch = Batch::default();
    while let Some(job) = jobs.blocking_recv() {
        batch.gather(job, &mut jobs);
        let begun = monitor.begin();
        batch.commit(storage);
        monitor.end(begun);
        batch.answer();
    }
}

/// Does the same as `write_blocking` in a task, for a simulated disk, which does not block. Before
/// it reports a batch as durable, it waits for the time that the disk would have needed.
async fn write_inline(
    storage: Arc<dyn Storage>,
    mut jobs: mpsc::Receiver<Job>,
    monitor: Arc<FsyncMonitor>,
) {
    let mut batch = Batch::default();
    while let Some(job) = jobs.recv().await {
        batch.gather(job, &mut jobs);
        planted!(AckBeforeFsync => batch.answer());
        planted!(AckBeforeFsync if batch.ops.len() < 4 => continue);
        let begun = monitor.begin();
        batch.commit(&*storage);
        let late = storage.pending_latency();
        if !late.is_zero() {
            tokio::time::sleep(late).await;
        }
        monitor.end(begun);
        batch.answer();
    }
    planted!(AckBeforeFsync => batch.commit(&*storage));
}

/// The operations that are written together.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) ops: Vec<WriteOp>,
    waiting: Vec<Done>,
    failure: Option<String>,
}

impl Batch {
    /// Adds `job` and the jobs that wait in the queue, until the batch is full.
    fn gather(&mut self, job: Job, jobs: &mut mpsc::Receiver<Job>) {
        let mut bytes = 0;
        let mut next = Some(job);
        while let Some(job) = next {
            bytes += job.ops.iter().map(WriteOp::size).sum::<usize>();
            self.ops.extend(job.ops);
            self.waiting.push(job.done);
            next = if bytes < BATCH_MAX_BYTES {
                jobs.try_recv().ok()
            } else {
                None
            };
        }
    }

    fn commit(&mut self, storage: &dyn Storage) {
        if self.failure.is_none()
            && !self.ops.is_empty()
            && let Err(error) = storage.write(&self.ops)
        {
            let text = describe(&error);
            tracing::error!(error = %text, "Raft log write failed; no further writes are \
                attempted");
            self.failure = Some(text);
        }
        self.ops.clear();
    }

    pub(crate) fn answer(&mut self) {
        for done in self.waiting.drain(..) {
            done(answer(self.failure.as_deref()));
        }
    }
}

fn answer(failure: Option<&str>) -> io::Result<()> {
    match failure {
        None => Ok(()),
        Some(text) => Err(io::Error::other(text.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;

    use bytes::Bytes;
    use clusterkit_base::clock;
    use clusterkit_base::storage::{LogRecord, MemoryStorage, StorageError};

    use super::*;

    /// Counts batches. The first write waits at `gate`; writes fail while `fail` is set.
    #[derive(Debug)]
    struct Counting {
        inner: MemoryStorage,
        batches: AtomicUsize,
        gate: Barrier,
        fail: AtomicBool,
    }

    impl Storage for Counting {
        fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
            if self.batches.fetch_add(1, Ordering::SeqCst) == 0 {
                self.gate.wait();
            }
            if self.fail.load(Ordering::SeqCst) {
                return Err(StorageError::Io {
                    path: self.location(),
                    source: io::Error::from(io::ErrorKind::StorageFull),
                });
            }
            self.inner.write(batch)
        }
        fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
            self.inner.log_bounds()
        }
        fn read_log(&self, f: u64, u: u64, m: usize) -> Result<Vec<LogRecord>, StorageError> {
            self.inner.read_log(f, u, m)
        }
        fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
            self.inner.meta(key)
        }
        fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
            self.inner.snapshot()
        }
        fn location(&self) -> PathBuf {
            PathBuf::from("counting")
        }
    }

    fn counting() -> Arc<Counting> {
        Arc::new(Counting {
            inner: MemoryStorage::new(),
            batches: AtomicUsize::new(0),
            gate: Barrier::new(2),
            fail: AtomicBool::new(false),
        })
    }

    fn record(index: u64) -> Vec<WriteOp> {
        vec![WriteOp::Append(LogRecord {
            index,
            bytes: Bytes::from_static(b"record"),
        })]
    }

    #[tokio::test]
    async fn waiting_operations_are_written_as_one_batch_in_order() {
        let storage = counting();
        let writer = Writer::start(storage.clone(), Execution::Threads).unwrap();
        let (answers, mut answered) = mpsc::unbounded_channel();
        for index in 0..100 {
            let answers = answers.clone();
            let done = move |result: io::Result<()>| {
                result.unwrap();
                answers.send(index).unwrap();
            };
            writer.submit(record(index), done).await.unwrap();
        }
        storage.gate.wait();
        for index in 0..100 {
            assert_eq!(answered.recv().await, Some(index));
        }
        assert!(storage.batches.load(Ordering::SeqCst) <= 2);
        assert_eq!(storage.log_bounds().unwrap(), Some((0, 99)));
        writer.stop().await;
        assert!(writer.write(record(100)).await.is_err());
    }

    #[tokio::test]
    async fn a_deferred_operation_is_written_when_the_writer_stops() {
        let storage = counting();
        let writer = Writer::start(storage.clone(), Execution::Threads).unwrap();
        writer.defer(record(0).remove(0));
        let gate = storage.clone();
        let opener = std::thread::spawn(move || gate.gate.wait());
        writer.stop().await;
        opener.join().unwrap();
        assert_eq!(storage.batches.load(Ordering::SeqCst), 1);
        assert_eq!(storage.log_bounds().unwrap(), Some((0, 0)));
    }

    #[tokio::test]
    async fn the_last_deferred_operation_is_written_with_the_next_submission() {
        let storage = Arc::new(Late::default());
        let writer = Writer::start(storage.clone(), Execution::Threads).unwrap();
        for value in ["first", "last"] {
            let key = "key";
            let value = Bytes::from(value);
            writer.defer(WriteOp::SetMeta { key, value });
        }
        writer.write(record(0)).await.unwrap();
        assert_eq!(storage.meta("key").unwrap().unwrap(), "last");
        writer.stop().await;
        assert_eq!(storage.batches.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn nothing_is_written_after_a_failure() {
        let storage = counting();
        storage.fail.store(true, Ordering::SeqCst);
        let writer = Writer::start(storage.clone(), Execution::Threads).unwrap();
        let gate = storage.clone();
        let opener = std::thread::spawn(move || gate.gate.wait());
        let first = writer.write(record(0)).await.unwrap_err();
        assert!(first.to_string().starts_with("storage in counting failed"));
        opener.join().unwrap();
        storage.fail.store(false, Ordering::SeqCst);
        assert!(writer.write(record(1)).await.is_err());
        assert_eq!(storage.log_bounds().unwrap(), None);
        writer.stop().await;
    }

    /// Returns at once, but reports a latency of one second per batch.
    #[derive(Debug, Default)]
    struct Late {
        inner: MemoryStorage,
        batches: AtomicUsize,
    }

    impl Storage for Late {
        fn write(&self, batch: &[WriteOp]) -> Result<(), StorageError> {
            self.batches.fetch_add(1, Ordering::SeqCst);
            self.inner.write(batch)
        }
        fn log_bounds(&self) -> Result<Option<(u64, u64)>, StorageError> {
            self.inner.log_bounds()
        }
        fn read_log(&self, f: u64, u: u64, m: usize) -> Result<Vec<LogRecord>, StorageError> {
            self.inner.read_log(f, u, m)
        }
        fn meta(&self, key: &str) -> Result<Option<Bytes>, StorageError> {
            self.inner.meta(key)
        }
        fn snapshot(&self) -> Result<Option<Bytes>, StorageError> {
            self.inner.snapshot()
        }
        fn pending_latency(&self) -> Duration {
            Duration::from_secs(1)
        }
        fn location(&self) -> PathBuf {
            PathBuf::from("late")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn in_a_task_operations_are_batched_while_the_disk_is_slow() {
        let storage = Arc::new(Late::default());
        let writer = Writer::start(storage.clone(), Execution::Inline).unwrap();
        let start = clock::now();
        writer.submit(record(0), |_| {}).await.unwrap();
        while storage.batches.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        for index in 1..100 {
            writer.submit(record(index), |_| {}).await.unwrap();
        }
        writer.write(record(100)).await.unwrap();
        assert_eq!(storage.batches.load(Ordering::SeqCst), 2);
        assert_eq!(clock::now() - start, Duration::from_secs(2));
        assert_eq!(storage.log_bounds().unwrap(), Some((0, 100)));
        writer.stop().await;
        assert!(writer.write(record(101)).await.is_err());
    }
}
