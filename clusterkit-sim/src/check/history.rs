//! [`History`]: the requests of clients and their responses, for custom data and for the key-value
//! service.
//!
//! A run records the history. Afterwards the checkers `linear` and `records` check it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::id::LogIndex;
use xxhash_rust::xxh3::xxh3_64;

/// A value as the checkers compare it. The checks are strictest if no two writes use the same
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(pub u64);

impl Value {
    /// Returns the value for `bytes`: the number if they are decimal digits, otherwise their hash.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let text = std::str::from_utf8(bytes).ok();
        let number = text.filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
        Self(
            number
                .and_then(|number| number.parse().ok())
                .unwrap_or_else(|| xxh3_64(bytes)),
        )
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The position of a write among the writes of its key. A later write has a greater version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(clippy::exhaustive_structs, reason = "both services have just these")]
pub struct WriteVersion {
    /// For the key-value service, the epoch before the dot of a version. For custom data, 0.
    pub epoch: u64,
    /// For the key-value service, the number after the dot of a version. For custom data, the log
    /// index.
    pub number: u64,
}

impl From<LogIndex> for WriteVersion {
    fn from(index: LogIndex) -> Self {
        Self {
            epoch: 0,
            number: index.0,
        }
    }
}

impl fmt::Display for WriteVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}.{}", self.epoch, self.number)
    }
}

/// The request of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the operations on one key")]
pub enum ClientCall {
    /// Reads the key.
    Read {
        /// Whether the read must be linearizable. This is guaranteed for custom data read behind a
        /// read barrier, and by the key-value service while the responding node is the primary. Any
        /// other read may be stale: its result must have been true at some time before the
        /// response.
        fresh: bool,
    },
    /// Writes the value without a condition.
    Write(Value),
    /// Deletes the value without a condition.
    Delete,
    /// Writes `value`, or deletes the key if `value` is `None`, on condition that the key has
    /// `expected`.
    CompareAndSet {
        /// The condition on the current value.
        expected: Precondition,
        /// The new value.
        value: Option<Value>,
    },
}

/// The condition of [`ClientCall::CompareAndSet`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the conditions of compare-and-set")]
pub enum Precondition {
    /// The key has no value.
    Absent,
    /// The value has this version.
    Version(WriteVersion),
    /// The key has this value.
    Value(Value),
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "applied, not applied or unknown")]
pub enum Outcome {
    /// The operation took effect between the call and the return.
    Done(Response),
    /// The operation was not applied and never will be.
    Failed,
    /// The operation may be applied at any time after the call, or never.
    Unknown,
}

/// The response that the client received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "the responses to a `ClientCall`")]
pub enum Response {
    /// A read found this.
    Found(Seen),
    /// The key was written or deleted. The version is present if the response contains it.
    Written(Option<WriteVersion>),
    /// A compare-and-set changed nothing, because the key has this value.
    Mismatch(Seen),
}

/// What a response says about the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_enums,
    reason = "what the answers of both services say"
)]
pub enum Seen {
    /// The key has no value.
    Absent,
    /// The key has a value of this version.
    Version(WriteVersion),
    /// The key has this value. The version is present if the response contains it.
    Value(Value, Option<WriteVersion>),
    /// The response does not say.
    Unsaid,
}

impl Seen {
    /// Returns the value, if the response contains one.
    #[must_use]
    pub const fn value(self) -> Option<Value> {
        match self {
            Self::Value(value, _) => Some(value),
            Self::Absent | Self::Version(_) | Self::Unsaid => None,
        }
    }
}

/// A time, and the position in the order of recording.
pub(super) type Moment = (Duration, u64);

/// One call of one client and its result.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOperation {
    /// Number of the client.
    pub client: u32,
    /// Key that the call is about.
    pub key: Arc<str>,
    /// The request.
    pub call: ClientCall,
    /// Time of the call.
    pub invoked_at: Duration,
    /// Time of the return, `None` while the operation is pending.
    pub returned_at: Option<Duration>,
    /// The outcome. `Unknown` while the operation is pending.
    pub outcome: Outcome,
    invoked: u64,
    returned: u64,
}

impl ClientOperation {
    pub(super) const fn invoked(&self) -> Moment {
        (self.invoked_at, self.invoked)
    }

