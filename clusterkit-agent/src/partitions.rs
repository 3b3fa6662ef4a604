//! [`Partitions`]: hands each partition that this node owns to the application, and takes it back.
//!
//! One task for each partition holds a [`Delegation`] from before the hook `acquired` until the
//! application has stopped its work. That is the case when the application has responded to
//! `release` or has exited, or when the last deadline that it was given has passed.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use clusterkit::ClusterKit;
use clusterkit::cluster::Instant;
use clusterkit::delegation::Delegation;
use clusterkit::event::ChangeStage;
use clusterkit::hooks::{HookResult, PartitionChange};
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_objects::Objects;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::json;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::application::{Application, Run};
use crate::hooks::{GiveUp, HttpHooks, Outcome, describe};

pub(crate) struct Partitions {
    pub(crate) node: ClusterKit,
    pub(crate) application: Arc<Application>,
    pub(crate) hooks: HttpHooks,
    /// The durable objects, if the agent runs with `--state`.
    pub(crate) objects: Option<Objects>,
    /// When the application last renewed a lock that it has held for too long.
    pub(crate) overdue_lock_at: watch::Sender<Option<Instant>>,
    slots: Vec<Slot>,
    /// Notified when the application has acquired a partition, or must release one.
    pub(crate) changes: watch::Sender<()>,
}

/// The extractor through which the handlers in `api` get the partitions.
pub(crate) type Agent = axum::extract::State<Arc<Partitions>>;

#[derive(Default)]
struct Slot {
    /// Held during a hook, and from `acquired` to the end of `release`.
    turn: Mutex<()>,
    /// Set from the success of `acquired` to the start of `release`.
    acquired: watch::Sender<Option<(Arc<Delegation>, Arc<Run>)>>,
    /// The latest time until which the application was told that it may work, in nanoseconds.
    promised: AtomicU64,
    /// The run whose last `release` has failed, and which may therefore still have outdated state.
    unreleased: watch::Sender<Weak<Run>>,
}

impl Partitions {
    pub(crate) fn new(
        node: &ClusterKit,
        application: &Arc<Application>,
        hooks: HttpHooks,
        objects: Option<Objects>,
    ) -> Self {
        Self {
            node: node.clone(),
            application: Arc::clone(application),
            hooks,
            objects,
            overdue_lock_at: watch::Sender::new(None),
            slots: Vec::from_iter(node.topology().partitions().map(|_| Slot::default())),
            changes: watch::Sender::new(()),
        }
    }

    /// Follows the ownership of all partitions until the node stops. If `had_other_agent` is set,
    /// the application may still believe that it owns partitions from an earlier agent.
    pub(crate) async fn run(self: Arc<Self>, had_other_agent: bool) {
        let partitions = Vec::from_iter(self.node.topology().partitions());
        if had_other_agent && let Ok(run) = self.application.current() {
            let release = async |partition: &PartitionId| {
                let _turn = self.slots[partition.index()].turn.lock().await;
                self.release_lost(&run, *partition, None).await
            };
            join_all(partitions.iter().map(release)).await;
        }
        if self.hooks.is_required("release") {
            self.find_release().await;
        }
        let mut tasks = JoinSet::new();
        for partition in partitions {
            tasks.spawn(Arc::clone(&self).follow(partition));
        }
        tasks.join_all().await;
    }

    /// Waits until the application has the hook `release`. Otherwise a missing hook would be
    /// noticed only when a partition returns to this node.
    async fn find_release(&self) {
        let body = json!({ "partition": 0, "token": null, "lost": true });
        let _turn = self.slots[0].turn.lock().await;
        loop {
            self.application.running().await;
            if let Ok(run) = self.application.current() {
                tokio::select! {
                    () = run.ended() => {}
                    _ = self.hooks.retry(&run, "release", &body, GiveUp::WhenFound) => return,
                }
            }
        }
    }

    async fn follow(self: Arc<Self>, partition: PartitionId) {
        while let Some(delegation) = self.node.delegate(partition).await {
            match self.application.current() {
                Ok(run) => self.lend(Arc::new(delegation), run).await,
                Err(_) => {
                    drop(delegation);
                    self.application.running().await;
                }
            }
        }
    }

