//! [`Alarm`]: a danger to the data, which the status shows. `state/replicas/alarms.rs` has the
//! rules for raising and clearing it.

use alloc::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::UnixMillis;

/// What an alarm is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AlarmKind {
    /// Partitions are unavailable until their primary has compared its log with a replica that is
    /// down.
    AwaitsReplica,
    /// Acknowledged writes may be lost.
    DataLoss,
    /// The replicas of a partition differ at the same position.
    Divergence,
    /// Replicas apply no further entries, because their build cannot read one, or has panicked on
    /// it.
    ReplicaHalted,
    /// The wall clock of a node differs from the clocks of the others.
    WrongClock,
    /// Partitions have timestamps in the future, so their timers fire late.
    TimeAhead,
}

impl AlarmKind {
    /// All kinds, the most urgent first.
    pub const ALL: &'static [Self] = &[
        Self::AwaitsReplica,
        Self::DataLoss,
        Self::Divergence,
        Self::ReplicaHalted,
        Self::WrongClock,
        Self::TimeAhead,
    ];

    /// Returns the serialized name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AwaitsReplica => "awaits_replica",
            Self::DataLoss => "data_loss",
            Self::Divergence => "divergence",
            Self::ReplicaHalted => "replica_halted",
            Self::WrongClock => "wrong_clock",
            Self::TimeAhead => "time_ahead",
        }
    }

    /// Returns whether the alarm stays until an operator acknowledges it. Otherwise it ends with
    /// its cause.
    #[must_use]
    pub const fn needs_acknowledgement(self) -> bool {
        matches!(self, Self::DataLoss | Self::Divergence)
    }

    /// Returns what the operator can do.
    pub(crate) const fn advice(self) -> &'static str {
        match self {
            Self::AwaitsReplica => {
                "start the missing nodes. If a node is permanently lost, `clusterkit remove NODE \
                 --force` continues without it"
            }
            Self::DataLoss => {
                "check the data or restore a backup, and then run `clusterkit acknowledge`"
            }
            Self::Divergence => {
                "fix the cause, check the replicas with `clusterkit verify`, and then run \
                 `clusterkit acknowledge`"
            }
            Self::ReplicaHalted => {
                "if the application has two builds, finish the rollout or roll it back; an \
                 unavailable partition needs a node with the build that wrote the entry: see \
                 docs/guides/replica/versions.md"
            }
            Self::WrongClock => {
                "correct the clock; until then, the node uses the time of the cluster"
            }
            Self::TimeAhead => {
                "check the clocks of all nodes, and then run `clusterkit reset-time`"
            }
        }
    }
}

/// A danger to the data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alarm {
    /// What it is about.
    pub kind: AlarmKind,
    /// A description for people, which names the nodes or partitions.
    pub text: Arc<str>,
    /// The number of partitions that it concerns.
    pub partitions: usize,
    /// When it was raised.
    pub since: UnixMillis,
}

impl Alarm {
    /// Creates an alarm about this number of `partitions`.
    #[must_use]
    pub fn new(kind: AlarmKind, text: &str, partitions: usize, since: UnixMillis) -> Self {
        let text = Arc::from(text);
        Self {
            kind,
            text,
            partitions,
            since,
        }
    }
}
