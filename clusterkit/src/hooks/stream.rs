//! Committed events as a stream: the same events as for hooks, without acknowledgements.
//!
//! Each stream has its own position and reads the replicated state, which keeps the newest events
//! (`ClusterConfig::events_kept`); nothing is queued for it elsewhere.

use std::collections::VecDeque;
use std::sync::Arc;

use clusterkit_core::control::ControlPlane;
use clusterkit_core::event::{Event, EventKind};
use clusterkit_core::hooks::{Change, DueCall, EventsMissed};
use clusterkit_core::id::{EventSeq, RaftId};
use tokio_util::sync::CancellationToken;

use super::payload::{ClusterEvent, PartitionChange};

/// The committed events of the cluster, in order, from some point on.
///
/// If a reader falls behind by more events than the cluster keeps, it receives
/// [`ClusterEvent::Missed`] and continues with the oldest event that is left. The topology includes
/// the missed changes. Only hooks have at-least-once delivery.
#[derive(Debug)]
pub struct EventStream {
    control: Arc<dyn ControlPlane>,
    me: RaftId,
    cursor: EventSeq,
    /// Events taken from one state, not yet returned. Never more than the state keeps.
    taken: VecDeque<Arc<Event>>,
    /// How many partition changes of the first event in `taken` were returned.
    returned: usize,
    stop: CancellationToken,
}

impl EventStream {
    /// Returns the events after `after` as seen by the member `me`, until `stop` is cancelled.
    pub(crate) fn new(
        control: Arc<dyn ControlPlane>,
        me: RaftId,
        after: EventSeq,
        stop: CancellationToken,
    ) -> Self {
        Self {
            control,
            me,
            cursor: after,
            taken: VecDeque::new(),
            returned: 0,
            stop,
        }
    }

    /// Returns the number of the last event that [`Self::next`] has returned or skipped. All
    /// partition changes of one log entry form one event, and the cursor moves past that event once
    /// all of them were returned.
    #[must_use]
    pub const fn cursor(&self) -> EventSeq {
        self.cursor
    }

    /// Waits for the next event. Returns `None` when this node has shut down and all its events
    /// were read.
    ///
    /// # Cancel safety
    /// Dropping the future loses no event.
    pub async fn next(&mut self) -> Option<ClusterEvent> {
        loop {
            let view = self.control.view();
            while let Some(event) = self.taken.front() {
                if let Some(change) = event.kind.changes().get(self.returned) {
                    self.returned += 1;
                    let change = Change::resolve(change, event.at, &view.state, self.me);
                    match change {
                        Some(change) => {
                            return Some(ClusterEvent::PartitionChanged(PartitionChange::of(
                                change,
                            )));
                        }
                        None => continue,
                    }
                }
                let seq = event.seq;
                let resolved = match &event.kind {
                    // The state has dropped the changes of this event.
                    EventKind::PartitionsChanged(changed) if changed.changes.is_empty() => {
                        Some(ClusterEvent::Missed(EventsMissed::new(seq, seq)))
                    }
                    _ => DueCall::resolve(event, &view.state).map(ClusterEvent::of),
                };
                self.cursor = seq;
                self.returned = 0;
                self.taken.pop_front();
                if resolved.is_some() {
                    return resolved;
                }
            }
            let (events, missed) = view.state.events_after(self.cursor);
            if missed {
                let last = view.state.last_event();
                let to = events
                    .first()
                    .map_or(last, |event| EventSeq(event.seq.0 - 1));
                let from = EventSeq(self.cursor.0 + 1);
                self.cursor = to;
                return Some(ClusterEvent::Missed(EventsMissed::new(from, to)));
            }
            if events.is_empty() {
                tokio::select! {
                    biased;
                    () = self.stop.cancelled() => return None,
                    _ = self.control.changed_for(view.version, None) => {}
                }
            }
            self.taken = events.into();
        }
    }
}
