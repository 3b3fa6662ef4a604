//! The log lines of a node: one line for each event of the cluster, and no warnings while the
//! cluster is healthy.
//!
//! The Raft library logs a warning for every message that fails, including messages to a node that
//! is just starting. [`for_node`] drops these lines unless the application enables
//! `openraft=debug`. If a failure matters to the cluster, the node logs a line of its own.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_core::event::{Event as ClusterEvent, EventKind, LeaveReason};
use clusterkit_core::state::ClusterState;
use clusterkit_core::time::UnixMillis;
use tracing::dispatcher;
use tracing::field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// The number of lines that this process has dropped. `driver/notices.rs` shows it in the status.
pub(crate) static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

pub(crate) fn count_dropped_line() {
    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
}

/// The log target of the Raft library.
const RAFT: &str = "openraft";

/// Returns the subscriber for the threads of a node: the caller's subscriber, without the noise of
/// the Raft library.
pub(crate) fn for_node() -> Dispatch {
    let log = dispatcher::get_default(Clone::clone);
    if tracing::enabled!(target: RAFT, Level::DEBUG) {
        return log;
    }
    Dispatch::new(WithoutRaft(log))
}

/// The parts of the Raft library whose errors are harmless: a heartbeat while the node stops, and a
/// membership change that the end of a leadership interrupts. `clusterkit-raft` reports the other
/// failed changes itself.
const HARMLESS: [&str; 2] = [
    "openraft::core::heartbeat",
    "openraft::raft::api::management",
];

/// Forwards all lines except the noise of the Raft library.
struct WithoutRaft(Dispatch);

fn is_noise(line: &Metadata<'_>) -> bool {
    let target = line.target();
    HARMLESS.iter().any(|part| target.starts_with(part))
        || *line.level() > Level::ERROR && target.starts_with(RAFT)
}

impl Subscriber for WithoutRaft {
    fn register_callsite(&self, line: &'static Metadata<'static>) -> Interest {
        if is_noise(line) {
            return Interest::never();
        }
        self.0.register_callsite(line)
    }

