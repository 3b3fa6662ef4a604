//! The application's hooks and handlers.

use std::sync::Arc;
use std::time::Duration;

use super::Options;
use crate::config::handlers::Answerer;
use crate::config::program_store::ProgramStore;
use crate::hooks::Subscriber;

/// # Hooks and handlers
impl Options {
    /// Sets the hooks that the node calls when the cluster changes: [`Hooks`](crate::Hooks), or
    /// your own [`Subscriber`]. Default: no hooks.
    pub fn hooks(mut self, hooks: impl Subscriber) -> Self {
        self.hooks = Arc::new(hooks);
        self
    }

    /// Wraps the hooks that are set, for a library that handles some events itself. `wrap` gets the
    /// current hooks, which the new ones should call.
    pub fn wrap_hooks<H: Subscriber>(
        mut self,
        wrap: impl FnOnce(Arc<dyn Subscriber>) -> H,
    ) -> Self {
        self.hooks = Arc::new(wrap(Arc::clone(&self.hooks)));
        self
    }

    /// Sets how many hooks run at once. Default 50; 1 to 10,000. Each partition that is copied
    /// inside a hook occupies a slot. While no slot is free, further hooks wait.
    pub fn hooks_at_once(mut self, limit: usize) -> Self {
        self.hook_settings.at_once = limit;
        self
    }

    /// Sets how many events the cluster keeps for slow hooks and watchers. The same limit applies
    /// to the total number of partition changes in these events. Default 8,192; 1 to 65,536. For
    /// older events, hooks receive the current state of the partitions, and
    /// [`EventStream`](crate::hooks::EventStream) reports a gap. Every node keeps all these events
    /// in memory. Applies when the cluster is formed.
    pub fn events_kept(mut self, events: u32) -> Self {
        self.config.events_kept = events;
        self.requested.events_kept = Some(events);
        self
    }

    /// Sets the application's own store. The cluster then detects if the store is missing, belongs
    /// to another node, or is stale: see [`ProgramStore`]. A node with the hook
    /// `on_partition_change` starts only with a store or with [`stateless`](Self::stateless). A
    /// node with a durable store starts only with that hook.
    pub fn store(mut self, store: impl ProgramStore) -> Self {
        self.store = Some(Arc::new(store));
        self
    }

    /// Declares that the hook `on_partition_change` moves no data, for example because all data is
    /// in a shared database. The node then needs no [`store`](Self::store).
    pub const fn stateless(mut self) -> Self {
        self.is_stateless = true;
        self
    }

    /// Registers `answerer` as the handler of the requests that the application on other members
    /// sends with [`ClusterKit::ask`](crate::ClusterKit::ask) under the name `protocol`.
    pub fn answer(mut self, protocol: &str, answerer: impl Answerer) -> Self {
        self.answerers.set(protocol, Arc::new(answerer));
        self
    }

    /// Allows [`delegate`](crate::ClusterKit::delegate). The death of this process then does not
    /// prove that the work under its lease has ended, so every failover after a crash waits until
    /// the lease has expired.
    pub fn delegates_ownership(mut self) -> Self {
        self.delegates_ownership = true;
        self
    }

    /// Sets for how long `clusterkit-replica` grants no lock in a partition that has lost data.
    /// Default 60 s. This protects the holders of locks whose time to live is at most this long.
    /// The longest setting among the nodes applies.
    pub const fn lock_grace(mut self, time: Duration) -> Self {
        self.lock_grace = time;
        self
    }
}
