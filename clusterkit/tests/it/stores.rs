//! Tests of applications that set their store: the reaction of the cluster to a store that is lost
//! or old.

use std::io;
use std::sync::{Arc, Mutex};

use clusterkit::error::describe;
use clusterkit::event::{ChangeStage, EventKind};
use clusterkit::hooks::ClusterEvent;
use clusterkit::id::PartitionId;
use clusterkit::options::ProgramStore;
use clusterkit::{ClusterKit, Hooks, Options};
use tokio::sync::RwLock;

use crate::support::{Nodes, is_settled, wait_until};

/// A store of which only the label matters.
#[derive(Clone, Default)]
pub(crate) struct Labelled(Arc<Mutex<Option<String>>>);

impl ProgramStore for Labelled {
    fn read_label(&self) -> io::Result<Option<String>> {
        Ok(self.0.lock().unwrap().clone())
    }

    fn write_label(&self, label: &str) -> io::Result<()> {
        *self.0.lock().unwrap() = Some(label.to_owned());
        Ok(())
    }
}

/// Returns hooks that note which partitions the node was asked to copy, and whether it needs only
/// later writes. The hooks do not return while `gate` is locked.
fn noting(asked: &Arc<Mutex<Vec<(PartitionId, bool)>>>, gate: &Arc<RwLock<()>>) -> Hooks {
    let asked = Arc::clone(asked);
    let gate = Arc::clone(gate);
    Hooks::new().on_partition_change(move |change| {
        if change.local && change.stage == ChangeStage::Syncing {
            let note = (change.partition, change.behind_since.is_some());
            asked.lock().unwrap().push(note);
        }
        let gate = Arc::clone(&gate);
        async move {
            drop(gate.read().await);
            Ok(())
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_store_is_lost_or_old_copies_all_its_partitions_again() {
    let mut cluster = Nodes::none();
    let stores: Vec<Labelled> = (0..3).map(|_| Labelled::default()).collect();
    for (number, store) in (1..).zip(&stores) {
        let told = |options: Options| {
            let hooks = noting(&Arc::default(), &Arc::default());
            options
                .partitions(8)
                .expect(3)
                .store(store.clone())
                .hooks(hooks)
        };
        cluster.add(&format!("node-{number}"), told).await.unwrap();
    }
    cluster.settled().await;
    let first = stores[1].0.lock().unwrap().clone();
    // Each round has the label that the process finds, and whether the process needs only later
    // writes.
    for (found, delta) in [(None, true), (Some(None), false), (Some(first), false)] {
        let stopped = cluster.nodes.remove(1);
        let address = stopped.address().to_owned();
        stopped.shutdown().await;
        drop(stopped);
        if let Some(found) = found {
            *stores[1].0.lock().unwrap() = found;
        }
        let asked = Arc::default();
        let again = Options::new("node-2", address)
            .data_dir(cluster.dir(1))
            .store(stores[1].clone())
            .hooks(noting(&asked, &Arc::default()));
        cluster
            .nodes
            .insert(1, ClusterKit::start(again).await.unwrap());
        wait_until("every node is in sync again", || {
            cluster.nodes.iter().all(|node| is_settled(node, 3))
        })
        .await;
        let asked = asked.lock().unwrap().clone();
        assert!(
            asked.iter().all(|&(_, enough)| enough == delta),
            "{asked:?}"
        );
        assert!(delta || asked.len() >= 8, "{asked:?}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_reports_a_damaged_copy_is_asked_to_copy_it_again() {
    let mut cluster = Nodes::none();
    let asked = Arc::default();
    let gate = Arc::<RwLock<()>>::default();
    for number in 1..=3 {
        let noted = |options: Options| {
            options
                .partitions(8)
                .expect(3)
                .stateless()
                .hooks(noting(&asked, &gate))
        };
        cluster.add(&format!("node-{number}"), noted).await.unwrap();
    }
    cluster.settled().await;
    let mut events = cluster.nodes[0].events();
    let partition = PartitionId(3);
    let primary = cluster.nodes[0].primary(partition).unwrap();
    let node = cluster
        .nodes
        .iter()
        .find(|node| *node.node_id() == primary.id);
    let node = node.unwrap();
    // After its copy, the node may be the primary again.
    let locked = gate.write().await;
    node.report_lost(&[partition]).await.unwrap();
    let successor = node.primary(partition).unwrap();
    drop(locked);
    assert_ne!(
        successor.id, primary.id,
        "it is not the primary any more when the call returns"
    );
    let told = loop {
        match events.next().await.unwrap() {
            ClusterEvent::PartitionChanged(change) if change.stage == ChangeStage::Syncing => {
                break change;
            }
            ClusterEvent::Committed(event) => {
                let lost = matches!(event.kind, EventKind::PartitionLost(_));
                assert!(!lost, "{event:?}");
            }
            _ => {}
        }
    };
    assert_eq!((told.partition, &told.target.id), (partition, &primary.id));
    wait_until("it is in sync again", || {
        cluster.nodes.iter().all(|node| is_settled(node, 3))
    })
    .await;
    assert!(asked.lock().unwrap().contains(&(partition, false)));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_and_its_hook_start_only_together_and_keep_two_copies() {
    let hooks = || noting(&Arc::default(), &Arc::default());
    let mut cluster = Nodes::none();
    let refused = cluster.add("a", |options| options.hooks(hooks())).await;
    assert!(describe(&refused.unwrap_err()).contains("call `Options::store`"));
    let refused = cluster
        .add("a", |options| options.store(Labelled::default()))
        .await;
    assert!(describe(&refused.unwrap_err()).contains("move without their data"));
    let both = |options: Options| options.store(Labelled::default()).hooks(hooks());
    cluster.add("a", both).await.unwrap();
    assert_eq!(cluster.nodes[0].log_view().state.config().min_in_sync, 2);
    cluster.stop().await;
}
