//! An application whose hook `Releasing` makes the final copy of a partition, however long that
//! takes.

use std::collections::BTreeSet;
use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::ClusterKit;
use clusterkit::event::ChangeStage;
use clusterkit::hooks::{HookResult, PartitionChange, Subscriber};
use clusterkit::id::PartitionId;
use clusterkit_sim::{Process, Program, ProgramError, Simulation, Violation};
use futures_util::future::join_all;
use tokio::time::timeout;

const DEADLINE: Duration = Duration::from_millis(300);

/// Simulates work of the application that takes `time` of virtual time.
async fn take(time: Duration) {
    timeout(time, pending::<()>()).await.unwrap_err();
}

#[derive(Default)]
struct Seen {
    /// The partitions whose last final copy is complete.
    copied: BTreeSet<PartitionId>,
    deleted_too_early: bool,
    deletions: u32,
    reverts: u32,
    warnings: BTreeSet<String>,
}

#[derive(Clone, Default)]
struct Mover {
    /// How long the first final copy takes.
    copy_time: Duration,
    has_begun: Arc<AtomicBool>,
    /// Whether each owner runs a job that ignores handovers.
    has_jobs: bool,
    /// Whether the cluster is kept from knowing that the hooks move data.
    is_unprotected: bool,
    seen: Arc<Mutex<Seen>>,
}

#[async_trait]
impl Subscriber for Mover {
    fn moves_data(&self) -> bool {
        !self.is_unprotected
    }

    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        if change.local
            && change.stage == ChangeStage::Releasing
            && !self.has_begun.swap(true, Ordering::Relaxed)
        {
            take(self.copy_time).await;
        }
        let seen = &mut *self.seen.lock().unwrap();
        match change.stage {
            _ if !change.local => {}
            ChangeStage::Releasing => drop(seen.copied.insert(change.partition)),
            ChangeStage::Cleanup => {
                seen.deleted_too_early |= !seen.copied.remove(&change.partition);
                seen.deletions += 1;
            }
            ChangeStage::Reverted => seen.reverts += 1,
            ChangeStage::Syncing | ChangeStage::Switched => {}
        }
        Ok(())
    }
}

#[async_trait]
impl Program for Mover {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .partitions(4)
            .replication_factor(1)
            .expect(3)
            .handover_deadline(DEADLINE);
        let node = ClusterKit::start(options.stateless().hooks(self.clone())).await?;
        process.started(&node);
        let work = async |number| loop {
            if self.has_jobs {
                let _ = node
                    .run_while_owned(PartitionId(number), |_| pending::<()>())
                    .await;
            }
            let status = node.status_document();
            self.seen
                .lock()
                .unwrap()
                .warnings
                .extend(status.warnings.into_iter().chain([status.text]));
            take(DEADLINE).await;
        };
        tokio::select! {
            () = process.stopped() => {}
            _ = join_all((0..4).map(work)) => {}
        }
        node.shutdown().await;
        Ok(())
    }

    fn check(&self, now: Duration) -> Result<(), Violation> {
        if self.seen.lock().unwrap().deleted_too_early {
            return Err(Violation::new(
                "final-copy",
                "the only current replica is deleted",
                now,
            ));
        }
        Ok(())
    }
}

fn join(mover: Mover) -> Result<Seen, Violation> {
    let seen = Arc::clone(&mover.seen);
    let simulation = Simulation::new(move |_| mover.clone()).nodes(3).clients(0);
    let report = simulation.faults("2s join node=4".parse().unwrap()).run(1);
    report
        .outcome
        .violation
        .map_or_else(|| Ok(std::mem::take(&mut *seen.lock().unwrap())), Err)
}

fn slow(deadlines: u32) -> Mover {
    Mover {
        copy_time: DEADLINE * deadlines,
        ..Mover::default()
    }
}

#[test]
fn a_final_copy_may_outlast_the_deadline_and_a_job_does_not_prevent_it() {
    for mover in [
        Mover {
            has_jobs: true,
            ..slow(1)
        },
        slow(2),
    ] {
        let seen = join(mover).unwrap();
        assert_eq!((seen.deletions, seen.reverts), (1, 0));
    }
}

#[test]
fn a_final_copy_that_hangs_cancels_its_move_and_is_in_the_status() {
    let seen = join(slow(1_000)).unwrap();
    assert_eq!((seen.deletions, seen.reverts), (1, 1));
    for text in ["until the hook `Releasing`", "its move was cancelled"] {
        assert!(
            seen.warnings.iter().any(|warning| warning.contains(text)),
            "{:?}",
            seen.warnings
        );
    }
}

#[test]
fn a_switch_at_the_deadline_would_delete_the_only_current_replica() {
    let violation = join(Mover {
        is_unprotected: true,
        ..slow(2)
    })
    .err()
    .unwrap();
    assert_eq!(violation.rule, "final-copy");
}
