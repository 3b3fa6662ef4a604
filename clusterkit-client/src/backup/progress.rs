//! What a backup or a restore reports: [`BackupProgress`] while it runs, and [`BackupSummary`] at
//! its end.

use std::sync::{Arc, Mutex, PoisonError};

pub(super) type OnProgress = Arc<dyn Fn(BackupProgress) + Send + Sync>;

/// A part of a backup or a restore. Each goes through all partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupPhase {
    /// A backup writes the snapshots to files.
    #[default]
    BackingUp,
    /// A restore compares the files with their checksums.
    Verifying,
    /// A restore sends the snapshots to the cluster.
    Restoring,
    /// A restore asks the cluster whether its store can read the snapshots.
    Checking,
    /// [`verify_replicas`](crate::BackupClient::verify_replicas) compares the replicas.
    Comparing,
}

/// The progress of a backup or a restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The current phase. The counters restart at 0 in each phase.
    pub phase: BackupPhase,
    /// The number of partitions that are done.
    pub partitions_done: u32,
    /// The number of all partitions with a snapshot.
    pub partitions: u32,
    /// The bytes of snapshots that were processed, retries included.
    pub bytes: u64,
}

/// The content of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSummary {
    /// When the backup began, in the form of RFC 3339.
    pub created_at: String,
    /// The number of keys of custom data.
    pub data_keys: usize,
    /// The number of partitions with a snapshot: all, or 0 if the application does not use
    /// `clusterkit-replica`.
    pub partitions: u32,
    /// The size of the snapshots.
    pub bytes: u64,
}

/// Adds up the progress of concurrent transfers, and reports it.
#[derive(Clone)]
pub(super) struct Tracker {
    progress: Arc<Mutex<BackupProgress>>,
    report: OnProgress,
}

impl Tracker {
    pub(super) fn new(report: &OnProgress) -> Self {
        Self {
            progress: Arc::default(),
            report: Arc::clone(report),
        }
    }

    pub(super) fn begin(&self, phase: BackupPhase, partitions: u32) {
        self.change(|progress| {
            *progress = BackupProgress {
                phase,
                partitions,
                ..BackupProgress::default()
            };
        });
    }

    pub(super) fn add_bytes(&self, bytes: usize) {
        self.change(|progress| progress.bytes += bytes as u64);
    }

    pub(super) fn add_partition(&self) {
        self.change(|progress| progress.partitions_done += 1);
    }

    fn change(&self, change: impl FnOnce(&mut BackupProgress)) {
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut progress);
        (self.report)(*progress);
    }
}
