//! [`Strings`]: the data of one partition, and the commands that every replica applies to it.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{State, UnixMillis, Write};
use serde::{Deserialize, Serialize};

use super::expiry::{Condition, Expiry, is_before};
use super::protocol::Reply;

/// The delay of the purge timer. No command sees an expired key, so the timer can wait and delete
/// many keys at once. Writes wait for a purge, so `PURGE_MAX_KEYS` limits its size.
const PURGE_DELAY_MS: u64 = 100;
const PURGE_MAX_KEYS: usize = 1_000;

/// The largest value that `APPEND` produces, which is the size of the largest request. There is a
/// limit because `APPEND` copies the whole value.
const APPEND_MAX_BYTES: usize = 1 << 20;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Strings {
    values: HashMap<Bytes, Bytes>,
    expiries: Timers<Bytes>,
}

/// A command that every replica applies. Commands are stored in the WAL, so a released variant
/// never changes. A new variant needs a [version](Self::version).
#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// A read between the writes of a pipeline. Most other reads do not enter the log.
    Query(Query),
    Set(Bytes, Bytes),
    SetWith {
        key: Bytes,
        value: Bytes,
        if_exists: Option<bool>,
        ttl_ms: Option<i64>,
    },
    SetAll(Vec<[Bytes; 2]>),
    Delete(Vec<Bytes>),
    Add(Bytes, i64),
    Expire {
        key: Bytes,
        ttl_ms: i64,
    },
    /// Deletes at most this many expired keys.
    Purge(usize),
    /// `SET` with any of its options.
    Replace {
        key: Bytes,
        value: Bytes,
        if_exists: Option<bool>,
        expiry: Expiry,
        returns_old: bool,
    },
    SetAllIfAbsent(Vec<[Bytes; 2]>),
    Append(Bytes, Bytes),
    GetAndDelete(Bytes),
    GetAndExpire(Bytes, Expiry),
    ExpireIf(Bytes, Expiry, Vec<Condition>),
    Clear,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Query {
    Get(Bytes),
    GetAll(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Ttl(Bytes),
    TtlMillis(Bytes),
    Length(Bytes),
    Type(Bytes),
}

impl Command {
    /// Returns the first [`State::VERSION`] that has this command. A replica of an older build
    /// would halt at it.
    pub(super) const fn version(&self) -> u32 {
        match self {
            Self::Query(Query::Get(_) | Query::GetAll(_) | Query::Exists(_) | Query::Ttl(_))
            | Self::Set(..)
            | Self::SetWith { .. }
            | Self::SetAll(_)
            | Self::Delete(_)
            | Self::Add(..)
            | Self::Expire { .. }
            | Self::Purge(_) => 0,
            Self::Query(Query::TtlMillis(_) | Query::Length(_) | Query::Type(_))
            | Self::Replace { .. }
            | Self::SetAllIfAbsent(_)
            | Self::Append(..)
            | Self::GetAndDelete(_)
            | Self::GetAndExpire(..)
            | Self::ExpireIf(..)
            | Self::Clear => 1,
        }
    }
}

impl State for Strings {
    type Op = Vec<Command>;
    type Answer = Vec<Reply>;

    const VERSION: u32 = 1;

    fn apply(&mut self, write: Write<Vec<Command>>) -> Vec<Reply> {
        let execute = |command| {
            self.execute(command, write.time)
                .unwrap_or_else(|error| error)
        };
        write.op.into_iter().map(execute).collect()
    }

    fn needs_version(commands: &Vec<Command>) -> u32 {
        commands.iter().map(Command::version).max().unwrap_or(0)
    }

    fn is_delete(commands: &Vec<Command>) -> bool {
        commands.iter().all(|command| {
            matches!(
                command,
                Command::Delete(_)
                    | Command::GetAndDelete(_)
                    | Command::Clear
                    | Command::Purge(_)
                    | Command::Query(_)
            )
        })
    }

    fn next_timer(&self) -> Option<(UnixMillis, Vec<Command>)> {
        let (expiry, _) = self.expiries.first()?;
        Some((
            UnixMillis(expiry.0 + PURGE_DELAY_MS),
            vec![Command::Purge(PURGE_MAX_KEYS)],
        ))
    }

    fn retain_keys(&mut self, belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        self.values.retain(|key, _| belongs(key));
        self.expiries.retain(|key| belongs(key));
        true
    }

    fn canonical(&self) -> Option<impl Serialize> {
        Some((BTreeMap::from_iter(&self.values), &self.expiries))
    }
}

impl Strings {
    /// Returns the replies to `commands`, or `None` if they must go through the log. A read must do
    /// so if its key has expired but is not purged yet: an earlier `EXPIRE` may be in flight, and
    /// would bring the key back.
    pub(super) fn read(&self, commands: &[Command], now: UnixMillis) -> Option<Vec<Reply>> {
        let is_current = |key: &Bytes| is_before(now, self.expiries.get(key));
        let read = |command: &Command| {
            let Command::Query(query) = command else {
                return None;
            };
            let is_certain = match query {
                Query::Get(key)
                | Query::Ttl(key)
                | Query::TtlMillis(key)
                | Query::Length(key)
                | Query::Type(key) => is_current(key),
                Query::GetAll(keys) | Query::Exists(keys) => keys.iter().all(is_current),
            };
            is_certain.then(|| self.query(query, now))
        };
        commands.iter().map(read).collect()
    }

    pub(super) fn keys(&self, now: UnixMillis) -> Vec<Bytes> {
        let is_live = |key: &&Bytes| is_before(now, self.expiries.get(*key));
        self.values.keys().filter(is_live).cloned().collect()
    }

    /// As in Valkey, this includes expired keys until they are purged.
    pub(super) fn key_count(&self) -> usize {
        self.values.len()
    }

    fn query(&self, query: &Query, now: UnixMillis) -> Reply {
        let value = |key| self.value(key, now);
        let ttl = |key, unit_ms: u64| match (self.get(key, now), self.expiries.get(key)) {
            (None, _) => -2,
            (Some(_), None) => -1,
            (Some(_), Some(expiry)) => ((expiry.0 - now.0 + unit_ms / 2) / unit_ms).cast_signed(),
        };
        match query {
            Query::Get(key) => value(key),
            Query::GetAll(keys) => Reply::Array(keys.iter().map(value).collect()),
            Query::Exists(keys) => {
                Reply::count(keys.iter().filter_map(|key| self.get(key, now)).count())
            }
            Query::Ttl(key) => Reply::Integer(ttl(key, 1_000)),
            Query::TtlMillis(key) => Reply::Integer(ttl(key, 1)),
            Query::Length(key) => Reply::count(self.get(key, now).map_or(0, Bytes::len)),
            Query::Type(key) => Reply::Status(self.get(key, now).map_or("none", |_| "string")),
        }
    }

    fn execute(&mut self, command: Command, now: UnixMillis) -> Result<Reply, Reply> {
        match command {
            Command::Query(query) => return Ok(self.query(&query, now)),
            Command::Set(key, value) => self.set(key, value, None),
            Command::SetWith {
                key,
                value,
                if_exists,
                ttl_ms,
            } => {
                let expiry = ttl_ms.map_or(Expiry::Never, Expiry::After);
                let expiry = expiry.resolve(None, now, "set")?;
                if if_exists.is_some_and(|wanted| wanted != self.get(&key, now).is_some()) {
                    return Ok(Reply::Null);
                }
                self.set(key, value, expiry);
            }
            Command::Replace {
                key,
                value,
                if_exists,
                expiry,
                returns_old,
            } => {
                let expiry = expiry.resolve(self.expiry(&key, now), now, "set")?;
                let old = self.get(&key, now).cloned();
                let is_allowed = if_exists.is_none_or(|wanted| wanted == old.is_some());
                if is_allowed {
                    self.values.insert(key.clone(), value);
                    self.set_expiry(key, expiry, now);
                }
                if returns_old {
                    return Ok(old.map_or(Reply::Null, Reply::Bulk));
                }
                return Ok(if is_allowed { Reply::OK } else { Reply::Null });
            }
            Command::SetAll(pairs) => {
                for [key, value] in pairs {
                    self.set(key, value, None);
                }
            }
            Command::SetAllIfAbsent(pairs) => {
                let are_absent = pairs.iter().all(|[key, _]| self.get(key, now).is_none());
                if are_absent {
                    self.execute(Command::SetAll(pairs), now)?;
                }
                return Ok(Reply::Integer(are_absent.into()));
            }
            Command::Append(key, suffix) => return self.append(key, &suffix, now),
            Command::GetAndDelete(key) => {
                let value = self.value(&key, now);
                self.delete(&key, now);
                return Ok(value);
            }
            Command::GetAndExpire(key, expiry) => {
                let value = self.value(&key, now);
                return self.expire(key, expiry, &[], now).and(Ok(value));
            }
            Command::Delete(keys) => {
                return Ok(Reply::count(
                    keys.iter().filter(|key| self.delete(key, now)).count(),
                ));
            }
            Command::Add(key, amount) => {
                let value = self.get(&key, now);
                let sum = value
                    .map_or(Ok(0), |value| integer(value))?
                    .checked_add(amount);
                let sum =
                    sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
                let expiry = value.and_then(|_| self.expiries.get(&key));
                self.set(key, sum.to_string().into(), expiry);
                return Ok(Reply::Integer(sum));
            }
            Command::Expire { key, ttl_ms } => {
                return self.expire(key, Expiry::After(ttl_ms), &[], now);
            }
            Command::ExpireIf(key, expiry, conditions) => {
                return self.expire(key, expiry, &conditions, now);
            }
            Command::Clear => *self = Self::default(),
            Command::Purge(limit) => {
                for key in Vec::from_iter(self.expiries.due(now).take(limit).cloned()) {
                    self.delete(&key, now);
                }
            }
        }
        Ok(Reply::OK)
    }

    fn append(&mut self, key: Bytes, suffix: &[u8], now: UnixMillis) -> Result<Reply, Reply> {
        let old = self.get(&key, now).cloned().unwrap_or_default();
        let length = old.len() + suffix.len();
        if length > APPEND_MAX_BYTES {
            return Err(Reply::error(format!(
                "the value would have {length} bytes, must have at most {APPEND_MAX_BYTES}"
            )));
        }
        let expiry = self.expiry(&key, now);
        self.set(key, [&old[..], suffix].concat().into(), expiry);
        Ok(Reply::count(length))
    }

    fn expire(
        &mut self,
        key: Bytes,
        expiry: Expiry,
        conditions: &[Condition],
        now: UnixMillis,
    ) -> Result<Reply, Reply> {
        let old = self.expiry(&key, now);
        let new = expiry.resolve(old, now, "expire")?;
        if self.get(&key, now).is_none() {
            // Replicas of version 0 purge an expired key here, and all replicas must have the same
            // data.
            self.delete(&key, now);
            return Ok(Reply::Integer(0));
        }
        let is_allowed = conditions.iter().all(|condition| condition.holds(old, new));
        if is_allowed {
            self.set_expiry(key, new, now);
        }
        Ok(Reply::Integer(is_allowed.into()))
    }

    fn value(&self, key: &Bytes, now: UnixMillis) -> Reply {
        self.get(key, now).cloned().map_or(Reply::Null, Reply::Bulk)
    }

    fn expiry(&self, key: &Bytes, now: UnixMillis) -> Option<UnixMillis> {
        self.expiries.get(key).filter(|expiry| now < *expiry)
    }

    fn get(&self, key: &Bytes, now: UnixMillis) -> Option<&Bytes> {
        let is_live = is_before(now, self.expiries.get(key));
        self.values.get(key).filter(|_| is_live)
    }

    fn set(&mut self, key: Bytes, value: Bytes, expiry: Option<UnixMillis>) {
        match expiry {
            Some(expiry) => self.expiries.set(key.clone(), expiry),
            None => _ = self.expiries.cancel(&key),
        }
        self.values.insert(key, value);
    }

    fn set_expiry(&mut self, key: Bytes, expiry: Option<UnixMillis>, now: UnixMillis) {
        match expiry {
            Some(expiry) if now < expiry => self.expiries.set(key, expiry),
            Some(_) => _ = self.delete(&key, now),
            None => _ = self.expiries.cancel(&key),
        }
    }

    /// Returns whether the key existed and had not expired.
    fn delete(&mut self, key: &Bytes, now: UnixMillis) -> bool {
        let is_live = is_before(now, self.expiries.cancel(key));
        self.values.remove(key).is_some() && is_live
    }
}

/// Parses an integer as Valkey does: without a plus sign, spaces or leading zeros.
pub(super) fn integer(text: &[u8]) -> Result<i64, Reply> {
    let is_plain = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number
        .filter(|_| is_plain)
        .ok_or_else(|| Reply::error("value is not an integer or out of range"))
}
