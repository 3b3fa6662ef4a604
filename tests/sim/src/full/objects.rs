//! The durable objects of `clusterkit-agent --state` as the [`Program`] of a run.
//!
//! The callers of the objects run on the nodes, as applications run beside their agents, and they
//! die with their nodes. `checks` verifies what the callers have seen.

mod callers;
mod checks;
mod hook;
mod turns;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::Hooks;
use clusterkit_objects::Objects;
use clusterkit_sim::check::records::{self, Losses};
use clusterkit_sim::internal::{COPIES_PAUSE, Cast, Cause, await_equal};
use clusterkit_sim::{
    Checker, FaultKind, Process, Program, ProgramError, Rng, SimClient, Violation,
};
use tokio::time::sleep;

use self::callers::Callers;
use self::checks::Books;
use super::order::check_order;

/// How long the last requests and alarms may take after the last fault. It outlasts the lock of a
/// dead caller.
const FINISH_MAX: Duration = Duration::from_secs(25);

/// The checks that write after the last fault.
const NEED_WRITES: &[Checker] = &[
    Checker::WritesResume,
    Checker::FinalCounters,
    Checker::TimersFire,
];

struct Agents {
    partitions: u32,
    replicas: u32,
    repair_delay: Duration,
    rng: Rng,
    books: Arc<Books>,
}

pub(super) fn cast(rng: &mut Rng, nodes: u32, is_on_etcd: bool) -> Cast {
    let agents = Agents {
        partitions: [2, 4, 8][rng.index(3)],
        replicas: nodes.min([3, 3, 3, 2][rng.index(4)]),
        repair_delay: rng.duration(Duration::from_millis(500)..=Duration::from_secs(4)),
        rng: rng.split("callers"),
        books: Arc::default(),
    };
    let about = format!(
        "objects, {} partitions, {} replicas",
        agents.partitions, agents.replicas
    );
    Cast {
        has_store: true,
        has_accidents: true,
        // The first two faults bring their own application, and the third calls `kv`.
        unwanted: vec![
            FaultKind::MixedBuilds,
            FaultKind::Mistake,
            FaultKind::RestoreMajority,
        ],
        is_on_etcd,
        ..Cast::new(agents, about, 1).with_tokens()
    }
}

#[async_trait]
impl Program for Agents {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .hooks(process.watched(Hooks::new()))
            .store_memory(4 << 10)
            .delegates_ownership()
            .partitions(self.partitions)
            .replication_factor(self.replicas)
            .repair_delay(self.repair_delay)
            .expect(process.nodes().try_into()?);
        let objects = Objects::start(options)
            .await
            .map_err(|error| clusterkit::error::describe(&error))?;
        process.started(objects.cluster());
        let stopping = async {
            tokio::select! {
                biased;
                () = process.stopped() => {}
                () = objects.cluster().left() => {}
            }
            // The world restarts a process whose disk has failed, as it does any other that ends.
            let _ = objects.shutdown().await;
        };
        let rng = self
            .rng
            .split(&format!("{} at {:?}", process.id(), process.true_time()));
        let callers = Callers {
            objects: &objects,
            process: &process,
            books: &self.books,
        };
        tokio::select! {
            biased;
            () = stopping => {}
            () = Box::pin(callers.run(&rng)) => {}
        }
        Ok(())
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        let violation = |(rule, detail)| Violation::new(rule, detail, client.true_time());
        let verdicts = client.verdicts().clone();
        if verdicts.is_cluster_lost {
            Cause::QuorumLoss.skips(NEED_WRITES);
            Cause::QuorumLoss.skips(&[Checker::ReplicasEndEqual, Checker::LossIsShown]);
        } else {
            self.books.open().begin_finish();
            let until = client.true_time() + FINISH_MAX;
            while self.books.open().check_finished(&client).is_err() && client.true_time() < until {
                sleep(COPIES_PAUSE).await;
            }
        }
        self.books
            .open()
            .check_requests(&client)
            .map_err(violation)?;
        if !verdicts.is_cluster_lost {
            let seen = self.books.open();
            match seen.check_finished(&client) {
                Ok(()) => seen.check_totals(&client).map_err(violation)?,
                Err(_) if seen.lacks_replicas => Cause::TooFewNodes.skips(NEED_WRITES),
                Err(unfinished) => return Err(violation(unfinished)),
            }
        }
        self.books.open().check_rings().map_err(violation)?;
        self.books
            .open()
            .check_crashes(&client)
            .map_err(violation)?;
        self.books.open().turns.check().map_err(violation)?;
        let mut history = self.books.open().history.clone();
        client.find_losses(&history, |history| records::check(history, &Losses::new()));
        if let Some(cause) = verdicts.excuses.cause() {
            Checker::Linearizable.skip(cause);
        }
        history.excuse(|operation| verdicts.excuses.cover(operation));
        check_order(&client, &history)?;
        if verdicts.is_cluster_lost {
            return Ok(());
        }
        await_equal(&client).await
    }
}
