//! A scheduler for periodic jobs. No job runs on two nodes at once.
//!
//! `curl -X PUT '127.0.0.1:28001/jobs/report?every=1000'` adds the job `report`, which runs every
//! 1,000 ms. Each node runs the jobs of the partitions that it owns. When it stops or fails, other
//! nodes take over.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use axum::Router;
use axum::extract::{self, Path, Query};
use axum::routing::put;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{
    Error, InMemory, Options, OwnedKey, OwnedPartition, OwnerLayer, Replica, State, UnixMillis,
    Write,
};
use serde::{Deserialize, Serialize};

/// The jobs of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Jobs {
    every_ms: BTreeMap<String, u64>,
    /// The next run of each job that is not `ready`.
    timers: Timers<String>,
    ready: VecDeque<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Op {
    Add { name: String, every_ms: u64 },
    Due { name: String },
    Done { name: String },
}

impl State for Jobs {
    type Op = Op;
    type Answer = ();

    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Add { name, every_ms } => {
                if self.every_ms.insert(name.clone(), every_ms).is_none() {
                    self.ready.push_back(name);
                }
            }
            Op::Due { name } => {
                self.timers.cancel(&name);
                self.ready.push_back(name);
            }
            Op::Done { name } => {
                self.ready.retain(|other| *other != name);
                // `write.time` is the same on every replica, unlike a clock.
                let next_run = write.time.0.saturating_add(self.every_ms[&name]);
                self.timers.set(name, UnixMillis(next_run));
            }
        }
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        let (time, name) = self.timers.first()?;
        Some((time, Op::Due { name: name.clone() }))
    }
}

pub(crate) type Node = Replica<InMemory<Jobs>>;

#[derive(Deserialize)]
struct Schedule {
    every: u64,
}

async fn add(
    node: extract::State<Node>,
    key: OwnedKey,
    Path(name): Path<String>,
    Query(Schedule { every }): Query<Schedule>,
) -> Result<(), Error> {
    let add = Op::Add {
        name,
        every_ms: every,
    };
    node.write(key.partition(), add).await?;
    Ok(())
}

pub(crate) fn app(node: &Node) -> Router {
    Router::new()
        .route("/jobs/{name}", put(add))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone())
}

/// Runs the jobs of one partition with `work`, one after the other, while this node owns it.
pub(crate) async fn run_jobs<W: Future<Output = ()>>(
    jobs: OwnedPartition<InMemory<Jobs>>,
    work: impl Fn(String) -> W,
) -> Result<(), Error> {
    while !jobs.is_releasing() {
        match jobs.read(|jobs| jobs.ready.front().cloned()).await? {
            Some(name) => {
                work(name.clone()).await;
                jobs.write(Op::Done { name }).await?;
            }
            None => jobs.changed().await,
        }
    }
    Ok(())
}

/// The work of a job. Its file lock, which all nodes share, only demonstrates that no other node
/// runs the same job.
#[allow(
    clippy::print_stdout,
    reason = "the output is the work of this example"
)]
async fn run_job(name: String, directory: PathBuf) {
    let lock = File::options()
        .create(true)
        .append(true)
        .open(directory.join(&name));
    match lock.map(|lock| lock.try_lock().map(|()| lock)) {
        Ok(Ok(_lock)) => {
            tokio::time::sleep(Duration::from_millis(20)).await;
            println!("{name} has run");
        }
        _ => println!("{name} RUNS TWICE"),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let directory = std::env::var("LOCKS").map_or_else(|_| std::env::temp_dir(), PathBuf::from);
    let work = move |name| run_job(name, directory.clone());
    let node = Replica::start(Options::from_env()?, InMemory::default()).await?;
    node.cluster().serve(app(&node));
    let run = move |jobs| run_jobs(jobs, work.clone());
    tokio::select! {
        result = node.run_until_signal() => result?,
        result = node.run_each(run) => {
            result?;
            node.shutdown().await;
        }
    }
    Ok(())
}