    /// Lets `run` own a partition, until the ownership or the run ends.
    async fn lend(&self, delegation: Arc<Delegation>, run: Arc<Run>) {
        let partition = delegation.partition();
        let token = delegation.epoch();
        let slot = &self.slots[partition.index()];
        let mut turn = None;
        let loan = self
            .objects
            .as_ref()
            .map(|objects| objects.lend(&delegation));
        let serving = async {
            turn = Some(slot.turn.lock().await);
            let is_unreleased = slot.unreleased.borrow().as_ptr() == Arc::as_ptr(&run);
            if is_unreleased {
                let body = json!({ "partition": partition, "token": null, "lost": true });
                self.hooks
                    .retry(&run, "release", &body, GiveUp::Never)
                    .await;
            }
            let body = json!({ "partition": partition, "token": token });
            self.hooks
                .retry(&run, "acquired", &body, GiveUp::Never)
                .await;
            slot.acquired
                .send_replace(Some((Arc::clone(&delegation), Arc::clone(&run))));
            self.changes.send_replace(());
            pending().await
        };
        let is_planned = tokio::select! {
            biased;
            () = run.ended() => false,
            () = delegation.lost() => false,
            () = delegation.releasing() => true,
            never = serving => never,
        };
        slot.acquired.send_replace(None);
        self.changes.send_replace(());
        if turn.is_none() {
            return;
        }

        let body = json!({ "partition": partition, "token": token, "lost": false });
        let outcome = if is_planned {
            tokio::select! {
                biased;
                () = run.ended() => None,
                () = delegation.lost() => None,
                outcome = self.hooks.retry(&run, "release", &body, GiveUp::Never) => outcome,
            }
        } else {
            None
        };
        // The locks are not handed over if the process has ended: their holders are gone, and would
        // only keep other callers waiting.
        if let Some(loan) = loan.filter(|_| !run.has_ended()) {
            loan.hand_over().await;
        }
        let released = async {
            match outcome {
                Some(outcome) => outcome == Outcome::Done,
                None => self.release_lost(&run, partition, Some(token)).await,
            }
        };
        let released = released.shared();
        let promised = Instant::from_nanos(slot.promised.load(Ordering::SeqCst));
        let left = promised.saturating_since(self.node.now());
        if !left.is_zero() {
            tokio::select! {
                true = released.clone() => {}
                () = self.application.exited() => {}
                () = sleep(left) => {}
            }
        }
        drop(delegation);
        // If the application hangs, the next hook of this partition waits for it. Other nodes do
        // not wait, because the delegation has been dropped.
        let is_outdated = !released.await && self.hooks.is_required("release");
        slot.unreleased.send_replace(if is_outdated {
            Arc::downgrade(&run)
        } else {
            Weak::new()
        });
    }

    /// Tells `run` that another node may own `partition` already. Returns whether it has confirmed
    /// the end of its work.
    async fn release_lost(&self, run: &Run, partition: PartitionId, token: Option<Epoch>) -> bool {
        let body = json!({ "partition": partition, "token": token, "lost": true });
        tokio::select! {
            biased;
            () = run.ended() => false,
            outcome = self.hooks.retry(run, "release", &body, GiveUp::WhenAlive(&self.node)) => {
                outcome == Some(Outcome::Done)
            }
        }
    }

    /// Returns the run that has acquired `partition` with `token`.
    pub(crate) fn owner(&self, partition: PartitionId, token: Epoch) -> Option<Arc<Run>> {
        let acquired = self.slots[partition.index()].acquired.borrow();
        let (_, run) = acquired.as_ref().filter(|owner| owner.0.epoch() == token)?;
        Some(Arc::clone(run))
    }

    /// Waits until a run has acquired `partition` with `token`, and returns that
    /// [`owner`](Self::owner).
    pub(crate) async fn acquired(&self, partition: PartitionId, token: Epoch) -> Arc<Run> {
        let mut changes = self.slots[partition.index()].acquired.subscribe();
        loop {
            if let Some(run) = self.owner(partition, token) {
                return run;
            }
            let _ = changes.changed().await;
        }
    }

    /// Returns the fencing token of each acquired partition, and a time before which no other node
    /// will own any of them.
    pub(crate) fn promise(&self) -> (BTreeMap<usize, Epoch>, Option<Instant>) {
        let mut tokens = BTreeMap::new();
        let mut earliest = None;
        for (partition, slot) in self.slots.iter().enumerate() {
            // The promise is recorded under the lock of the channel, so that `lend` is sure to see
            // it.
            if let Some((delegation, _)) = &*slot.acquired.borrow()
                && let Some(until) = delegation.valid_until()
            {
                slot.promised.fetch_max(until.as_nanos(), Ordering::SeqCst);
                tokens.insert(partition, delegation.epoch());
                earliest = Some(until.min(earliest.unwrap_or(until)));
            }
        }
        (tokens, earliest)
    }

    /// The node's partition hook, which tells the application to copy or delete a partition. The
    /// node retries it after a failure.
    pub(crate) async fn on_change(&self, change: PartitionChange) -> HookResult {
        let partition = change.partition;
        let (name, body) = match change.stage {
            _ if !change.local || self.hooks.prefix.is_none() => return Ok(()),
            ChangeStage::Syncing => {
                let sources = Vec::from_iter(change.sources.iter().map(|source| describe(source)));
                let body = json!({ "partition": partition, "sources": sources,
                    "behind_since": change.behind_since });
                ("copy", body)
            }
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                ("delete", json!({ "partition": partition }))
            }
            ChangeStage::Releasing | ChangeStage::Switched => return Ok(()),
        };
        let _turn = tokio::select! {
            biased;
            // If all other replicas were lost, this node can be the primary again. The deletion is
            // then outdated, because the data is in use.
            () = self.until_primary(partition), if name == "delete" => return Ok(()),
            turn = self.slots[partition.index()].turn.lock() => turn,
        };
        let run = self
            .application
            .current()
            .map_err(|problem| problem.message)?;
        let called = self.hooks.call(&run, name, &body).await;
        called.map_err(|error| format!("{error:#}"))?;
        Ok(())
    }

    async fn until_primary(&self, partition: PartitionId) {
        let mut topology = self.node.topology();
        while !topology.is_primary(partition) {
            topology = self.node.changed(topology.epoch()).await;
        }
    }
}
