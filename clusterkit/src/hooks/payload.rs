//! What hooks and event streams receive: committed events with the records of their nodes.
//!
//! `clusterkit_core::event` defines the events, and `clusterkit_core::hooks` the calls.

use std::ops::Deref;
use std::sync::Arc;

use clusterkit_core::event::{ClusterHealth, Event, EventKind, PartitionChanged};
use clusterkit_core::hooks::{Change, DueCall, EventsMissed};
use clusterkit_core::node::Node;
use clusterkit_core::time::UnixMillis;

use super::copying::CopyCall;

/// The health of the cluster after it changed.
pub type HealthChange = ClusterHealth<Arc<Node>>;

/// A partition entered another stage or changed its primary, with the fields of
/// [`PartitionChanged`]. There is one change for each node concerned.
///
/// `stage_id` is 0 for a `Switched` whose event was dropped before the hook could be called. The
/// payload then contains the current role of `target`; `reason`, `old_primary` and `at` are
/// unknown. A call that requests a copy carries the members, the primary and the epoch that are
/// current when the call is made.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PartitionChange {
    /// When the change was decided.
    pub at: UnixMillis,
    /// Whether `target` is this node. Only then is the hook's result an acknowledgement: `Ok` for
    /// `Syncing` means that this node has the data, and `Ok` for `Cleanup` or `Reverted` means that
    /// it has deleted the data.
    pub local: bool,
    change: PartitionChanged<Arc<Node>>,
    /// The call that the application can acknowledge later, if the change requests a copy.
    pub(super) copy: Option<Arc<CopyCall>>,
}

impl Deref for PartitionChange {
    type Target = PartitionChanged<Arc<Node>>;

    fn deref(&self) -> &Self::Target {
        &self.change
    }
}

/// One committed event, with the records of its nodes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClusterEvent {
    /// A partition entered another stage or changed its primary.
    PartitionChanged(PartitionChange),
    /// An event about nodes or the cluster.
    Committed(Event<EventKind<Arc<Node>>>),
    /// Events were dropped before this reader received them.
    Missed(EventsMissed),
}

impl PartitionChange {
    pub(super) fn of(change: Change) -> Self {
        Self {
            at: change.at,
            local: change.local,
            change: change.change,
            copy: None,
        }
    }
}

impl ClusterEvent {
    pub(super) fn of(call: DueCall) -> Self {
        match call {
            DueCall::Change(change) => Self::PartitionChanged(PartitionChange::of(change)),
            DueCall::Event(event) => Self::Committed(event),
            DueCall::Missed(missed) => Self::Missed(missed),
        }
    }
}
