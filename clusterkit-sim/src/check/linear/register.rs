//! [`Register`]: the sequential object that a linearizable key behaves like, one value with its
//! version.
//!
//! The version of a write stays unknown if its response did not name it. The first response that
//! shows a version for the value determines that version, which must be greater than every earlier
//! version.

use std::fmt;

use crate::check::history::{
    ClientCall, ClientOperation, Outcome, Precondition, Response, Seen, Value, WriteVersion,
};

/// The state of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Register {
    value: Option<Value>,
    /// The version of the value if `exact`, otherwise the newest version known before it.
    version: WriteVersion,
    exact: bool,
}

impl Register {
    /// Returns the state after `operation`, or `None` if the operation cannot have had its response
    /// in this state.
    pub(super) fn after(self, operation: &ClientOperation) -> Option<Self> {
        let (expected, value) = match (operation.call, operation.outcome) {
            (ClientCall::Read { .. }, Outcome::Done(Response::Found(seen))) => {
                return self.shows(seen);
            }
            (
                ClientCall::CompareAndSet { expected, .. },
                Outcome::Done(Response::Mismatch(seen)),
            ) => {
                return self.shows(seen).filter(|seen| !seen.surely_is(expected));
            }
            (ClientCall::Write(value), _) => (None, Some(value)),
            (ClientCall::Delete, _) => (None, None),
            (ClientCall::CompareAndSet { expected, value }, _) => (Some(expected), value),
            (ClientCall::Read { .. }, _) => return None,
        };
        let version = match operation.outcome {
            Outcome::Done(Response::Written(version)) => version,
            Outcome::Unknown => None,
            Outcome::Done(_) | Outcome::Failed => return None,
        };
        let found = match expected {
            None => self,
            Some(expected) => self.shows(expected.as_seen())?,
        };
        let is_newer = version.is_none_or(|version| version > found.version);
        if is_newer {
            Some(Self {
                value,
                version: version.unwrap_or(found.version),
                exact: value.is_some() && version.is_some(),
            })
        } else {
            None
        }
    }

    /// Returns the state, refined by what the response `seen` reveals, or `None` if the response
    /// contradicts the state.
    fn shows(self, seen: Seen) -> Option<Self> {
        let (value, version) = match seen {
            Seen::Unsaid => return Some(self),
            Seen::Absent => {
                return if self.value.is_none() {
                    Some(self)
                } else {
                    None
                };
            }
            Seen::Version(version) => (None, Some(version)),
            Seen::Value(value, version) => (Some(value), version),
        };
        let stands = self.value?;
        if value.is_some_and(|value| value != stands) {
            return None;
        }
        match version {
            None => Some(self),
            Some(version) if self.exact => {
                if version == self.version {
                    Some(self)
                } else {
                    None
                }
            }
            Some(version) => {
                if version > self.version {
                    Some(Self {
                        version,
                        exact: true,
                        ..self
                    })
                } else {
                    None
                }
            }
        }
    }

    /// Returns true if the condition is certainly met, even if the version is still unknown.
    fn surely_is(self, expected: Precondition) -> bool {
        match expected {
            Precondition::Absent => self.value.is_none(),
            Precondition::Value(value) => self.value == Some(value),
            Precondition::Version(version) => self.exact && self.version == version,
        }
    }
}

impl Precondition {
    pub(super) const fn as_seen(self) -> Seen {
        match self {
            Self::Absent => Seen::Absent,
            Self::Version(version) => Seen::Version(version),
            Self::Value(value) => Seen::Value(value, None),
        }
    }
}

impl fmt::Display for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.value {
            None => f.write_str("absent"),
            Some(value) if self.exact => write!(f, "{value} {}", self.version),
            Some(value) => fmt::Display::fmt(&value, f),
        }
    }
}