    /// Returns the time of the return and the response, if the operation was carried out.
    pub(super) fn done(&self) -> Option<(Moment, Response)> {
        match (self.returned_at, self.outcome) {
            (Some(at), Outcome::Done(answer)) => Some(((at, self.returned), answer)),
            _ => None,
        }
    }

    /// Returns the value that the operation asks to store, `Some(None)` for a deletion and `None`
    /// for a read.
    #[doc(hidden)]
    pub const fn wanted(&self) -> Option<Option<Value>> {
        match self.call {
            ClientCall::Read { .. } => None,
            ClientCall::Write(value) => Some(Some(value)),
            ClientCall::Delete => Some(None),
            ClientCall::CompareAndSet { value, .. } => Some(value),
        }
    }

    /// Returns the value that the operation may store, or `None` if it surely changes nothing.
    #[doc(hidden)]
    pub fn effect(&self) -> Option<Option<Value>> {
        match self.outcome {
            Outcome::Done(Response::Written(_)) | Outcome::Unknown => self.wanted(),
            Outcome::Done(_) | Outcome::Failed => None,
        }
    }

    /// Returns what the response says about the value of the key.
    #[doc(hidden)]
    pub fn seen(&self) -> Option<Seen> {
        match self.outcome {
            Outcome::Done(Response::Found(seen) | Response::Mismatch(seen)) => Some(seen),
            _ => None,
        }
    }

    /// Returns true if the response must not show a state from before the call.
    pub(super) const fn is_fresh(&self) -> bool {
        !matches!(self.call, ClientCall::Read { fresh: false })
    }
}

/// Identifies a pending operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallTicket(usize);

/// The operations of all clients on all keys.
///
/// # Ordering
/// Times are virtual time. Events at the same time happened in the order of recording. In a
/// simulation that runs its hosts in turns, the shortest message delay must not be shorter than a
/// turn. Otherwise an effect would be recorded before its cause.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<ClientOperation>,
    by_key: BTreeMap<Arc<str>, Vec<usize>>,
    recorded: u64,
}

impl History {
    /// Returns an empty history.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records a call of `client`. Its outcome is unknown until [`Self::ended`].
    pub fn invoke(&mut self, client: u32, key: &str, call: ClientCall, at: Duration) -> CallTicket {
        let key = match self.by_key.get_key_value(key) {
            Some((key, _)) => Arc::clone(key),
            None => Arc::from(key),
        };
        let number = self.operations.len();
        self.by_key
            .entry(Arc::clone(&key))
            .or_default()
            .push(number);
        self.recorded += 1;
        self.operations.push(ClientOperation {
            client,
            key,
            call,
            invoked_at: at,
            returned_at: None,
            outcome: Outcome::Unknown,
            invoked: self.recorded,
            returned: 0,
        });
        CallTicket(number)
    }

    /// Records the outcome of the operation `ticket`. Later outcomes of the same operation are
    /// ignored.
    pub fn ended(&mut self, ticket: CallTicket, at: Duration, outcome: Outcome) {
        self.recorded += 1;
        let Some(operation) = self.operations.get_mut(ticket.0) else {
            return;
        };
        if operation.returned_at.is_none() {
            operation.returned_at = Some(at);
            operation.outcome = outcome;
            operation.returned = self.recorded;
        }
    }

    /// Weakens the completed operations for which `is_excused` holds, so that they cannot cause a
    /// violation. A write gets an unknown outcome, because it may have been lost. A read counts as
    /// failed, because it may have seen such a write.
    #[doc(hidden)]
    pub fn excuse(&mut self, is_excused: impl Fn(&ClientOperation) -> bool) {
        for operation in &mut self.operations {
            if operation.done().is_some() && is_excused(operation) {
                operation.outcome = match operation.effect() {
                    Some(_) => Outcome::Unknown,
                    None => Outcome::Failed,
                };
            }
        }
    }

    /// Returns the operations in the order of recording.
    #[must_use]
    pub fn operations(&self) -> &[ClientOperation] {
        &self.operations
    }

    /// Returns the pending operations.
    pub fn open(&self) -> impl Iterator<Item = &ClientOperation> {
        let all = self.operations.iter();
        all.filter(|operation| operation.returned_at.is_none())
    }

