//! [`Hooks`]: a [`Subscriber`] that is made of closures, and the result of a hook.

use std::error::Error;
use std::fmt;
use std::future::Future;
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_core::event::{
    Event, NodeJoined, NodeLeft, NodeRejoined, PartitionLost, RebalanceCompleted, RebalanceStarted,
};
use clusterkit_core::hooks::HookKind;
use futures_util::future::BoxFuture;

use super::payload::{HealthChange, PartitionChange};
use super::subscriber::Subscriber;

/// The result of a hook.
pub type HookResult = Result<(), HookError>;

/// The reason why a hook failed: any error, or a message.
///
/// The node logs it together with the event. If a hook for a [`PartitionChange`] of this node
/// fails, the node calls it again; see [`Subscriber::on_partition_change`].
pub struct HookError(Box<dyn Error + Send + Sync>);

impl HookError {
    /// Returns the error inside.
    #[must_use]
    pub fn into_inner(self) -> Box<dyn Error + Send + Sync> {
        self.0
    }
}

// This type does not implement `Error`, so that `?` can convert every error into it.
impl<E: Into<Box<dyn Error + Send + Sync>>> From<E> for HookError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl fmt::Display for HookError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for HookError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

type Hook<P> = Option<Arc<dyn Fn(P) -> BoxFuture<'static, HookResult> + Send + Sync>>;

/// The application's callbacks, each optional.
///
/// Every node calls its hooks for every committed event. The hooks of one partition run
/// sequentially in the order of the Raft log, and so do the hooks about nodes and the cluster.
/// Hooks of different partitions run concurrently, at most 50 at once unless
/// [`Options::hooks_at_once`](crate::Options::hooks_at_once) sets another number. Delivery is at
/// least once: after a crash, the last calls may be repeated.
///
/// ```
/// # async fn pull(_: clusterkit::hooks::PartitionChange) -> std::io::Result<()> { Ok(()) }
/// use clusterkit::Hooks;
/// use clusterkit::event::ChangeStage;
/// use clusterkit::hooks::PartitionChange;
///
/// let hooks = Hooks::new()
///     .on_partition_change(|change: PartitionChange| async move {
///         if change.local && change.stage == ChangeStage::Syncing {
///             pull(change).await?; // Ok: this node now holds the partition
///         }
///         Ok(())
///     })
///     .on_node_leave(|left| async move {
///         eprintln!("{} is down or has left", left.node.id);
///         Ok(())
///     });
/// ```
#[derive(Clone, Default)]
pub struct Hooks {
    partition_change: Hook<PartitionChange>,
    node_join: Hook<Event<NodeJoined>>,
    node_rejoin: Hook<Event<NodeRejoined>>,
    node_leave: Hook<Event<NodeLeft>>,
    rebalance_start: Hook<Event<RebalanceStarted>>,
    rebalance_complete: Hook<Event<RebalanceCompleted>>,
    health_change: Hook<Event<HealthChange>>,
    partition_lost: Hook<Event<PartitionLost>>,
}

macro_rules! setters {
    ($($(#[$doc:meta])* $method:ident: $field:ident($payload:ty);)*) => {
        $(
            $(#[$doc])*
            #[must_use]
            pub fn $method<F, R>(mut self, hook: F) -> Self
            where
                F: Fn($payload) -> R + Send + Sync + 'static,
                R: Future<Output = HookResult> + Send + 'static,
            {
                self.$field = Some(Arc::new(move |payload| Box::pin(hook(payload))));
                self
            }
        )*
    };
}

impl Hooks {
    /// Returns an empty set of hooks. There is then nothing to copy, so every move is synced and
    /// released at once.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        /// Sets the hook for a partition that enters another stage or changes its primary. Its
        /// result is an acknowledgement; see [`Subscriber::on_partition_change`].
        on_partition_change: partition_change(PartitionChange);
        /// Sets the hook for a node that has become active for the first time.
        on_node_join: node_join(Event<NodeJoined>);
        /// Sets the hook for a known node that has returned.
        on_node_rejoin: node_rejoin(Event<NodeRejoined>);
        /// Sets the hook for a node that was marked down or has left.
        on_node_leave: node_leave(Event<NodeLeft>);
        /// Sets the hook for the start of a rebalance.
        on_rebalance_start: rebalance_start(Event<RebalanceStarted>);
        /// Sets the hook for the end of a rebalance.
        on_rebalance_complete: rebalance_complete(Event<RebalanceCompleted>);
        /// Sets the hook for a change in the health of the cluster.
        on_health_change: health_change(Event<HealthChange>);
        /// Sets the hook for a partition whose last in-sync replica is permanently lost.
        on_partition_lost: partition_lost(Event<PartitionLost>);
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let set = HookKind::ALL.iter().filter(|kind| self.handles(**kind));
        f.debug_set()
            .entries(set.map(|kind| kind.as_str()))
            .finish()
    }
}

async fn call<P: Send>(hook: &Hook<P>, payload: P) -> HookResult {
    match hook {
        Some(hook) => hook(payload).await,
        None => Ok(()),
    }
}

#[async_trait]
impl Subscriber for Hooks {
    fn handles(&self, hook: HookKind) -> bool {
        match hook {
            HookKind::PartitionChange => self.partition_change.is_some(),
            HookKind::NodeJoin => self.node_join.is_some(),
            HookKind::NodeRejoin => self.node_rejoin.is_some(),
            HookKind::NodeLeave => self.node_leave.is_some(),
            HookKind::RebalanceStart => self.rebalance_start.is_some(),
            HookKind::RebalanceComplete => self.rebalance_complete.is_some(),
            HookKind::HealthChange => self.health_change.is_some(),
            HookKind::PartitionLost => self.partition_lost.is_some(),
            // `EventsMissed` has no closure.
            _ => false,
        }
    }

    async fn on_partition_change(&self, change: PartitionChange) -> HookResult {
        call(&self.partition_change, change).await
    }

    async fn on_node_join(&self, joined: Event<NodeJoined>) -> HookResult {
        call(&self.node_join, joined).await
    }

    async fn on_node_rejoin(&self, rejoined: Event<NodeRejoined>) -> HookResult {
        call(&self.node_rejoin, rejoined).await
    }

    async fn on_node_leave(&self, left: Event<NodeLeft>) -> HookResult {
        call(&self.node_leave, left).await
    }

    async fn on_rebalance_start(&self, started: Event<RebalanceStarted>) -> HookResult {
        call(&self.rebalance_start, started).await
    }

    async fn on_rebalance_complete(&self, completed: Event<RebalanceCompleted>) -> HookResult {
        call(&self.rebalance_complete, completed).await
    }

    async fn on_health_change(&self, change: Event<HealthChange>) -> HookResult {
        call(&self.health_change, change).await
    }

    async fn on_partition_lost(&self, lost: Event<PartitionLost>) -> HookResult {
        call(&self.partition_lost, lost).await
    }
}