    fn enabled(&self, line: &Metadata<'_>) -> bool {
        !is_noise(line) && self.0.enabled(line)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn event(&self, event: &Event<'_>) {
        // `tracing_subscriber::fmt` panics if it can write neither the line nor its own error
        // message about the failed write.
        if catch_unwind(AssertUnwindSafe(|| self.0.event(event))).is_err() {
            count_dropped_line();
        }
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }
}

/// An event that is older than this when the node learns of it happened while the node was away.
const OLD: Duration = Duration::from_secs(5);

/// Logs events of the cluster. Every node logs every event. If an event is old at the time `now`,
/// the line says how long ago it happened. Partitions that were lost together share one line.
pub(crate) fn tell(events: &[Arc<ClusterEvent>], state: &ClusterState, now: UnixMillis) {
    let is_lost = |event: &ClusterEvent| matches!(event.kind, EventKind::PartitionLost(_));
    for same in events.chunk_by(|a, b| is_lost(a) && is_lost(b) && a.index == b.index) {
        match same {
            [event] => tell_one(event, state, now),
            several => tracing::error!(
                partitions = several.len(),
                ago = ago(&several[0], now),
                "the last in-sync replicas of partitions are lost: `clusterkit events --format \
                 json` names them"
            ),
        }
    }
}

fn ago(event: &ClusterEvent, now: UnixMillis) -> Option<field::DebugValue<Duration>> {
    let age = Duration::from_secs(now.saturating_since(event.at).as_secs());
    if age >= OLD {
        Some(field::debug(age))
    } else {
        None
    }
}

fn tell_one(event: &ClusterEvent, state: &ClusterState, now: UnixMillis) {
    let name = |node| state.name_of(node);
    let ago = ago(event, now);
    let by = event.by.as_deref();
    match &event.kind {
        EventKind::NodeJoined(joined) => tracing::info!(
            node = name(joined.node),
            nodes = joined.cluster_size,
            ago,
            "a node joined the cluster"
        ),
        EventKind::NodeRejoined(rejoined) => {
            tracing::info!(
                node = name(rejoined.node),
                ago,
                "a node returned to the cluster"
            );
        }
        EventKind::NodeLeft(left) => {
            let node = name(left.node);
            match left.reason {
                LeaveReason::Failed => {
                    tracing::warn!(node, ago, "a node is unreachable and was marked down")
                }
                LeaveReason::Stopped => {
                    tracing::info!(node, ago, "a node stopped and is expected back")
                }
                _ => tracing::info!(node, by, ago, "a node left the cluster"),
            }
        }
        EventKind::RebalanceStarted(started) => tracing::info!(
            partitions = started.partitions_to_move,
            trigger = ?started.trigger,
            by,
            ago,
            "moving partitions"
        ),
        EventKind::RebalanceCompleted(completed) => {
            tracing::debug!(
                partitions = completed.partitions_moved,
                ago,
                "moved partitions"
            );
        }
        EventKind::PartitionLost(lost) => tracing::error!(
            partition = %lost.partition,
            recovered_from = ?lost.recovered_from.map(name),
            ago,
            "the last in-sync replica of a partition is lost"
        ),
        EventKind::NodeUnhealthy(unhealthy) => tracing::warn!(
            node = name(unhealthy.node),
            reason = &*unhealthy.reason,
            ago,
            "a node is unhealthy"
        ),
        EventKind::NodeChanged(changed) => tracing::info!(
            node = name(changed.node),
            weight = changed.weight,
            zone = changed.zone.as_deref(),
            by,
            ago,
            "an operator changed a node"
        ),
        EventKind::DrainStarted(drain) => {
            let node = name(drain.node);
            tracing::info!(node, by, ago, "a node is draining");
        }
        EventKind::DrainCancelled(drain) => {
            let node = name(drain.node);
            tracing::info!(node, by, ago, "the drain of a node was cancelled");
        }
        EventKind::ConfigChanged(change) => {
            tracing::info!(%change, by, ago, "an operator changed the settings of the cluster");
        }
        EventKind::WorkPaused(paused) => tracing::info!(
            work = %paused.work,
            reason = &*paused.reason,
            by,
            ago,
            "an operator paused work"
        ),
        EventKind::WorkResumed(resumed) => {
            tracing::info!(work = %resumed.work, by, ago, "an operator resumed work");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::{io, slice};

    use clusterkit_core::event::PartitionLost;
    use clusterkit_core::id::{Epoch, EventSeq, LogIndex, PartitionId};

    use super::*;

    #[derive(Clone, Default)]
    struct Lines(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn lost(partition: u32, index: u64) -> Arc<ClusterEvent> {
        Arc::new(ClusterEvent {
            seq: EventSeq(1),
            index: LogIndex(index),
            epoch: Epoch(1),
            at: UnixMillis(1_000),
            by: None,
            kind: EventKind::PartitionLost(PartitionLost {
                partition: PartitionId(partition),
                recovered_from: None,
            }),
        })
    }

    #[test]
    fn only_errors_of_the_raft_library_that_matter_are_logged() {
        let lines = Lines::default();
        let writer = lines.clone();
        let log = tracing_subscriber::fmt().with_writer(move || writer.clone());
        let log = tracing::subscriber::with_default(log.finish(), for_node);
        dispatcher::with_default(&log, || {
            tracing::error!(target: "openraft::raft::api::management",
                "has to forward request to: None");
            tracing::error!(target: "openraft::core::raft_core", "storage error");
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        assert!(
            text.contains("storage error") && !text.contains("forward"),
            "{text}"
        );
    }

    #[test]
    fn partitions_that_are_lost_together_have_one_line() {
        let lines = Lines::default();
        let writer = lines.clone();
        let log = tracing_subscriber::fmt().with_writer(move || writer.clone());
        tracing::subscriber::with_default(log.with_ansi(false).finish(), || {
            let events = [lost(3, 1), lost(4, 1), lost(5, 1), lost(6, 2)];
            tell(&events, &ClusterState::new(), UnixMillis(2_500));
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert!(lines[0].contains("partitions=3"), "{text}");
        assert!(lines[1].contains("partition=6"), "{text}");
    }

    #[test]
    fn the_line_of_an_old_event_says_how_long_ago_it_happened() {
        let lines = Lines::default();
        let writer = lines.clone();
        let log = tracing_subscriber::fmt().with_writer(move || writer.clone());
        let event = lost(3, 1);
        tracing::subscriber::with_default(log.with_ansi(false).finish(), || {
            tell(
                slice::from_ref(&event),
                &ClusterState::new(),
                UnixMillis(2_500),
            );
            tell(
                slice::from_ref(&event),
                &ClusterState::new(),
                UnixMillis(121_500),
            );
        });
        let text = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
        let told: Vec<bool> = text.lines().map(|line| line.contains("ago=120s")).collect();
        assert_eq!(told, [false, true], "{text}");
        assert_eq!(text.matches("ago=").count(), 1, "{text}");
    }
}
