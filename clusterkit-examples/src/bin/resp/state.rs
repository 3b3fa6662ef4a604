//! [`Strings`]: the data of one partition, and the commands that every replica applies to it.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{State, UnixMillis, Write};
use serde::{Deserialize, Serialize};

use super::protocol::Reply;

/// No command sees an expired key, so the timer can wait and delete many at once. Writes wait for it, hence the limit.
const PURGE_DELAY_MS: u64 = 100;
const PURGE_MAX_KEYS: usize = 1_000;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Strings {
    values: HashMap<Bytes, Bytes>,
    expiries: Timers<Bytes>,
}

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
    /// Deletes at most so many expired keys.
    Purge(usize),
}

#[derive(Serialize, Deserialize)]
pub(super) enum Query {
    Get(Bytes),
    GetAll(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Ttl(Bytes),
}

impl State for Strings {
    type Op = Vec<Command>;
    type Answer = Vec<Reply>;

    fn apply(&mut self, write: Write<Vec<Command>>) -> Vec<Reply> {
        let execute = |command| {
            self.execute(command, write.time)
                .unwrap_or_else(|error| error)
        };
        write.op.into_iter().map(execute).collect()
    }

    fn is_delete(commands: &Vec<Command>) -> bool {
        commands.iter().all(|command| {
            matches!(
                command,
                Command::Delete(_) | Command::Purge(_) | Command::Query(_)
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
    /// Returns the replies to `commands`, unless they must pass through the log. That holds for a key that has expired but
    /// is still there: an earlier `EXPIRE` may be in flight, and would bring it back.
    pub(super) fn read(&self, commands: &[Command], now: UnixMillis) -> Option<Vec<Reply>> {
        let is_current = |key: &Bytes| is_before(now, self.expiries.get(key));
        let read = |command: &Command| {
            let Command::Query(query) = command else {
                return None;
            };
            let is_certain = match query {
                Query::Get(key) | Query::Ttl(key) => is_current(key),
                Query::GetAll(keys) | Query::Exists(keys) => keys.iter().all(is_current),
            };
            is_certain.then(|| self.query(query, now))
        };
        commands.iter().map(read).collect()
    }

    fn query(&self, query: &Query, now: UnixMillis) -> Reply {
        let value = |key| self.get(key, now).cloned().map_or(Reply::Null, Reply::Bulk);
        match query {
            Query::Get(key) => value(key),
            Query::GetAll(keys) => Reply::Array(keys.iter().map(value).collect()),
            Query::Exists(keys) => {
                Reply::count(keys.iter().filter_map(|key| self.get(key, now)).count())
            }
            Query::Ttl(key) => Reply::Integer(match (self.get(key, now), self.expiries.get(key)) {
                (None, _) => -2,
                (Some(_), None) => -1,
                (Some(_), Some(expiry)) => ((expiry.0 - now.0 + 500) / 1_000).cast_signed(),
            }),
        }
    }

    fn execute(&mut self, command: Command, now: UnixMillis) -> Result<Reply, Reply> {
        let after = |ttl_ms: i64, name| {
            let expiry = now.0.cast_signed().checked_add(ttl_ms.max(0));
            expiry
                .map(|expiry| UnixMillis(expiry.cast_unsigned()))
                .ok_or_else(|| invalid_expiry(name))
        };
        match command {
            Command::Query(query) => return Ok(self.query(&query, now)),
            Command::Set(key, value) => self.set(key, value, None),
            Command::SetWith {
                key,
                value,
                if_exists,
                ttl_ms,
            } => {
                let expiry = ttl_ms.map(|ttl_ms| after(ttl_ms, "set")).transpose()?;
                if if_exists.is_some_and(|wanted| wanted != self.get(&key, now).is_some()) {
                    return Ok(Reply::Null);
                }
                self.set(key, value, expiry);
            }
            Command::SetAll(pairs) => {
                for [key, value] in pairs {
                    self.set(key, value, None);
                }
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
                let (expiry, exists) = (after(ttl_ms, "expire")?, self.get(&key, now).is_some());
                if exists && ttl_ms > 0 {
                    self.expiries.set(key, expiry);
                } else {
                    self.delete(&key, now);
                }
                return Ok(Reply::Integer(exists.into()));
            }
            Command::Purge(limit) => {
                for key in Vec::from_iter(self.expiries.due(now).take(limit).cloned()) {
                    self.delete(&key, now);
                }
            }
        }
        Ok(Reply::OK)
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

    /// Returns whether the key existed and had not expired.
    fn delete(&mut self, key: &Bytes, now: UnixMillis) -> bool {
        let is_live = is_before(now, self.expiries.cancel(key));
        self.values.remove(key).is_some() && is_live
    }
}

fn is_before(now: UnixMillis, expiry: Option<UnixMillis>) -> bool {
    expiry.is_none_or(|expiry| now < expiry)
}

/// Parses an integer as Valkey does: without a plus sign, spaces or leading zeros.
pub(super) fn integer(text: &[u8]) -> Result<i64, Reply> {
    let is_plain = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number
        .filter(|_| is_plain)
        .ok_or_else(|| Reply::error("value is not an integer or out of range"))
}

pub(super) fn invalid_expiry(command: &str) -> Reply {
    Reply::error(format!("invalid expire time in '{command}' command"))
}
