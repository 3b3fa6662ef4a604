//! An application that must never run one job on two nodes at once. Each partition is a job. The
//! primary of the partition runs it step by step.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::hooks::PartitionChange;
use clusterkit::id::{Epoch, NodeId, PartitionId};
use clusterkit::{ClusterKit, Hooks};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Violation};

/// Number of jobs.
const JOBS: u32 = 8;
/// Duration of a step, and pause of a node between two rounds of its jobs.
const STEP: Duration = Duration::from_millis(20);
const REST: Duration = Duration::from_millis(5);

/// How a node decides whether it may run a job.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ownership {
    /// By an ownership token, checked before and after every step. This is correct.
    Token,
    /// By its topology. This is wrong, because the topology may be old.
    Topology,
}

/// The application, with the facts that an observer of all nodes records.
#[derive(Debug)]
pub(crate) struct Scheduler {
    ownership: Ownership,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The counted steps of each job.
    steps: BTreeMap<PartitionId, Vec<Step>>,
    /// The primary of each epoch of each job, as the hooks of any node received it.
    owners: BTreeMap<(PartitionId, Epoch), NodeId>,
    broken: Option<Violation>,
}

#[derive(Clone, Debug)]
struct Step {
    node: u32,
    from: Duration,
    to: Duration,
}

impl Scheduler {
    /// Returns a scheduler that has not recorded any steps.
    #[must_use]
    pub(crate) fn new(ownership: Ownership) -> Self {
        Self {
            ownership,
            seen: Arc::default(),
        }
    }

    fn seen(&self) -> MutexGuard<'_, Seen> {
        lock(&self.seen)
    }

    /// Returns hooks that record the primary of each epoch of a job.
    fn hooks(&self, process: &Process) -> Hooks {
        let seen = Arc::clone(&self.seen);
        let observer = process.observer();
        Hooks::new().on_partition_change(move |change| {
            // Here a real application would load the state of the job, if it does not have it.
            lock(&seen).hand_over(&change, observer.true_time());
            async { Ok(()) }
        })
    }

    /// Runs a step of every job of this node. Counts the step if the node still has the job
    /// afterwards.
    async fn turn(&self, process: &Process, cluster: &ClusterKit) {
        for job in (0..JOBS).map(PartitionId) {
            let from = process.true_time();
            let work = async || tokio::time::sleep(STEP).await;
            let counts = match self.ownership {
                Ownership::Token => cluster.guard(job, async |_| work().await).await.is_ok(),
                Ownership::Topology => {
                    let mine = || cluster.topology().is_primary(job);
                    if mine() {
                        work().await;
                        mine()
                    } else {
                        false
                    }
                }
            };
            if counts {
                let node = process.number();
                let to = process.true_time();
                self.seen().note(job, Step { node, from, to });
            }
        }
    }
}

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Seen {
    fn hand_over(&mut self, change: &PartitionChange, now: Duration) {
        let Some(owner) = &change.new_primary else {
            return;
        };
        let key = (change.partition, change.epoch);
        let first = self.owners.entry(key).or_insert_with(|| owner.id.clone());
        if *first != owner.id {
            let detail = format!("{key:?} has the primaries {first} and {}", owner.id);
            let violation = Violation::new("hooks-agree", detail, now);
            self.broken.get_or_insert(violation);
        }
    }

    fn note(&mut self, job: PartitionId, step: Step) {
        let steps = self.steps.entry(job).or_default();
        let others = steps.iter().filter(|other| other.node != step.node);
        for other in others {
            if other.from < step.to && step.from < other.to {
                let detail = format!("job {job} ran on two nodes at once: {other:?} and {step:?}");
                let violation = Violation::new("one-at-a-time", detail, step.to);
                self.broken.get_or_insert(violation);
            }
        }
        steps.push(step);
    }
}

#[async_trait]
impl Program for Scheduler {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let hooks = process.watched(self.hooks(&process));
        let options = process.options().partitions(JOBS).hooks(hooks).stateless();
        let cluster = ClusterKit::start(options).await?;
        process.started(&cluster);
        loop {
            tokio::select! {
                () = process.stopped() => break,
                () = cluster.left() => break,
                () = tokio::time::sleep(REST) => self.turn(&process, &cluster).await,
            }
        }
        cluster.shutdown().await;
        Ok(())
    }

    fn check(&self, _now: Duration) -> Result<(), Violation> {
        self.seen().broken.take().map_or(Ok(()), Err)
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        // The cluster has recovered, so every job must make progress.
        let asked = client.true_time();
        let idle = || {
            let seen = self.seen();
            let goes_on = |steps: &Vec<Step>| steps.last().is_some_and(|step| step.to > asked);
            let jobs = (0..JOBS).map(PartitionId);
            jobs.filter(|job| !seen.steps.get(job).is_some_and(goes_on))
                .count()
        };
        while idle() > 0 {
            if client.true_time() > asked + Duration::from_secs(5) {
                let detail = format!("{} of {JOBS} jobs make no progress", idle());
                return Err(Violation::new("jobs-go-on", detail, client.true_time()));
            }
            tokio::time::sleep(STEP).await;
        }
        Ok(())
    }
}
