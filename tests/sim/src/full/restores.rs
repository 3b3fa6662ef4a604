//! An operator who backs the cluster up, and later restores it in place, again and again while the
//! faults go on.
//!
//! A restore takes the keys back in time. So the clients' history ends when the first restore
//! begins, and continues with new keys after the last restore has ended. At the end of the run, a
//! restore that was interrupted must complete, and the old keys must have the values of the backup.
//! In some runs, `merge` gives the backup fewer partitions than the cluster has.

mod merge;

use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::error::describe;
use clusterkit::load::Balancing;
use clusterkit_base::tasks::Execution;
use clusterkit_examples::kv::Medium;
use clusterkit_sim::check::records::Copies;
use clusterkit_sim::check::{ClientOperation, History, Outcome};
use clusterkit_sim::internal::backups;
use clusterkit_sim::{SimClient, Violation};
use tempfile::TempDir;

use super::workload::Workload;

/// When the backup begins, and how long restores are repeated.
const BACKUP_AT: (Duration, Duration) = (Duration::from_millis(900), Duration::from_millis(2_500));
const REPEATED_MAX: Duration = Duration::from_secs(8);

/// How many of a thousand operators restore a backup with fewer partitions.
const SPLIT_PERMILLE: u32 = 400;

/// The longest pause between two commands of the operator.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// How long the last restore may take after the faults.
const FINISH_MAX: Duration = Duration::from_secs(40);

#[derive(Debug, Default)]
pub(super) struct Restores(Mutex<Progress>);

#[derive(Clone, Debug, Default)]
struct Progress {
    /// The directory of the backup, and the period in which the backup was taken.
    backup: Option<(Arc<TempDir>, Range<Duration>)>,
    /// When the first restore began, and when the first attempt of the latest restore began.
    begun: Option<(Duration, Duration)>,
    is_unfinished: bool,
}

impl Restores {
    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the operator, who gives up the current command when the run closes.
    pub(super) async fn run(
        &self,
        mut client: SimClient,
        workload: &Workload,
        medium: Medium,
        balancing: Balancing,
    ) {
        let mut rng = client.rng().split("operator");
        let is_split = rng.split("split").chance(SPLIT_PERMILLE);
        let operating = async {
            tokio::time::sleep(rng.duration(BACKUP_AT.0..=BACKUP_AT.1)).await;
            while !self.back_up(&client).await {
                tokio::time::sleep(PAUSE_MAX).await;
            }
            if is_split && let Some((directory, _)) = &self.progress().backup {
                let merging = merge::merge(directory.path(), medium, balancing);
                merging.expect("invariant: a backup has the documented format");
                client.observer().note(format_args!("backup: merged"));
            }
            let until = client.true_time() + rng.duration(Duration::ZERO..=REPEATED_MAX);
            loop {
                tokio::time::sleep(rng.duration(Duration::ZERO..=PAUSE_MAX)).await;
                if self.restore(&client).await.is_ok() && client.true_time() >= until {
                    return workload.use_new_keys();
                }
            }
        };
        let closing = async {
            while !client.is_closing() {
                tokio::time::sleep(PAUSE_MAX).await;
            }
        };
        tokio::select! {
            biased;
            () = closing => {}
            () = Box::pin(operating) => {}
        }
    }

    async fn back_up(&self, client: &SimClient) -> bool {
        let directory =
            tempfile::tempdir().expect("invariant: a simulation may write temporary files");
        let begun = client.true_time();
        let is_done = Execution::Inline
            .scope(backups(client).backup(&directory))
            .await
            .is_ok();
        client.observer().note(format_args!("backup: {is_done}"));
        self.progress().backup = is_done.then(|| (Arc::new(directory), begun..client.true_time()));
        is_done
    }

    async fn restore(&self, client: &SimClient) -> Result<(), String> {
        let Progress {
            backup,
            begun,
            is_unfinished,
        } = self.progress().clone();
        let (directory, _) = backup.ok_or("there is no backup")?;
        let now = client.true_time();
        let (first, last) = begun.unwrap_or((now, now));
        self.progress().begun = Some((first, if is_unfinished { last } else { now }));
        self.progress().is_unfinished = true;
        let restored = Execution::Inline
            .scope(backups(client).restore(&*directory))
            .await;
        let restored = restored.map(drop).map_err(|error| describe(&error));
        client
            .observer()
            .note(format_args!("restore: {restored:?}"));
        self.progress().is_unfinished = restored.is_err();
        restored
    }

    /// Returns when the first restore began.
    pub(super) fn begun(&self) -> Option<Duration> {
        self.progress().begun.map(|(first, _)| first)
    }

    /// Runs an unfinished restore again, now that the faults have passed.
    pub(super) async fn finish(&self, client: &SimClient) -> Result<(), Violation> {
        let until = client.true_time() + FINISH_MAX;
        while self.progress().is_unfinished {
            match self.restore(client).await {
                Err(error) if client.true_time() >= until => {
                    return Err(Violation::new(
                        "restore-never-ends",
                        error,
                        client.true_time(),
                    ));
                }
                _ => tokio::time::sleep(PAUSE_MAX).await,
            }
        }
        Ok(())
    }

    /// Checks that each key of `restored` has a value that the backup may have had, or one that may
    /// have been written after the last restore.
    pub(super) fn check(
        &self,
        history: &History,
        restored: &[Copies],
        now: Duration,
    ) -> Result<(), Violation> {
        let Progress {
            backup: Some((_, backup)),
            begun: Some((_, last_restore)),
            ..
        } = self.progress().clone()
        else {
            return Ok(());
        };
        let acknowledged_at = |operation: &ClientOperation| {
            operation
                .returned_at
                .filter(|_| matches!(operation.outcome, Outcome::Done(_)))
        };
        for Copies { key, copies } in restored {
            let writes = history.operations().iter();
            let writes = writes.filter(|operation| {
                *operation.key == **key
                    && operation.effect().is_some()
                    && operation.outcome != Outcome::Failed
            });
            let saved = writes
                .clone()
                .filter(|write| acknowledged_at(write).is_some_and(|at| at < backup.start));
            let newest_saved = saved.map(|write| write.invoked_at).max();
            let may_remain = |write: &ClientOperation| {
                acknowledged_at(write).is_none_or(|at| {
                    at >= last_restore
                        || (write.invoked_at <= backup.end && Some(at) >= newest_saved)
                })
            };
            for &(node, value) in copies {
                let is_explained = (value.is_none() && newest_saved.is_none())
                    || writes
                        .clone()
                        .any(|write| write.effect() == Some(value) && may_remain(write));
                if !is_explained {
                    let detail = format!(
                        "`{key}` is {value:?} on node {node}, which the backup of {backup:?} \
                         cannot have had"
                    );
                    return Err(Violation::new("not-restored", detail, now));
                }
            }
        }
        Ok(())
    }
}
