//! One call of a hook.
//!
//! `dispatch` makes the call when `clusterkit_core::hooks` asks for it.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use clusterkit_base::tasks::panic_message;
use clusterkit_core::control::View;
use clusterkit_core::event::{
    ChangeStage, EventKind, NodeJoined, NodeLeft, NodeRejoined, RebalanceCompleted,
    RebalanceStarted,
};
use clusterkit_core::hooks::{HookAck, HookKind};
use clusterkit_core::id::{Epoch, EventSeq, RaftId};
use clusterkit_core::time::Instant;
use futures_util::FutureExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::copying::AwaitedCopy;
use super::host::{HookSettings, Host};
use super::payload::{ClusterEvent, PartitionChange};
use super::{HookResult, Subscriber};

/// The timeout of a hook about nodes or the cluster. These hooks need one, because each of them
/// waits for the previous one.
const NODE_HOOK_LIMIT: Duration = Duration::from_secs(60);

/// The data that the dispatcher and all calls share.
pub(super) struct Context {
    pub(super) subscriber: Arc<dyn Subscriber>,
    pub(super) me: RaftId,
    pub(super) host: Host,
    pub(super) settings: HookSettings,
    pub(super) views: watch::Receiver<Option<Arc<View>>>,
    /// The last event up to which nothing has to be delivered after a restart.
    pub(super) cursor: Arc<AtomicU64>,
    pub(super) stop: CancellationToken,
}

/// How one call ended.
pub(super) enum Called {
    Ok,
    /// The copy is complete, and the primary of this epoch has admitted the new replica.
    Admitted(Epoch),
    /// The application acknowledges later.
    Later(Box<AwaitedCopy>),
    Err(String),
    Panicked(String),
    Cancelled,
    Stopped,
}

impl fmt::Display for Called {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ok | Self::Admitted(_) | Self::Later(_) => f.write_str("none"),
            Self::Err(error) => f.write_str(error),
            Self::Panicked(panic) => write!(f, "panicked: {panic}"),
            Self::Cancelled => f.write_str("its stage has ended"),
            Self::Stopped => f.write_str("this node is shutting down"),
        }
    }
}

/// One call of a hook.
#[derive(Clone)]
pub(super) struct HookCall {
    pub(super) seq: EventSeq,
    pub(super) event: ClusterEvent,
    /// Cancelled when the copy that the call asks for is not needed any more.
    pub(super) cancelled: CancellationToken,
    begun_at: Instant,
    /// Covers everything that the application does for this call.
    pub(super) span: Span,
}

impl HookCall {
    pub(super) fn new(seq: EventSeq, event: ClusterEvent, now: Instant) -> Self {
        let span = if event.asks_for_copy() {
            tracing::info_span!("move", about = %event.about())
        } else {
            tracing::info_span!("hook", hook = event.hook(), about = %event.about())
        };
        Self {
            seq,
            cancelled: CancellationToken::new(),
            begun_at: now,
            span,
            event,
        }
    }

    /// Records the duration and outcome of the call, if the application has such a hook.
    pub(super) fn measure(&self, called: &Called, context: &Context) {
        let Some(hook) = self.event.kind() else {
            return;
        };
        if !context.subscriber.handles(hook) {
            return;
        }
        let host = &context.host;
        let took = host.clock.now().saturating_since(self.begun_at);
        let labels = [("hook", hook.as_str())];
        host.measured.hooks.record(&labels, took);
        if self.event.asks_for_copy() {
            let result = match called {
                Called::Ok | Called::Admitted(_) => "ok",
                Called::Cancelled => "cancelled",
                _ => "failed",
            };
            host.measured.copy_ended(result, took);
        }
    }

    /// Calls the hook.
    pub(super) async fn run(mut self, context: &Context) -> Called {
        let copy = self.begin_copy(context);
        let Some(called) = self.cancelled.run_until_cancelled(self.call(context)).await else {
            return Called::Cancelled;
        };
        match copy {
            Some(copy) if matches!(called, Called::Ok) && copy.is_left_for_later() => {
                Called::Later(Box::new(copy))
            }
            _ => called,
        }
    }

    /// If the call requests a copy, lets the application acknowledge it after the hook has
    /// returned.
    fn begin_copy(&mut self, context: &Context) -> Option<AwaitedCopy> {
        let ClusterEvent::PartitionChanged(change) = &mut self.event else {
            return None;
        };
        let open = (change.partition, change.stage_id);
        if !asks_for_copy(change) {
            return None;
        }
        let views = context.views.clone();
        let copies = Arc::clone(&context.host.copies);
        let (partition, stage) = open;
        let copy = AwaitedCopy::new(context.me, partition, stage, views, copies);
        change.copy = Some(Arc::clone(&copy.call));
        Some(copy)
    }

