//! The example `scheduler`: every job runs periodically, and never on two nodes at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_http::Method;
use clusterkit_http::client::HttpRequest;
use clusterkit_replica::{InMemory, Replica};
use clusterkit_sim::{Observer, Process, Program, ProgramError, SimClient, Simulation, Violation};

use super::{Outcome, await_progress, check, pace, send};

#[allow(
    dead_code,
    reason = "a program of its own, whose `main` does not run here"
)]
#[path = "../../../../../clusterkit-replica/examples/scheduler.rs"]
mod example;

const PARTITIONS: u32 = 4;
const JOBS: u64 = 6;
/// The number of steps in one run of a job.
const STEPS: u32 = 4;
const STEP: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
struct Seen {
    /// The number of the last run of each job, and when it began.
    runs: BTreeMap<String, (u64, Duration)>,
    /// The jobs that are in the cluster.
    added: BTreeMap<String, Duration>,
    twice: Option<(String, Duration)>,
}

#[derive(Debug, Default)]
struct Scheduler(Arc<Mutex<Seen>>);

fn lock(seen: &Mutex<Seen>) -> MutexGuard<'_, Seen> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `job`. If this run takes a step after a later run has begun, two nodes are running the job
/// at once.
async fn work(seen: Arc<Mutex<Seen>>, observer: Observer, job: String) {
    let now = observer.true_time();
    let mine = {
        let mut seen = lock(&seen);
        let run = seen.runs.entry(job.clone()).or_default();
        *run = (run.0 + 1, now);
        run.0
    };
    observer.note(format_args!("runs {job}, run {mine}"));
    let mut steps = tokio::time::interval(STEP);
    for _ in 0..STEPS {
        steps.tick().await;
        let mut seen = lock(&seen);
        let (last, _) = seen.runs[&job];
        if last != mine {
            let twice = format!("run {mine} of {job} goes on after run {last} has begun");
            let now = observer.true_time();
            seen.twice.get_or_insert((twice, now));
        }
    }
}

#[async_trait]
impl Program for Scheduler {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let options = process
            .options()
            .partitions(PARTITIONS)
            .replication_factor(3);
        let node = Replica::start(options, InMemory::default()).await?;
        process.started(node.cluster());
        node.cluster().serve(example::app(&node));
        let seen = Arc::clone(&self.0);
        let observer = process.observer();
        let work = move |job| work(Arc::clone(&seen), observer.clone(), job);
        tokio::select! {
            () = process.stopped() => {}
            ended = node.run_each(move |owned| example::run_jobs(owned, work.clone())) => ended?,
        }
        node.shutdown().await;
        Ok(())
    }

    async fn client(&self, mut client: SimClient) {
        let mut pace = pace(&mut client, 10);
        while !client.is_closing() {
            pace.tick().await;
            let job = format!("job-{}", client.rng().below(JOBS));
            let every = client.rng().within(5..=200);
            let request = HttpRequest::new(Method::Put, format!("/jobs/{job}?every={every}"));
            if send(&mut client, request).await == Outcome::Done {
                lock(&self.0).added.insert(job, client.true_time());
            }
        }
    }

    async fn verify(&self, client: SimClient) -> Result<(), Violation> {
        if client.may_have_lost_data() {
            client
                .observer()
                .skipped(format_args!("jobs: the faults have destroyed data"));
        } else {
            let asked = client.true_time();
            await_progress(&client, "jobs-go-on", || {
                let seen = lock(&self.0);
                let runs = |job: &String| seen.runs.get(job).is_some_and(|(_, at)| *at > asked);
                let idle = seen.added.keys().find(|job| !runs(job));
                idle.map(|job| format!("{job} does not run any more"))
            })
            .await?;
        }
        match &lock(&self.0).twice {
            // With a clock that is too slow, two nodes may own a partition at the same time.
            Some((twice, at)) if client.clocks_are_kept() => {
                Err(Violation::new("jobs-run-once", twice, *at))
            }
            _ => Ok(()),
        }
    }
}

#[test]
fn no_job_runs_on_two_nodes_at_once_under_faults() {
    check(Simulation::new(|_| Scheduler::default()), 2);
}
