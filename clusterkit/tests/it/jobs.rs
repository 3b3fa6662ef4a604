//! `run_singleton` and `run_each`: each job runs on one node, and follows its partition.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use clusterkit::id::PartitionId;
use clusterkit::options::Profile;
use clusterkit::testing::TestCluster;
use clusterkit::{ClusterKit, Owned};
use tokio::task::JoinSet;

use crate::support::{LIMIT, Nodes, wait_until};

/// The jobs that are running now, with their nodes, and the number of jobs that started while
/// another job of their partition was running.
#[derive(Default)]
struct Jobs {
    running: Mutex<Vec<(PartitionId, String)>>,
    overlaps: AtomicUsize,
}

/// Counts a job as running until it ends or is dropped.
struct Running(Arc<Jobs>, (PartitionId, String));

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.lock().unwrap().retain(|job| *job != self.1);
    }
}

impl Jobs {
    fn begin(self: Arc<Self>, job: (PartitionId, String)) -> Running {
        let mut running = self.running.lock().unwrap();
        let overlaps = running.iter().filter(|other| other.0 == job.0).count();
        self.overlaps.fetch_add(overlaps, Ordering::SeqCst);
        running.push(job.clone());
        Running(Arc::clone(&self), job)
    }

    async fn run(self: Arc<Self>, node: ClusterKit, owned: Owned) -> Result<(), String> {
        let _running = self.begin((owned.partition(), node.node_id().to_string()));
        owned.releasing().await;
        Ok(())
    }

    /// Returns whether exactly `partitions` have a job, each on its primary as `node` knows it.
    fn follow(&self, node: &ClusterKit, partitions: impl Iterator<Item = PartitionId>) -> bool {
        let primary = |id| Some((id, node.primary(id)?.id.to_string()));
        let mut running = self.running.lock().unwrap().clone();
        running.sort();
        partitions.map(primary).collect::<Option<Vec<_>>>() == Some(running)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_follow_their_partitions_through_a_network_partition_and_a_stop() {
    let cluster =
        TestCluster::start_with(3, |_, options| options.partitions(6).profile(Profile::Lan));
    let mut cluster = cluster.await.unwrap();
    let singleton = Arc::new(Jobs::default());
    let each = Arc::new(Jobs::default());
    let mut workers = JoinSet::new();
    for node in cluster.running() {
        let job_of = |jobs: &Arc<Jobs>| {
            let jobs = Arc::clone(jobs);
            let node = node.clone();
            move |owned| Arc::clone(&jobs).run(node.clone(), owned)
        };
        let node = node.clone();
        let one = job_of(&singleton);
        let all = job_of(&each);
        workers.spawn(async move {
            tokio::join!(node.run_singleton("report", one), node.run_each(all));
        });
    }
    let partition = cluster.node(1).partition(b"report");
    let follow = |node: &ClusterKit| {
        singleton.follow(node, [partition].into_iter())
            && each.follow(node, node.topology().partitions())
    };

    wait_until("all jobs run", || follow(cluster.node(1))).await;
    let first = cluster.primary(b"report").await;
    let id = cluster.node(first).node_id().to_string();
    let other = first % 3 + 1;
    let has_jobs = |jobs: &Jobs| jobs.running.lock().unwrap().iter().any(|job| job.1 == id);
    let has_moved = |node: &ClusterKit| follow(node) && !has_jobs(&singleton) && !has_jobs(&each);
    cluster.partition_network(&[first]);
    wait_until("the majority runs all jobs", || {
        has_moved(cluster.node(other))
    })
    .await;
    cluster.heal_network();
    wait_until("jobs return", || {
        has_jobs(&each) && follow(cluster.node(first))
    })
    .await;
    cluster.settled().await;
    cluster.stop(first).await;
    wait_until("the others run all jobs", || has_moved(cluster.node(other))).await;

    cluster.shutdown().await;
    tokio::time::timeout(LIMIT, workers.join_all())
        .await
        .unwrap();
    for jobs in [singleton, each] {
        assert_eq!(jobs.overlaps.load(Ordering::SeqCst), 0);
        assert_eq!(*jobs.running.lock().unwrap(), []);
    }
}

#[tokio::test]
async fn a_job_is_restarted_after_it_returns_fails_or_panics() {
    let cluster = Nodes::form(1, 4).await;
    let runs = &AtomicUsize::new(0);
    let running = cluster.nodes[0].run_singleton("report", |_| async {
        match runs.fetch_add(1, Ordering::SeqCst) {
            0 => panic!("the test asks for it"),
            1 => Err("failed"),
            _ => Ok(()),
        }
    });
    let stopping = async {
        wait_until("a fourth run", || runs.load(Ordering::SeqCst) >= 4).await;
        cluster.stop().await;
    };
    tokio::join!(running, stopping);
}
