//! [`check_upgrade`]: a rolling upgrade of the application and its rollback, in one process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit::options::Profile;
use clusterkit::testing::{Application, TestCluster};
use clusterkit::{ClusterKit, Options};
use futures_util::{FutureExt as _, TryFutureExt as _};

use crate::error::Error;
use crate::host::view::ClusterView;
use crate::replica::Replica;
use crate::store::{Store, StoreError};

const NODES: usize = 3;
const PARTITIONS: u32 = 6;

/// How many writes must be acknowledged after each restart.
const WRITES: usize = 24;

/// Much longer than a step takes, so that only a hang fails.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(5);

/// Rolls a cluster of three nodes from the `old` build of an application to the `new` one and back,
/// under writes, and compares the replicas after each direction. Every restart compacts a WAL. The
/// cluster [holds](Options::hold_version) the version of the old build.
///
/// A build is given as two functions: one starts a node, and the other returns the operation with a
/// given number. If the new build adds a field to a state, give the old build
/// [`Options::removed_field`] for it, as in a real rollback. The manual's page "Change your
/// application" has an example.
///
/// # Errors
/// A node does not start, an operation cannot be stored, the cluster takes no writes, or replicas
/// differ or stay halted.
///
/// # Panics
/// As [`TestCluster::settled`].
///
/// # Cancel safety
/// Dropping the future aborts the nodes.
pub async fn check_upgrade<Old: Store, New: Store, F, G>(
    old: (
        impl Fn(Options) -> F + Send + Sync + 'static,
        impl Fn(u64) -> Old::Op + Send + Sync + 'static,
    ),
    new: (
        impl Fn(Options) -> G + Send + Sync + 'static,
        impl Fn(u64) -> New::Op + Send + Sync + 'static,
    ),
) -> Result<(), StoreError>
where
    F: Future<Output = Result<Replica<Old>, Error>> + Send + 'static,
    G: Future<Output = Result<Replica<New>, Error>> + Send + 'static,
{
    let (start_old, old_op) = old;
    let (start_new, new_op) = new;
    let old_op = Arc::new(old_op);
    let new_op = Arc::new(new_op);
    let is_new = Arc::new(AtomicBool::new(false));
    let starts_new = Arc::clone(&is_new);
    let start = move |_, options: Options| {
        let options = options
            .partitions(PARTITIONS)
            .profile(Profile::Lan)
            .hold_version(starts_new.load(Ordering::SeqCst));
        let old_op = Arc::clone(&old_op);
        let new_op = Arc::clone(&new_op);
        if starts_new.load(Ordering::SeqCst) {
            start_new(options)
                .map_ok(|replica| Instance(Arc::new((replica, new_op))))
                .boxed()
        } else {
            start_old(options)
                .map_ok(|replica| Instance(Arc::new((replica, old_op))))
                .boxed()
        }
    };
    let mut cluster = TestCluster::start_application(NODES, start).await?;
    let numbers = AtomicU64::new(0);
    let mut roll = async || -> Result<(), StoreError> {
        is_new.fetch_not(Ordering::SeqCst);
        let mut running =
            Vec::from_iter((1..=NODES).map(|number| cluster.application(number).clone()));
        for number in 1..=NODES {
            write(&running, &numbers, WRITES).await?;
            // The handle would keep the files of the node open.
            running.remove(0);
            let restarting = async {
                cluster.stop(number).await;
                cluster.restart(number).await
            };
            tokio::select! {
                restarted = restarting => restarted?,
                written = write(&running, &numbers, usize::MAX) => written?,
            }
            // A node with a snapshot that it cannot read never becomes ready.
            if let Some(reason) = cluster.node(number).unreadable_reason() {
                return Err(reason.into());
            }
            cluster.settled().await;
            running.push(cluster.application(number).clone());
        }
        write(&running, &numbers, WRITES).await?;
        tokio::time::timeout(STEP_TIMEOUT, compare(cluster.node(1)))
            .await
            .map_err(|_| stuck("replicas stay halted", cluster.node(1)))?
    };
    let mut result = Ok(());
    for direction in ["upgrade", "rollback"] {
        if result.is_ok() {
            result = Box::pin(roll())
                .await
                .map_err(|error| format!("the {direction} fails: {}", describe(&*error)).into());
        }
    }
    let divergence = cluster.divergence().await;
    cluster.shutdown().await;
    divergence.map_or(result, |alarm| Err(alarm.into()))
}

/// Writes until `count` operations are acknowledged.
async fn write(
    nodes: &[Instance],
    numbers: &AtomicU64,
    mut count: usize,
) -> Result<(), StoreError> {
    let writing = async {
        while count > 0 {
            let number = numbers.fetch_add(1, Ordering::Relaxed);
            for (node, partition) in nodes.iter().flat_map(|node| {
                (0..PARTITIONS).map(move |partition| (node, PartitionId(partition)))
            }) {
                if node.node().ownership(partition).is_err() {
                    continue;
                }
                match node.0.write(partition, number).await {
                    Ok(()) => count = count.saturating_sub(1),
                    Err(
                        error @ (Error::Encode(_)
                        | Error::TooLarge { .. }
                        | Error::Diverging { .. }),
                    ) => {
                        return Err(error.into());
                    }
                    Err(_) => {}
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    };
    tokio::time::timeout(STEP_TIMEOUT, writing)
        .await
        .map_err(|_| stuck("the cluster takes no writes", nodes[0].node()))?
}

async fn compare(node: &ClusterKit) -> Result<(), StoreError> {
    loop {
        let comparisons = node.admin().backups().verify_replicas().await?;
        if let Some(found) = comparisons
            .iter()
            .find(|comparison| !comparison.differing().is_empty())
        {
            return Err(format!(
                "the replicas of partition {} differ: has `apply` changed without a version?",
                found.partition
            )
            .into());
        }
        if comparisons
            .iter()
            .all(|comparison| comparison.skipped.is_empty())
        {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn stuck(problem: &str, node: &ClusterKit) -> String {
    ClusterView::of(node)
        .alarms()
        .iter()
        .fold(problem.to_owned(), |text, alarm| {
            format!("{text}; {}", alarm.text)
        })
}

/// A node of either build.
#[derive(Clone)]
struct Instance(Arc<dyn Build>);

#[async_trait]
trait Build: Send + Sync {
    fn application(&self) -> &dyn Application;
    async fn write(&self, partition: PartitionId, number: u64) -> Result<(), Error>;
}

#[async_trait]
impl<S: Store, F: Fn(u64) -> S::Op + Send + Sync> Build for (Replica<S>, Arc<F>) {
    fn application(&self) -> &dyn Application {
        &self.0
    }

    async fn write(&self, partition: PartitionId, number: u64) -> Result<(), Error> {
        self.0.write(partition, self.1(number)).await.map(drop)
    }
}

#[async_trait]
impl Application for Instance {
    fn node(&self) -> &ClusterKit {
        self.0.application().node()
    }

    async fn shutdown(&self) {
        self.0.application().shutdown().await;
    }

    async fn finish_checks(&self) {
        self.0.application().finish_checks().await;
    }
}
