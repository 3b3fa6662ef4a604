//! Passes the changes of the cluster to the parts of the engine: new assignments, and the hooks for
//! catch-up, deletion and handover.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use clusterkit::error::StartError;
use clusterkit::event::{
    ChangeStage, Event, NodeJoined, NodeLeft, NodeRejoined, PartitionLost, RebalanceCompleted,
    RebalanceStarted,
};
use clusterkit::hooks::{
    EventsMissed, HealthChange, HookKind, HookResult, PartitionChange, Subscriber,
};
use clusterkit::{ClusterKit, Options};
use clusterkit_http::api::backup::RESTORE_KEY;

use crate::backup::{self, BackupHandler};
use crate::engine::Engine;
use crate::engine::queries::QueryHandler;
use crate::host::{STOPPED, WAIT_TIMEOUT};
use crate::net::envelope::PROTOCOL;
use crate::net::outbox::Offer;
use crate::net::queries;
use crate::partitions::Notice;
use crate::replication::discard::Reason;
use crate::replication::handlers::RequestHandler;

impl Engine {
    /// Starts the node on which this engine runs.
    pub(super) async fn start_node(self: &Arc<Self>, options: Options) -> Result<(), StartError> {
        // The engine owns the node. With a strong handle in the node, the store would never be
        // dropped.
        let engine = Arc::downgrade(self);
        let receiver = Arc::downgrade(self);
        let options = options
            .streams(move |stream| {
                // The peer opens the stream again when this node has loaded its replicas.
                if let Some(engine) = receiver.upgrade().filter(|engine| engine.host.is_open()) {
                    let peer = stream.peer;
                    engine.peers.offer(peer, Offer::Stream(Box::new(stream)));
                }
            })
            .wrap_hooks(|application| ReplicationHooks {
                engine,
                application,
            })
            .answer(PROTOCOL, RequestHandler(Arc::downgrade(&self.replication)))
            .answer(
                backup::PROTOCOL,
                BackupHandler(Arc::downgrade(&self.backups)),
            )
            .answer(queries::PROTOCOL, QueryHandler(Arc::downgrade(self)))
            .snapshots(BackupHandler(Arc::downgrade(&self.backups)));
        self.host.attach(ClusterKit::start(options).await?);
        Ok(())
    }

    /// Updates each replica whose record in the cluster state has changed.
    pub(super) async fn watch_assignments(self: Arc<Self>) {
        let mut view = self.host.view();
        self.partitions.update_all();
        self.backups.report_restore(false, view.awaits_restore());
        loop {
            let next = view.next(Some(RESTORE_KEY)).await;
            self.backups.cancel_jobs_for_restore();
            self.backups
                .report_restore(view.awaits_restore(), next.awaits_restore());
            self.partitions.update_changed(&view, &next);
            // A follower that is about to stop must learn the commit index, or its next build would
            // apply the last entries.
            if next.has_stopping_node() {
                self.partitions.tick_active(Notice::Now, |_, _| ());
            }
            view = next;
        }
    }
}

/// Handles the partition changes of this node, and forwards every hook to the application's
/// subscriber.
struct ReplicationHooks {
    engine: Weak<Engine>,
    application: Arc<dyn Subscriber>,
}

impl ReplicationHooks {
    async fn handle_change(&self, change: &PartitionChange) -> HookResult {
        let engine = &self.engine.upgrade().ok_or(STOPPED)?;
        engine.host.started().await;
        let partitions = &engine.partitions;
        match change.stage {
            ChangeStage::Syncing => {
                let copying = change.later()?;
                let catching_up = Arc::clone(&engine.replication).catch_up(copying);
                engine.host.spawn("catch_up", catching_up);
            }
            ChangeStage::Cleanup | ChangeStage::Reverted => {
                // If the primary cannot tell yet whether it has all writes, the replica is deleted
                // later, as an orphan.
                let discarding = engine
                    .replication
                    .discard(change.partition, Reason::MovedAway);
                if let Ok(discarded) = discarding.await {
                    discarded.delete(|| true).await?;
                }
            }
            // Writes have ended before this call, but the followers may still lack the writes that
            // used `Ack::Primary`.
            ChangeStage::Releasing => {
                let replicated = partitions.wait_for(change.partition, WAIT_TIMEOUT, |local| {
                    (local.replica.is_fully_replicated() && !local.replica.needs_leaving_members())
                        .then_some(())
                });
                replicated.await.ok_or("the followers still lack entries")?;
                engine.replication.await_successor(change.partition).await;
            }
            ChangeStage::Switched => {}
        }
        Ok(())
    }
}

#[async_trait]
impl Subscriber for ReplicationHooks {
    fn handles(&self, hook: HookKind) -> bool {
        hook == HookKind::PartitionChange || self.application.handles(hook)
    }

    fn observes_partitions(&self) -> bool {
        self.application.handles(HookKind::PartitionChange)
    }

    fn moves_data(&self) -> bool {
        false
    }

    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        if change.local {
            self.handle_change(&change).await?;
        }
        if self.application.handles(HookKind::PartitionChange) {
            self.application.on_partition_change(change).await
        } else {
            Ok(())
        }
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        self.application.on_node_join(joined).await
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        self.application.on_node_rejoin(rejoined).await
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        self.application.on_node_leave(left).await
    }

    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        self.application.on_rebalance_start(started).await
    }

    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        self.application.on_rebalance_complete(completed).await
    }

    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        self.application.on_health_change(change).await
    }

    async fn on_partition_lost(&self, lost: Event<PartitionLost>) -> HookResult {
        self.application.on_partition_lost(lost).await
    }

    async fn on_events_missed(&self, missed: EventsMissed) -> HookResult {
        self.application.on_events_missed(missed).await
    }
}
