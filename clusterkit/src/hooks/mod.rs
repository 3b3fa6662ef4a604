//! Hooks: the application's callbacks for committed changes. Their results acknowledge to the
//! cluster that data has been copied or deleted.
//!
//! [`Hooks`] collects closures. [`Subscriber`] is the trait behind them, which an application can
//! implement instead. [`EventStream`] yields the same events without acknowledgements.

// `clusterkit_core::hooks` decides which hook is called when. `dispatch` makes the calls (`call`),
// and `driver/hooks.rs` proposes their acknowledgements to the Raft log.

mod call;
mod closures;
mod copying;
mod dispatch;
mod host;
mod payload;
mod runner;
mod stream;
mod subscriber;

#[cfg(test)]
mod tests;

pub use closures::{HookError, HookResult, Hooks};
pub use clusterkit_core::hooks::{EventsMissed, HookKind};
pub(crate) use copying::Copies;
pub use copying::{CopyError, Copying};
pub use host::HookStats;
pub(crate) use host::{HookCounters, HookSettings, Host};
pub use payload::{ClusterEvent, HealthChange, PartitionChange};
pub(crate) use runner::HookRunner;
pub use stream::EventStream;
pub use subscriber::Subscriber;
