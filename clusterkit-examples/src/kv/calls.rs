//! The typed calls of the service. They write the same operations as the HTTP routes, so the stored
//! data is the same.

use bytes::Bytes;
use clusterkit_client::typed::{TypedCommand, TypedQuery};
use clusterkit_replica::typed::CallRegistry;
use serde::{Deserialize, Serialize};

use super::records::{KvStore, Op};

/// The longest key, in bytes. Even when escaped, it fits into the head of a request.
pub(super) const KEY_MAX_BYTES: usize = 4_096;

/// Sets the value of a key.
#[derive(Debug, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "callers build it")]
pub struct SetValue(pub String, pub Bytes);

/// Adds 1 to a decimal value. The answer is the sum, or `None` if the value is not a decimal
/// integer.
#[derive(Debug, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "callers build it")]
pub struct IncrementValue(pub String);

/// Returns the value of a key.
#[derive(Debug, Serialize, Deserialize)]
#[allow(clippy::exhaustive_structs, reason = "callers build it")]
pub struct GetValue(pub String);

impl TypedCommand for SetValue {
    const NAME: &str = "set";
    type Answer = ();

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

impl TypedCommand for IncrementValue {
    const NAME: &str = "increment";
    type Answer = Option<i64>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

impl TypedQuery for GetValue {
    const NAME: &str = "get";
    type Answer = Option<Bytes>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

pub(super) fn register<S: KvStore>(
    calls: CallRegistry<S>,
    value_max_bytes: usize,
) -> CallRegistry<S> {
    let set = move |SetValue(key, value)| {
        check("the key", key.len(), 1, KEY_MAX_BYTES)?;
        check("the value", value.len(), 0, value_max_bytes)?;
        Ok(Op::Set(key, value))
    };
    let increment = |IncrementValue(key)| {
        check("the key", key.len(), 1, KEY_MAX_BYTES).map(|()| Op::Increment(key))
    };
    calls
        .command_with(set, drop)
        .command_with(increment, |sum| sum)
        .query_with(|view, GetValue(key), context| S::get(view, &key, context.time()))
}

fn check(what: &str, bytes: usize, min: usize, max: usize) -> Result<(), String> {
    let is_valid = (min..=max).contains(&bytes);
    is_valid.ok_or_else(|| format!("{what} has {bytes} bytes, must have {min} to {max}"))
}
