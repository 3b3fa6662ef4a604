//! [`Position`] identifies an operation in the log of its partition; [`Write`] and [`Written`]
//! carry it.

use std::fmt;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;
use serde::{Deserialize, Serialize};

/// The position of an operation in the log of its partition, like a term and index in Raft. Later
/// operations have higher positions.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[allow(clippy::exhaustive_structs, reason = "two numbers that clients store")]
#[doc(alias("offset", "LSN"))]
pub struct Position {
    /// The epoch of the primary that ordered the operation.
    pub epoch: Epoch,
    /// Its sequence number in the partition, counted from 1.
    pub seq: u64,
}

impl Position {
    /// The position before the first operation. A read that only has to be after this position
    /// accepts any staleness.
    pub const START: Self = Self {
        epoch: Epoch(0),
        seq: 0,
    };

    /// Returns false for [`Self::START`], and for a replica that was set aside: see
    /// `engine::foreign`.
    pub(crate) fn has_primary(self) -> bool {
        self.epoch > Self::START.epoch
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.seq)
    }
}

/// An operation to apply. Every replica of the partition applies the same ones in the same order.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Write<Op> {
    /// Its position.
    pub position: Position,
    /// The time at which the primary accepted it, in milliseconds since 1970
    /// ([`UnixMillis::value`]). It never decreases from one operation to the next, unless an
    /// operator runs `clusterkit reset-time`. Use it in place of a clock, which differs between
    /// replicas.
    pub time: UnixMillis,
    /// The [version](crate::State::VERSION) that the partition had when the operation was written.
    /// [`Self::new`] sets 0.
    pub version: u32,
    /// The operation.
    pub op: Op,
    /// False for the entries of release 0.1.6 and earlier, whose changes stay if they panic or
    /// reject.
    pub(crate) is_atomic: bool,
}

/// The result of an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written<Answer> {
    /// Its position, for later reads: see [`Fresh::After`](crate::Fresh::After).
    pub position: Position,
    /// What `apply` returned.
    pub answer: Answer,
}

impl<Answer> Written<Answer> {
    pub(crate) const fn new(position: Position, answer: Answer) -> Self {
        Self { position, answer }
    }
}

impl<Op> Write<Op> {
    /// Creates an operation for a test of [`State::apply`](crate::State::apply) without a cluster.
    pub const fn new(position: Position, time: UnixMillis, op: Op) -> Self {
        Self {
            position,
            time,
            version: 0,
            op,
            is_atomic: true,
        }
    }

    /// Returns this write with another form of its operation.
    pub(crate) const fn with_op<Other>(&self, op: Other) -> Write<Other> {
        Write {
            position: self.position,
            time: self.time,
            version: self.version,
            op,
            is_atomic: self.is_atomic,
        }
    }
}
