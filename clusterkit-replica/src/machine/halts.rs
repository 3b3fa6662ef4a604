//! [`Halts`]: the replicas that apply no further entry, because they might otherwise differ from
//! the others. They keep their logs. `replication::halts` tells the cluster, and lets them
//! continue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::adapter::Rejected;
use super::due::Due;
use super::results::{ResultLog, Results};
use crate::position::Position;
use crate::protocol::condition::{Flaw, Lead};
use crate::store::PerPartition;

/// How many panics a replica remembers.
const PANICS_MAX: usize = 1_024;

/// The maximum length of a halt's reason, in characters. An error message of serde may quote a
/// whole value.
const REASON_MAX: usize = 300;

#[derive(Default)]
pub(crate) struct Halts {
    replicas: PerPartition<Record>,
    /// Whether any replica has ever halted. It avoids the lookup until the first halt.
    has_had_any: AtomicBool,
    /// Whether the logs of the halted replicas take too much memory for further entries.
    pub(crate) is_full: AtomicBool,
    /// The first entry whose replay gave a different result than its original application.
    pub(crate) changed_replay: OnceLock<(PartitionId, Position)>,
    pub(crate) changed: Notify,
}

#[derive(Clone)]
pub(crate) struct Halt {
    pub(crate) position: Position,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// This build cannot read the next entry, which has these bytes, or could read it only by
    /// ignoring a field.
    Entry(Bytes),
    /// This build has ignored a field of the snapshot.
    Snapshot,
    /// The store has returned an error for the next entry. If the store has undone the entry
    /// (`is_undone`), it is tried again.
    Error { is_undone: bool },
    /// The state differs from the primary's, or may differ and can no longer be compared with it.
    Diverged,
    /// `apply` has panicked, perhaps on all replicas.
    Panic,
    /// `apply` has panicked on this replica, but there is another replica on which it has not.
    LocalPanic,
    /// `apply` has panicked before this node started.
    EarlierPanic,
}

impl Cause {
    pub(crate) const fn flaw(&self) -> Flaw {
        match self {
            Self::Entry(_) | Self::Error { .. } => Flaw::Halted,
            Self::Snapshot => Flaw::Unreadable,
            Self::Diverged => Flaw::Diverged,
            Self::Panic => Flaw::Panicked,
            Self::LocalPanic | Self::EarlierPanic => Flaw::Tainted,
        }
    }

    /// Returns whether the cluster must find another primary. Otherwise the halt is expected to end
    /// in a moment.
    pub(crate) fn is_lasting(&self) -> bool {
        self.flaw().rules().lead >= Lead::Yields
    }

    pub(crate) const fn is_panic(&self) -> bool {
        matches!(self, Self::Panic | Self::LocalPanic | Self::EarlierPanic)
    }
}

/// Returns the advice for the operator on how to end a halt with [`Cause::Error`].
pub(crate) fn cure(partition: PartitionId, position: Position) -> String {
    format!(
        "repair the store or its build, or give the entry up by restarting each node with \
         CLUSTERKIT_SKIP_ENTRIES={partition}:{position}"
    )
}

/// The outcomes of the entries on one replica.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcomes {
    pub(crate) applied: Position,
    /// The sequence numbers of the entries that have panicked. The set is complete for the entries
    /// after `known_after`.
    pub(crate) panics: BTreeSet<u64>,
    pub(crate) known_after: u64,
    pub(crate) is_halted: bool,
}

#[derive(Default)]
struct Record {
    halt: Option<Halt>,
    /// Whether the entry of a [`Cause::Error`] may be applied once more. The halt stays until that
    /// has succeeded.
    is_retry_due: bool,
    outcomes: Outcomes,
    results: ResultLog,
    /// The snapshot of each state that has ignored a field of it. These snapshots are used in place
    /// of the stores' data.
    unread: BTreeMap<usize, Bytes>,
}

impl Halts {
    /// Returns false if no replica has ever halted.
    pub(crate) fn may_have_any(&self) -> bool {
        self.has_had_any.load(Ordering::Acquire)
    }

    pub(crate) fn get(&self, partition: PartitionId) -> Option<Halt> {
        self.may_have_any().then(|| {
            self.replicas
                .with_existing(partition, |record| record.halt.clone())
        })??
    }

    /// Returns the halt of `partition`, unless it is expected to end in a moment.
    pub(crate) fn lasting(&self, partition: PartitionId) -> Option<Halt> {
        self.get(partition).filter(|halt| halt.cause.is_lasting())
    }

    pub(crate) fn all(&self) -> Vec<(PartitionId, Halt)> {
        self.replicas
            .partitions()
            .into_iter()
            .filter_map(|partition| Some((partition, self.get(partition)?)))
            .collect()
    }

    pub(super) fn halt(
        &self,
        partition: PartitionId,
        position: Position,
        cause: Cause,
        reason: &str,
    ) {
        let reason = reason.chars().take(REASON_MAX).collect();
        self.replicas.with(partition, |record| {
            record.halt = Some(Halt {
                position,
                cause,
                reason,
            })
        });
        self.has_had_any.store(true, Ordering::Release);
        self.changed.notify_one();
    }

    /// Halts a replica whose state may differ from `position` on, unless it has halted already.
    pub(crate) fn halt_diverged(&self, partition: PartitionId, position: Position) {
        if self.get(partition).is_none() {
            let reason = "its state may differ from the primary's, and is being replaced";
            self.halt(partition, position, Cause::Diverged, reason);
        }
    }

