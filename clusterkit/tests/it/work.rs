//! Work that only the owner of a partition does: it ends before another node takes over, and never
//! runs twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::error::GuardError;
use clusterkit::id::PartitionId;
use clusterkit::ownership::NoToken;
use tokio::task::JoinSet;

use crate::support::{LIMIT, Nodes, wait_until, work_for};

/// Returns a partition that `node` owns.
pub(crate) async fn owned(node: &ClusterKit) -> PartitionId {
    let partitions = node.topology().partitions().collect::<Vec<_>>();
    let find = || partitions.iter().find(|at| node.ownership(**at).is_ok());
    wait_until("the node owns a partition", || find().is_some()).await;
    *find().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_lets_guarded_writes_end_before_another_node_takes_over() {
    let mut cluster = Nodes::steady(3, 16).await;
    let node = cluster.nodes.remove(2);
    let partition = owned(&node).await;
    let others = &cluster.nodes;
    let is_taken = || {
        others
            .iter()
            .any(|other| other.ownership(partition).is_ok())
    };
    let (begun, stopping) = tokio::sync::oneshot::channel();
    let write = node.guard(partition, async |_| {
        begun.send(()).unwrap();
        // Longer than a handover takes without a write.
        work_for(Duration::from_millis(500)).await;
        assert!(!is_taken(), "another node owns it during the write");
    });
    let stop = async {
        stopping.await.unwrap();
        node.shutdown().await;
    };
    let (written, ()) = tokio::join!(write, stop);
    assert_eq!(written, Ok(()));
    wait_until("another node owns it", is_taken).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guarded_write_outlasts_a_move_that_changes_only_followers() {
    let cluster = Nodes::steady(2, 2).await;
    let node = &cluster.nodes[0];
    let partition = owned(node).await;
    let write = node.guard(partition, async |token| {
        node.admin().set_replication_factor(1).await.unwrap();
        let has_switched = || node.topology().members(partition).count() == 1;
        wait_until("the follower is removed", has_switched).await;
        let nested = node.guard(partition, async |nested| nested.epoch()).await;
        assert_eq!(nested, Ok(token.epoch()));
    });
    assert_eq!(write.await, Ok(()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_work_waits_while_another_node_takes_over() {
    let cluster = Nodes::steady(3, 16).await;
    let node = &cluster.nodes[2];
    let partition = owned(node).await;
    let ended = AtomicBool::new(false);
    let (releasing, has_begun) = tokio::sync::oneshot::channel();
    let (refused, is_refused) = tokio::sync::oneshot::channel();
    let job = node.run_while_owned(partition, async |owned| {
        assert!(!owned.is_releasing());
        owned.releasing().await;
        releasing.send(()).unwrap();
        is_refused.await.unwrap();
        // A write that is nested in the job is part of the job. If it waited for the next
        // ownership, it would wait forever.
        assert_eq!(node.guard(partition, async |_| 7).await, Ok(7));
        ended.store(true, Ordering::SeqCst);
    });
    let new_work = async {
        has_begun.await.unwrap();
        let reason = NoToken::HandingOver { partition };
        let answer = node.guard(partition, async |_| ()).await;
        assert_eq!(answer, Err(GuardError::NotOwner(reason)));
        refused.send(()).unwrap();
    };
    let handover = node.admin().handover(node.node_id(), true);
    let (done, (), asked) = tokio::join!(job, new_work, handover);
    asked.unwrap();
    assert_eq!(done, Ok(()));
    wait_until("another node owns it", || {
        let mut others = cluster.nodes[..2].iter();
        others.any(|other| other.ownership(partition).is_ok())
    })
    .await;
    assert!(ended.load(Ordering::SeqCst));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_learns_that_its_node_stops_although_no_other_node_can_take_over() {
    let mut cluster = Nodes::form(1, 4).await;
    let node = cluster.nodes.remove(0);
    let partition = owned(&node).await;
    let (begun, stopping) = tokio::sync::oneshot::channel();
    let job = node.run_while_owned(partition, async |owned| {
        begun.send(()).unwrap();
        owned.releasing().await;
        owned.is_releasing()
    });
    let stop = async {
        stopping.await.unwrap();
        node.shutdown().await;
    };
    let (ended, ()) = tokio::join!(job, stop);
    assert_eq!(ended, Ok(true));
}

/// What the jobs of all nodes have seen.
#[derive(Default)]
struct Jobs {
    busy: Vec<AtomicBool>,
    done: AtomicUsize,
    lost: AtomicUsize,
    overlaps: AtomicUsize,
    is_over: AtomicBool,
}

/// Marks a partition as free again, also if the job is dropped.
struct Busy<'a>(&'a AtomicBool);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

impl Jobs {
    /// Runs one short job after another on `partition` while `node` owns it.
    async fn run(self: Arc<Self>, node: ClusterKit, partition: PartitionId) {
        let busy = &self.busy[partition.index()];
        while !self.is_over.load(Ordering::SeqCst) {
            let job = node.run_while_owned(partition, async |_| {
                let overlaps = busy.swap(true, Ordering::SeqCst);
                self.overlaps
                    .fetch_add(usize::from(overlaps), Ordering::SeqCst);
                let _busy = Busy(busy);
                work_for(Duration::from_millis(20)).await;
            });
            match job.await {
                Ok(()) => drop(self.done.fetch_add(1, Ordering::SeqCst)),
                Err(GuardError::Lost(_)) => drop(self.lost.fetch_add(1, Ordering::SeqCst)),
                Err(_) => work_for(Duration::from_millis(5)).await,
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_changes_interrupt_no_job_and_no_two_jobs_of_a_partition_overlap() {
    let cluster = Nodes::steady(4, 16).await;
    let jobs = Arc::new(Jobs {
        busy: (0..16).map(|_| AtomicBool::new(false)).collect(),
        ..Jobs::default()
    });
    let mut workers = JoinSet::new();
    for node in &cluster.nodes {
        for partition in node.topology().partitions() {
            workers.spawn(Arc::clone(&jobs).run(node.clone(), partition));
        }
    }
    let (first, rest) = cluster.nodes.split_first().unwrap();
    for node in rest.iter().chain(rest) {
        let leads = || {
            let topology = first.topology();
            let mut partitions = topology.partitions();
            partitions.any(|at| {
                topology
                    .primary(at)
                    .is_some_and(|primary| primary.id == *node.node_id())
            })
        };
        first.admin().handover(node.node_id(), true).await.unwrap();
        wait_until("the node has handed over its roles", || !leads()).await;
        first.admin().cancel_intent(node.node_id()).await.unwrap();
        wait_until("the node has its roles back", leads).await;
    }
    first.wait_settled(LIMIT).await.unwrap();
    // A graceful shutdown is a planned change, too.
    rest[0].shutdown().await;
    let done = jobs.done.load(Ordering::SeqCst);
    wait_until("jobs go on", || {
        jobs.done.load(Ordering::SeqCst) > done + 100
    })
    .await;
    jobs.is_over.store(true, Ordering::SeqCst);
    workers.join_all().await;
    let count = |counter: &AtomicUsize| counter.load(Ordering::SeqCst);
    assert_eq!((count(&jobs.overlaps), count(&jobs.lost)), (0, 0));
    cluster.stop().await;
}