    /// Returns the operations of `key` as readable lines, in the order of recording.
    #[must_use]
    pub fn lines(&self, key: &str) -> Vec<String> {
        let of_key = self.by_key.get(key).into_iter().flatten();
        of_key
            .map(|&number| self.operations[number].to_string())
            .collect()
    }

    /// Returns every key with its operations, in the order of recording.
    #[doc(hidden)]
    pub fn keys(&self) -> impl Iterator<Item = (&Arc<str>, Vec<&ClientOperation>)> {
        self.by_key.iter().map(|(key, numbers)| {
            let of_key = numbers.iter().map(|&number| &self.operations[number]);
            (key, of_key.collect())
        })
    }
}

impl fmt::Display for ClientOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "c{} {} ", self.client, self.call)?;
        match self.returned_at {
            Some(at) => {
                let from = self.invoked_at.as_secs_f64();
                let to = at.as_secs_f64();
                write!(f, "[{from:.6} to {to:.6}] {}", self.outcome)
            }
            None => write!(f, "[{:.6} on] open", self.invoked_at.as_secs_f64()),
        }
    }
}

impl fmt::Display for ClientCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { fresh: true } => f.write_str("read"),
            Self::Read { fresh: false } => f.write_str("stale-read"),
            Self::Write(value) => write!(f, "write {value}"),
            Self::Delete => f.write_str("delete"),
            Self::CompareAndSet { expected, value } => {
                write!(f, "if {expected} ")?;
                match value {
                    Some(value) => write!(f, "write {value}"),
                    None => f.write_str("delete"),
                }
            }
        }
    }
}

impl fmt::Display for Precondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("absent"),
            Self::Version(version) => fmt::Display::fmt(version, f),
            Self::Value(value) => fmt::Display::fmt(value, f),
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done(Response::Found(seen)) => fmt::Display::fmt(seen, f),
            Self::Done(Response::Written(None)) => f.write_str("ok"),
            Self::Done(Response::Written(Some(version))) => write!(f, "ok {version}"),
            Self::Done(Response::Mismatch(seen)) => write!(f, "mismatch {seen}"),
            Self::Failed => f.write_str("failed"),
            Self::Unknown => f.write_str("unknown"),
        }
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("-> absent"),
            Self::Version(version) => write!(f, "-> {version}"),
            Self::Value(value, None) => write!(f, "-> {value}"),
            Self::Value(value, Some(version)) => write!(f, "-> {value} {version}"),
            Self::Unsaid => f.write_str("-> unsaid"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_read_as_lines() {
        let at = Duration::from_millis;
        let version = WriteVersion::from(LogIndex(9));
        let mut history = History::new();
        let write = history.invoke(1, "a", ClientCall::Write(Value(5)), at(1));
        let other = history.invoke(1, "b", ClientCall::Delete, at(1));
        let swap = ClientCall::CompareAndSet {
            expected: Precondition::Version(version),
            value: None,
        };
        let swap = history.invoke(2, "a", swap, at(2));
        history.invoke(3, "a", ClientCall::Read { fresh: false }, at(2));
        let written = Outcome::Done(Response::Written(Some(version)));
        history.ended(write, at(3), written);
        history.ended(write, at(4), Outcome::Failed);
        let seen = Seen::Value(Value(6), None);
        history.ended(swap, at(4), Outcome::Done(Response::Mismatch(seen)));
        history.ended(other, at(4), Outcome::Unknown);
        let lines = [
            "c1 write 5 [0.001000 to 0.003000] ok v0.9",
            "c2 if v0.9 delete [0.002000 to 0.004000] mismatch -> 6",
            "c3 stale-read [0.002000 on] open",
        ];
        assert_eq!(history.lines("a"), lines);
        assert_eq!(history.open().count(), 1);
    }

    #[test]
    fn decimal_digits_become_their_number() {
        assert_eq!(Value::of(b"17"), Value(17));
        assert_ne!(Value::of(b"+17"), Value(17));
        assert_eq!(Value::of(b"x"), Value::of(b"x"));
        assert_ne!(Value::of(b""), Value::of(b"y"));
    }
}
