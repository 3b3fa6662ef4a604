//! [`Divergence`]: what this node has learned about the operations that make replicas differ.
//! `protocol::checks` raises the suspicions, `backup::verdict` decides them, and `backup::refusals`
//! shares the refused calls with the cluster.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::id::PartitionId;
use clusterkit_core::time::Instant;
use serde::{Deserialize, Serialize};

use crate::protocol::checks::{OpKind, Trigger};

/// A call is refused once it has made the replicas on one node diverge this many times. A single
/// accident may affect two partitions.
const STRIKES_MAX: u32 = 3;

/// The number of operations after a divergence for which the states are hashed eagerly, so that the
/// next divergence shows its cause.
const EAGER_OPERATIONS: u64 = 10_000;

/// The backoff after the first repair of a replica, and the maximum backoff. It doubles with each
/// further repair.
const REPAIR_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// An [`OpKind`] identified by names, which are the same in all builds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OpName {
    pub(crate) state: String,
    pub(crate) variant: Option<String>,
}

#[derive(Default)]
pub(crate) struct Divergence {
    /// See `Options::check_every_write`.
    pub(crate) checks_every_write: bool,
    eager_operations: AtomicU64,
    /// Whether any call is refused. It avoids locking `known` in the usual case that none is.
    has_refusals: AtomicBool,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// For each trigger with a verdict, whether the states were equal at its last verdict.
    harmless: BTreeMap<Trigger, bool>,
    strikes: BTreeMap<OpKind, u32>,
    /// The refused operations, each with the reason.
    refused: BTreeMap<OpKind, String>,
    /// The typed calls that this node has served.
    calls: BTreeMap<OpKind, &'static str>,
    /// When each replica was last repaired, and the backoff before its next repair.
    repairs: BTreeMap<PartitionId, (Instant, Duration)>,
}

impl Divergence {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the next operation is followed by an eager hash of its state.
    pub(super) fn takes_eager_turn(&self) -> bool {
        let left = &self.eager_operations;
        self.checks_every_write
            || left
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                    left.checked_sub(1)
                })
                .is_ok()
    }

    pub(crate) fn hash_eagerly(&self) {
        self.eager_operations
            .store(EAGER_OPERATIONS, Ordering::Relaxed);
    }

    /// Returns whether the last verdict on `trigger` found the states equal. An answer with
    /// different fields counts as harmless until its first verdict. Otherwise a correct application
    /// would get an alarm if its primary failed during a rollout, just before that verdict.
    pub(crate) fn is_harmless(&self, trigger: Trigger) -> bool {
        let known = self.known().harmless.get(&trigger).copied();
        known.unwrap_or(matches!(trigger, Trigger::Shape(_)))
    }

    pub(crate) fn set_harmless(&self, trigger: Trigger, is_harmless: bool) {
        let is_harmless = is_harmless && trigger != Trigger::Scrub;
        self.known().harmless.insert(trigger, is_harmless);
    }

    /// Counts a divergence that `kind` has caused. Returns whether its operations must be refused.
    pub(crate) fn strike(&self, kind: OpKind) -> bool {
        let mut known = self.known();
        let strikes = known.strikes.entry(kind).or_default();
        *strikes += 1;
        self.checks_every_write || *strikes >= STRIKES_MAX
    }

    /// Replaces the refused operations with the cluster's current list. An operation that is
    /// allowed again begins without strikes.
    pub(crate) fn set_refused(&self, refused: BTreeMap<OpKind, String>) {
        let known = &mut *self.known();
        known
            .strikes
            .retain(|kind, _| !known.refused.contains_key(kind));
        self.has_refusals
            .store(!refused.is_empty(), Ordering::Release);
        known.refused = refused;
    }

    pub(super) fn has_refusals(&self) -> bool {
        self.has_refusals.load(Ordering::Acquire)
    }

    /// Returns why the operations of `kind` are refused, if they are.
    pub(super) fn refusal(&self, kind: OpKind) -> Option<String> {
        self.known().refused.get(&kind).cloned()
    }

    pub(crate) fn name_call(&self, kind: OpKind, call: &'static str) {
        self.known().calls.insert(kind, call);
    }

    pub(crate) fn call(&self, kind: OpKind) -> Option<&'static str> {
        self.known().calls.get(&kind).copied()
    }

    /// Returns whether the replica of `partition` may fetch a snapshot at `now`, and counts that as
    /// a repair.
    pub(crate) fn may_repair(&self, partition: PartitionId, now: Instant) -> bool {
        let (shortest, longest) = REPAIR_BACKOFF;
        let repairs = &mut self.known().repairs;
        let pause = match repairs.get(&partition) {
            Some(&(at, pause)) if now < at + pause => return false,
            Some(&(at, pause)) if now < at + longest * 2 => longest.min(pause * 2),
            _ => shortest,
        };
        repairs.insert(partition, (now, pause));
        true
    }
}
