//! Writes records in the background and remembers which of them were acknowledged.
//!
//! Every key has its own value. Keys are written again only while there are no faults. A record
//! whose write has an unknown outcome may exist at the end. An acknowledged record must exist.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::bail;
use clusterkit_base::clock::Stopwatch;
use tokio::task::JoinSet;
use xtask::kv::Records;
use xtask::times::human;

const WORKERS: u64 = 4;
/// Timeout for a write, after which its outcome counts as unknown. This is the default of the
/// client.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two writes of a worker: short enough to keep every partition busy, and long enough
/// to leave the machine to the cluster.
const PACE: Duration = Duration::from_millis(8);

/// The results of all writes so far.
#[derive(Debug, Default)]
struct Ledger {
    acknowledged: Vec<(String, Vec<u8>)>,
    unknown: usize,
    slowest: Duration,
    last_error: Option<String>,
}

/// The running writers. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Writer {
    ledger: Arc<Mutex<Ledger>>,
    stop: Arc<AtomicBool>,
    workers: JoinSet<()>,
    /// Number of workers ever started. Each has its own keys.
    started: u64,
    seed: u64,
}

impl Writer {
    /// Returns a writer that has not started. `seed` determines the values that it writes.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            ledger: Arc::default(),
            stop: Arc::default(),
            workers: JoinSet::new(),
            started: 0,
            seed,
        }
    }

    /// Writes records to `records` until [`Self::finish`]. All keys begin with `prefix`.
    pub(super) fn start(&mut self, records: &Arc<Records>, prefix: &str) {
        self.stop.store(false, Ordering::Relaxed);
        for _ in 0..WORKERS {
            let worker = self.started;
            self.started += 1;
            let records = Arc::clone(records);
            let ledger = Arc::clone(&self.ledger);
            let stop = Arc::clone(&self.stop);
            let prefix = format!("{prefix}/{worker}");
            let mut rng = fastrand::Rng::with_seed(self.seed ^ (worker << 32));
            self.workers.spawn(async move {
                let mut number = 0;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    write(&records, &ledger, format!("{prefix}/{number}"), &mut rng).await;
                    tokio::time::sleep(PACE).await;
                }
            });
        }
    }

    /// Returns the number of acknowledged records.
    pub(super) fn acknowledged(&self) -> usize {
        lock(&self.ledger).acknowledged.len()
    }

    /// Returns the number of writes that were not acknowledged in time.
    pub(super) fn failed(&self) -> usize {
        lock(&self.ledger).unknown
    }

    /// Returns the last write error.
    pub(super) fn last_error(&self) -> String {
        lock(&self.ledger)
            .last_error
            .clone()
            .unwrap_or_else(|| "no write failed".to_owned())
    }

    /// Waits for the running writes, stops the workers and returns all acknowledged records.
    pub(super) async fn finish(&mut self) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.workers.join_next().await {
            if let Err(error) = ended {
                bail!("a writer exited unexpectedly: {error}");
            }
        }
        Ok(lock(&self.ledger).acknowledged.clone())
    }

    /// Writes a new value to every acknowledged record. No worker may run.
    pub(super) async fn write_again(&self, records: &Records) -> anyhow::Result<()> {
        let mut written = lock(&self.ledger).acknowledged.clone();
        for (key, value) in &mut written {
            value.push(b'2');
            records.put(key, value, WRITE_TIMEOUT).await?;
        }
        lock(&self.ledger).acknowledged = written;
        Ok(())
    }

    /// Returns the number of writes and the latency of the slowest one.
    pub(super) fn summary(&self) -> String {
        let ledger = lock(&self.ledger);
        format!(
            "{} acknowledged, {} unknown, slowest {}",
            ledger.acknowledged.len(),
            ledger.unknown,
            human(ledger.slowest)
        )
    }
}

async fn write(records: &Records, ledger: &Mutex<Ledger>, key: String, rng: &mut fastrand::Rng) {
    let length = rng.u64(..6);
    let value: Vec<u8> = (0..length)
        .flat_map(|_| rng.u64(..).to_le_bytes())
        .collect();
    let watch = Stopwatch::start();
    let written = records.put(&key, &value, WRITE_TIMEOUT).await;
    let took = watch.elapsed();
    let mut ledger = lock(ledger);
    match written {
        Ok(()) => {
            ledger.slowest = ledger.slowest.max(took);
            ledger.acknowledged.push((key, value));
        }
        Err(error) => {
            ledger.unknown += 1;
            ledger.last_error = Some(format!("{error:#}"));
        }
    }
}

fn lock(ledger: &Mutex<Ledger>) -> std::sync::MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}