    /// Halts at an entry that its store has rejected, unless that has happened before.
    pub(super) fn halt_after_error(&self, partition: PartitionId, rejected: &Rejected) {
        let Rejected {
            position,
            is_undone,
            source,
        } = rejected;
        let known = self.replicas.with(partition, |record| {
            record.is_retry_due = false;
            record.halt.clone()
        });
        // After a panic, the data may already differ, so the halt for that panic stays in place.
        if known.is_some_and(|halt| halt.position <= *position) {
            return;
        }
        let error = describe(&**source);
        let cure = cure(partition, *position);
        tracing::error!(%partition, %position, error, "the store cannot apply an entry, so this \
            replica halts: {cure}");
        let cause = Cause::Error {
            is_undone: *is_undone,
        };
        self.halt(
            partition,
            *position,
            cause,
            &format!("the store cannot apply this entry: {error}"),
        );
    }

    /// Lets `partition` retry the entry that its store has rejected and undone.
    pub(crate) fn request_retry(&self, partition: PartitionId) {
        self.replicas.with(partition, |record| {
            let cause = record.halt.as_ref().map(|halt| &halt.cause);
            record.is_retry_due = cause == Some(&Cause::Error { is_undone: true });
        });
    }

    pub(crate) fn is_retry_due(&self, partition: PartitionId) -> bool {
        self.may_have_any()
            && self
                .replicas
                .with_existing(partition, |record| record.is_retry_due)
                == Some(true)
    }

    /// Halts after a panic at `position`, unless an earlier entry or its snapshot has halted the
    /// replica.
    pub(crate) fn halt_after_panic(
        &self,
        partition: PartitionId,
        position: Position,
        cause: Cause,
    ) {
        let is_later = self
            .get(partition)
            .is_some_and(|halt| halt.position < position || halt.cause == Cause::Snapshot);
        if !is_later {
            self.halt(
                partition,
                position,
                cause,
                "apply has panicked on this replica, or was skipped",
            );
        }
        self.replicas.with(partition, |Record { outcomes, .. }| {
            outcomes.panics.insert(position.seq);
            if outcomes.panics.len() > PANICS_MAX {
                outcomes.known_after = outcomes
                    .panics
                    .pop_first()
                    .unwrap_or(0)
                    .max(outcomes.known_after);
            }
        });
    }

    pub(super) fn halt_at_snapshot(
        &self,
        partition: PartitionId,
        state: usize,
        page: Bytes,
        reason: &str,
    ) {
        let position = self.replicas.with(partition, |record| {
            record.unread.insert(state, page);
            record.outcomes.applied
        });
        self.halt(partition, position, Cause::Snapshot, reason);
    }

    pub(crate) fn unread(&self, partition: PartitionId, state: usize) -> Option<Bytes> {
        self.replicas
            .with_existing(partition, |record| record.unread.get(&state).cloned())?
    }

    /// Ends the halt of `partition`. Only a new snapshot ends a [`Cause::Snapshot`].
    pub(crate) fn resume(&self, partition: PartitionId) {
        self.replicas.with(partition, |record| {
            debug_assert!(record.unread.is_empty(), "stored fields would be dropped");
            record.halt = None;
            record.is_retry_due = false;
        });
        self.changed.notify_one();
    }

    /// Forgets all about `partition`, which continues after a snapshot at `position`.
    pub(super) fn reset(&self, partition: PartitionId, position: Position) {
        if self.get(partition).is_some() {
            self.changed.notify_one();
        }
        self.replicas.remove(partition);
        if position != Position::START {
            self.replicas.with(partition, |Record { outcomes, .. }| {
                (outcomes.applied, outcomes.known_after) = (position, position.seq)
            });
        }
    }

    /// Records the outcome of an entry.
    pub(super) fn record(&self, partition: PartitionId, due: &Due) {
        let is_retry = |halt: &Halt| {
            halt.position == due.position && matches!(halt.cause, Cause::Error { .. })
        };
        if self.get(partition).as_ref().is_some_and(is_retry) {
            self.resume(partition);
        }
        // The panic is recorded first, so that no peer sees the entry as applied without its panic.
        if due.result.is_none() {
            self.halt_after_panic(partition, due.position, Cause::Panic);
        }
        let is_as_before = self.replicas.with(partition, |record| {
            record.outcomes.applied = due.position;
            if due.was_kept {
                record.outcomes.known_after = due.position.seq;
            }
            let result = due.result.unwrap_or(u64::MAX);
            due.was_kept
                || record
                    .results
                    .add(due.position, result, due.fingerprint.shape)
        });
        if !is_as_before {
            self.changed_replay
                .get_or_init(|| (partition, due.position));
            self.halt_diverged(partition, due.position);
            self.changed.notify_one();
        }
    }

    pub(crate) fn outcomes(&self, partition: PartitionId) -> Outcomes {
        self.replicas.with(partition, |record| Outcomes {
            is_halted: record.halt.is_some(),
            ..record.outcomes.clone()
        })
    }

    pub(crate) fn expect_results(&self, partition: PartitionId, expected: VecDeque<Results>) {
        self.replicas
            .with(partition, |record| record.results.expected = expected);
    }

    pub(crate) fn take_results(&self, partition: PartitionId) -> Option<Results> {
        self.replicas
            .with(partition, |record| record.results.take_new())
    }
}
