//! [`Expiry`]: the lifetime that a command gives a key. `state` resolves it with the time of the
//! operation.

use clusterkit_replica::UnixMillis;
use serde::{Deserialize, Serialize};

use super::protocol::Reply;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Expiry {
    Keep,
    Never,
    /// Milliseconds after the operation.
    After(i64),
    /// Milliseconds since 1970.
    At(i64),
}

impl Expiry {
    /// Returns the new expiry time of a key that has the time `old`. An error names `command`.
    pub(super) fn resolve(
        self,
        old: Option<UnixMillis>,
        now: UnixMillis,
        command: &str,
    ) -> Result<Option<UnixMillis>, Reply> {
        let time = match self {
            Self::Keep => return Ok(old),
            Self::Never => return Ok(None),
            Self::After(ttl_ms) => now.0.cast_signed().checked_add(ttl_ms),
            Self::At(time) => Some(time),
        };
        let time = time.ok_or_else(|| invalid_expiry(command))?;
        Ok(Some(UnixMillis(time.max(0).cast_unsigned())))
    }
}

/// The options `NX`, `XX`, `GT` and `LT` of `EXPIRE`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Condition {
    Persistent,
    Volatile,
    Later,
    Earlier,
}

impl Condition {
    pub(super) fn holds(self, old: Option<UnixMillis>, new: Option<UnixMillis>) -> bool {
        match self {
            Self::Persistent => old.is_none(),
            Self::Volatile => old.is_some(),
            Self::Later => old.is_some_and(|old| is_before(old, new)),
            Self::Earlier => new.is_some_and(|new| is_before(new, old)),
        }
    }
}

pub(super) fn is_before(time: UnixMillis, expiry: Option<UnixMillis>) -> bool {
    expiry.is_none_or(|expiry| time < expiry)
}

pub(super) fn invalid_expiry(command: &str) -> Reply {
    Reply::error(format!("invalid expire time in '{command}' command"))
}
