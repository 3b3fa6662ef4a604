//! [`Remembered`]: what `ids` and `sessions` keep of a write that may be repeated. It is also
//! stored in snapshots.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::position::Position;

/// What an id takes in memory besides its answer, in bytes.
pub(super) const ID_BYTES: usize = 200;

/// The hash of a request id, or the client and the sequence number of a typed call.
pub(crate) type IdHash = [u64; 2];

/// A write with a request id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Remembered {
    pub(crate) id: IdHash,
    /// By default, the hash of the write's entry. With `has_input`, it is the hash of the write's
    /// input. With `is_sequenced`, it is the write's [floor](super::operation::Operation::floor).
    pub(crate) op: u64,
    pub(crate) at: Position,
    pub(crate) time: UnixMillis,
    /// See [`Due::encoded`](super::Due::encoded).
    pub(crate) answer: Option<Bytes>,
    /// Whether the write is the command of a typed call, whose client never reuses an id for
    /// another operation.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_sequenced: bool,
    /// Whether `op` is an [`InputHash`](super::operation::InputHash).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_input: bool,
    /// Whether a blocking store is still applying it.
    #[serde(skip)]
    pub(crate) is_pending: bool,
}

impl Remembered {
    pub(super) fn size(&self) -> usize {
        ID_BYTES + self.answer.as_ref().map_or(0, Bytes::len)
    }
}
