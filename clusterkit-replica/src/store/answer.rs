//! [`TypedAnswer`]: one type for the answers of all commands of a state, and the [`Rejection`] that
//! takes the place of an answer.

use std::any::Any;

use bytes::Bytes;
use clusterkit::client::typed::TypedCommand;
use clusterkit_base::codec::{CodecError, value};
use clusterkit_http::calls::CallRefusal;
use serde::{Deserialize, Serialize};

use crate::store::scratch;

/// The record of `()`.
const UNIT: &[u8] = b"\x02\xc0";

/// The record of a [`TypedAnswer`] with [`UNIT`].
const TYPED_UNIT: &[u8] = b"\x02\xc4\x02\x02\xc0";

/// The first byte of a rejection. No record begins with this byte. The reason of the rejection
/// follows.
const REJECTED: u8 = 0xff;

/// The maximum length of a rejection's reason. A longer answer might not be remembered for a retry.
const REASON_MAX_BYTES: usize = 900;

/// The reason why the application has not carried out a call. Its caller gets
/// [`TypedCallError::Refused`](crate::typed::TypedCallError::Refused) with status 409.
///
/// A command returns it as its [`TypedAnswer`]: from [`State::check`](crate::State::check), or from
/// the `apply` of a store on disk, which then discards the changes. A query returns it as its
/// error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Rejection(String);

impl Rejection {
    /// Creates a rejection with the first 900 bytes of `reason`.
    pub fn new(reason: impl Into<String>) -> Self {
        let mut reason = reason.into();
        reason.truncate(reason.floor_char_boundary(REASON_MAX_BYTES));
        Self(reason)
    }

    pub(crate) fn refusal(&self) -> CallRefusal {
        CallRefusal::new(CallRefusal::REJECTED, self)
    }
}

impl From<Rejection> for TypedAnswer {
    fn from(rejection: Rejection) -> Self {
        Self([&[REJECTED], rejection.0.as_bytes()].concat().into())
    }
}

/// The [`Answer`](crate::State::Answer) of a state whose commands have their own answer types.
/// [`answer`] creates it. The default is the answer `()`, for an operation that is not a command,
/// such as the operation of a timer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TypedAnswer(Bytes);

impl Default for TypedAnswer {
    fn default() -> Self {
        Self(Bytes::from_static(UNIT))
    }
}

impl TypedAnswer {
    /// Returns the answer of a command of the type `C`, for a change feed or after
    /// [`Replica::write`](crate::Replica::write). Returns `None` if it does not have that form.
    #[must_use]
    pub fn of<C: TypedCommand>(&self) -> Option<C::Answer> {
        value::decode("answer", &self.0).ok()
    }

    /// Returns the rejection that the command has got in place of an answer.
    #[must_use]
    pub fn rejection(&self) -> Option<Rejection> {
        let reason = self.0.strip_prefix(&[REJECTED])?;
        Some(Rejection(String::from_utf8_lossy(reason).into()))
    }

    /// Returns what the caller gets.
    pub(crate) fn into_reply(self) -> Result<Bytes, CallRefusal> {
        self.rejection()
            .map_or(Ok(self.0), |rejection| Err(rejection.refusal()))
    }

    /// An answer that cannot be encoded becomes an empty record, for which the caller of the
    /// command gets an error.
    fn from_record(record: Result<scratch::Record, CodecError>) -> Self {
        Self(record.map_or_default(|record| copy_record(&record)))
    }
}

/// Copies the record of an answer. Many commands answer `()`, which needs no allocation.
pub(crate) fn copy_record(record: &[u8]) -> Bytes {
    match record {
        UNIT => Bytes::from_static(UNIT),
        TYPED_UNIT => Bytes::from_static(TYPED_UNIT),
        record => Bytes::copy_from_slice(record),
    }
}

/// Returns the record in `answer`, if that is a [`TypedAnswer`].
pub(crate) fn typed_record(answer: &dyn Any) -> Option<&[u8]> {
    Some(&answer.downcast_ref::<TypedAnswer>()?.0)
}

pub(crate) fn is_rejection(answer: &dyn Any) -> bool {
    typed_record(answer).is_some_and(|record| record.starts_with(&[REJECTED]))
}

/// Applies `command` with `apply`, which must return the answer type of that command.
pub fn answer<C: TypedCommand>(command: C, apply: impl FnOnce(C) -> C::Answer) -> TypedAnswer {
    TypedAnswer::from_record(scratch::encode("answer", &apply(command)))
}

/// As [`answer`], for an `apply` that can fail.
///
/// # Errors
/// The error of `apply`.
pub fn try_answer<C: TypedCommand, E>(
    command: C,
    apply: impl FnOnce(C) -> Result<C::Answer, E>,
) -> Result<TypedAnswer, E> {
    let record = scratch::encode("answer", &apply(command)?);
    Ok(TypedAnswer::from_record(record))
}
