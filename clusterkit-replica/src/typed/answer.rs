//! [`TypedAnswer`]: one type for the answers of all commands of a state.

use bytes::Bytes;
use clusterkit::client::typed::TypedCommand;
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};

/// The record of `()`.
const UNIT: &[u8] = b"\x02\xc0";

/// The [`Answer`](crate::State::Answer) of a state whose commands have their own answer types. [`answer`] creates it. The default is
/// the answer `()`, for an operation that is no command, such as that of a timer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TypedAnswer(pub(super) Bytes);

impl Default for TypedAnswer {
    fn default() -> Self {
        Self(Bytes::from_static(UNIT))
    }
}

impl TypedAnswer {
    /// Returns the answer of a command of the type `C`, for a change feed or after [`Replica::write`](crate::Replica::write). Returns
    /// `None` if it does not have that form.
    #[must_use]
    pub fn of<C: TypedCommand>(&self) -> Option<C::Answer> {
        codec::decode("answer", &self.0).ok()
    }

    /// The caller of a command whose answer cannot be encoded gets an error for the empty record.
    fn from_record(record: Result<Vec<u8>, codec::CodecError>) -> Self {
        match record {
            Ok(record) if record == UNIT => Self::default(),
            record => Self(record.unwrap_or_default().into()),
        }
    }
}

/// Applies `command` with `apply`, which must return the answer type of that command.
pub fn answer<C: TypedCommand>(command: C, apply: impl FnOnce(C) -> C::Answer) -> TypedAnswer {
    TypedAnswer::from_record(codec::encode("answer", &apply(command)))
}