    /// Waits for the acknowledgement that the application gives after the hook has returned.
    pub(super) async fn wait(self, mut copy: AwaitedCopy, context: &Context) -> Called {
        tokio::select! {
            biased;
            () = context.stop.cancelled() => Called::Stopped,
            () = self.cancelled.cancelled() => Called::Cancelled,
            said = &mut copy.answer => match said {
                Ok(Ok(None)) => Called::Ok,
                Ok(Ok(Some(epoch))) => Called::Admitted(epoch),
                Ok(Err(reason)) => Called::Err(reason),
                Err(_) => Called::Err(String::from("the copy was dropped without an \
                    acknowledgement")),
            },
        }
    }

    async fn call(&self, context: &Context) -> Called {
        if let ClusterEvent::PartitionChanged(change) = &self.event {
            if change.local && change.stage == ChangeStage::Releasing {
                context.host.guards.ended_on(change.partition).await;
            }
            if !context.subscriber.handles(HookKind::PartitionChange) {
                return Called::Ok;
            }
        }
        let called = invoke(&*context.subscriber, &self.event);
        let called = AssertUnwindSafe(called).catch_unwind();
        let limit = match self.event {
            ClusterEvent::PartitionChanged(_) => Duration::MAX,
            _ => NODE_HOOK_LIMIT,
        };
        match tokio::time::timeout(limit, called).await {
            Ok(Ok(Ok(()))) => Called::Ok,
            Ok(Ok(Err(error))) => Called::Err(error.to_string()),
            Ok(Err(panic)) => Called::Panicked(panic_message(panic.as_ref())),
            Err(_) => Called::Err(format!("it took longer than {limit:?}")),
        }
    }
}

async fn invoke(subscriber: &dyn Subscriber, event: &ClusterEvent) -> HookResult {
    let event = match event {
        ClusterEvent::PartitionChanged(change) => {
            return subscriber.on_partition_change(change.clone()).await;
        }
        ClusterEvent::Missed(missed) => return subscriber.on_events_missed(*missed).await,
        ClusterEvent::Committed(event) => event,
    };
    match event.kind.clone() {
        EventKind::NodeJoined(details) => subscriber.on_node_join(event.with(details)).await,
        EventKind::NodeRejoined(details) => subscriber.on_node_rejoin(event.with(details)).await,
        EventKind::NodeLeft(details) => subscriber.on_node_leave(event.with(details)).await,
        EventKind::RebalanceStarted(details) => {
            subscriber.on_rebalance_start(event.with(details)).await
        }
        EventKind::RebalanceCompleted(details) => {
            subscriber.on_rebalance_complete(event.with(details)).await
        }
        EventKind::ClusterHealthChanged(details) => {
            subscriber.on_health_change(event.with(details)).await
        }
        EventKind::PartitionLost(details) => {
            subscriber.on_partition_lost(event.with(details)).await
        }
        _ => Ok(()),
    }
}

impl ClusterEvent {
    /// Returns the hook that receives this event.
    fn kind(&self) -> Option<HookKind> {
        match self {
            Self::PartitionChanged(_) => Some(HookKind::PartitionChange),
            Self::Committed(event) => HookKind::of(&event.kind),
            Self::Missed(_) => Some(HookKind::EventsMissed),
        }
    }

    /// Returns the name of the hook that receives this event, for the log.
    pub(super) fn hook(&self) -> &'static str {
        self.kind().map_or("none", HookKind::as_str)
    }

    fn asks_for_copy(&self) -> bool {
        matches!(self, Self::PartitionChanged(change) if asks_for_copy(change))
    }

    /// Returns the ids in the event, for the log.
    pub(super) const fn about(&self) -> impl fmt::Display + '_ {
        About(self)
    }
}

/// Returns whether `change` asks this node to copy the partition.
fn asks_for_copy(change: &PartitionChange) -> bool {
    change.local && HookAck::to(change.stage) == Some(HookAck::Synced)
}

/// The ids in an event, for the log.
struct About<'a>(&'a ClusterEvent);

impl fmt::Display for About<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = match self.0 {
            ClusterEvent::PartitionChanged(change) => {
                let partition = change.partition;
                let stage = change.stage;
                let id = change.stage_id;
                let node = &change.target.id;
                return write!(f, "partition {partition}, {stage:?} {id} of node `{node}`");
            }
            ClusterEvent::Missed(missed) => {
                return write!(f, "events {} to {}", missed.from, missed.to);
            }
            ClusterEvent::Committed(event) => event,
        };
        match &event.kind {
            EventKind::NodeJoined(NodeJoined { node, .. })
            | EventKind::NodeRejoined(NodeRejoined { node, .. })
            | EventKind::NodeLeft(NodeLeft { node, .. }) => write!(f, "node `{}`", node.id),
            EventKind::RebalanceStarted(RebalanceStarted { plan, .. })
            | EventKind::RebalanceCompleted(RebalanceCompleted { plan, .. }) => {
                write!(f, "plan {plan}")
            }
            EventKind::PartitionLost(lost) => write!(f, "partition {}", lost.partition),
            kind => f.write_str(kind.name()),
        }
    }
}
