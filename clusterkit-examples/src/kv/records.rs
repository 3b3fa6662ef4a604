//! The state machine of the service, for both stores.

use std::collections::BTreeMap;

use bytes::Bytes;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{
    DiskState, DiskView, Error, InMemory, OnDisk, State, Store, StoreError, Transaction,
    UnixMillis, Write,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

/// The records of one partition.
#[derive(Clone, Debug, Default)]
pub struct Records {
    values: BTreeMap<String, Bytes>,
    expiries: Timers<String>,
}

/// An operation on one record.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Op {
    /// Sets the value of a key, which then does not expire.
    Set(String, Bytes),
    /// Deletes a key.
    Delete(String),
    /// Sets the value of a key, which expires after the given number of milliseconds.
    SetExpiring(String, Bytes, u64),
    /// Adds 1 to a decimal value, or to 0 if the key has no value. The answer is the sum, or `None`
    /// if the value is not a decimal integer.
    Increment(String),
    /// Deletes a key that has expired. Only a timer writes it.
    Expire(String),
}

/// What [`apply`] needs of a store.
trait Table {
    fn value(&self, key: &str) -> Option<Bytes>;
    fn set_value(&mut self, key: String, value: Option<Bytes>);
    fn expiry(&self, key: &str) -> Option<UnixMillis>;
    fn set_expiry(&mut self, key: &str, expiry: Option<UnixMillis>);
}

fn apply(table: &mut impl Table, write: Write<Op>) -> Option<i64> {
    let (key, value, expiry, sum) = match write.op {
        Op::Set(key, value) => (key, Some(value), None, None),
        Op::Delete(key) | Op::Expire(key) => (key, None, None, None),
        // Replicas have no common clock, but they all see `write.time`.
        Op::SetExpiring(key, value, ttl_ms) => {
            let expiry = UnixMillis(write.time.0.saturating_add(ttl_ms));
            (key, Some(value), Some(expiry), None)
        }
        Op::Increment(key) => {
            let (value, expiry) = match table.expiry(&key) {
                Some(expiry) if expiry <= write.time => (None, None),
                expiry => (table.value(&key), expiry),
            };
            let number = value.map_or(Some(0_i64), |bytes| {
                str::from_utf8(&bytes).ok()?.trim().parse().ok()
            });
            let sum = number?.checked_add(1)?;
            (key, Some(sum.to_string().into()), expiry, Some(sum))
        }
    };
    table.set_expiry(&key, expiry);
    table.set_value(key, value);
    sum
}

// Deletes are still accepted when the disk is full, so that clients can free space.
const fn is_delete(op: &Op) -> bool {
    matches!(op, Op::Delete(_) | Op::Expire(_))
}

// This state machine is all that replication needs.
impl State for Records {
    type Op = Op;
    type Answer = Option<i64>;

    fn apply(&mut self, write: Write<Op>) -> Option<i64> {
        apply(self, write)
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        let (expiry, key) = self.expiries.first()?;
        Some((expiry, Op::Expire(key.clone())))
    }

    // No expiry affects another one, so many of them can share a commit.
    fn due_timers(&self, now: UnixMillis, limit: usize) -> Vec<Op> {
        let keys = self.expiries.due(now).take(limit);
        keys.cloned().map(Op::Expire).collect()
    }

    fn is_delete(op: &Op) -> bool {
        is_delete(op)
    }

    // Lets `clusterkit restore` fill a cluster that has more partitions than the backup.
    fn retain_keys(&mut self, belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        self.values.retain(|key, _| belongs(key.as_bytes()));
        self.expiries.retain(|key| belongs(key.as_bytes()));
        true
    }
}

impl Table for Records {
    fn value(&self, key: &str) -> Option<Bytes> {
        self.values.get(key).cloned()
    }

    fn set_value(&mut self, key: String, value: Option<Bytes>) {
        match value {
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
    }

    fn expiry(&self, key: &str) -> Option<UnixMillis> {
        self.expiries.get(key)
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<UnixMillis>) {
        match expiry {
            Some(expiry) => self.expiries.set(key.to_owned(), expiry),
            None => drop(self.expiries.cancel(key)),
        }
    }
}

// Earlier builds store only the map of values. So the expiries are the value of the empty key,
// which no client can use.
impl Serialize for Records {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let expiries = self
            .expiries
            .first()
            .map(|_| serde_json::to_vec(&self.expiries));
        let expiries = expiries.transpose().map_err(ser::Error::custom)?;
        let empty = String::new();
        let expiries = expiries.map(Bytes::from);
        serializer.collect_map(
            expiries
                .iter()
                .map(|encoded| (&empty, encoded))
                .chain(&self.values),
        )
    }
}

impl<'de> Deserialize<'de> for Records {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut values = BTreeMap::<String, Bytes>::deserialize(deserializer)?;
        let expiries = values
            .remove("")
            .map(|encoded| serde_json::from_slice(&encoded));
        let expiries = expiries.transpose().map_err(de::Error::custom)?;
        let expiries = expiries.unwrap_or_default();
        Ok(Self { values, expiries })
    }
}

/// On disk, each expiry has two records, which begin with these bytes: one is indexed by key, and
/// the other by time and key. No key begins with these bytes, because they are not valid UTF-8.
const BY_KEY: u8 = 0xfe;
const BY_TIME: u8 = 0xff;

fn by_key(key: &str) -> Vec<u8> {
    [&[BY_KEY], key.as_bytes()].concat()
}

fn by_time(expiry: UnixMillis, key: &str) -> Vec<u8> {
    [&[BY_TIME], &expiry.0.to_be_bytes()[..], key.as_bytes()].concat()
}

fn time_of(bytes: &[u8]) -> Option<UnixMillis> {
    Some(UnixMillis(u64::from_be_bytes(*bytes.first_chunk()?)))
}

/// Returns the timer of a record whose key [`by_time`] has built.
fn timer_of(record: &[u8]) -> Option<(UnixMillis, Op)> {
    let key = str::from_utf8(record.get(9..)?).ok()?;
    Some((time_of(&record[1..])?, Op::Expire(key.to_owned())))
}

// The same state machine for data that is larger than memory.
impl DiskState for Records {
    type Op = Op;
    type Answer = Option<i64>;

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> Option<i64> {
        apply(data, write)
    }

    // Lets `clusterkit restore` move a cluster from memory to this store.
    fn import(data: &mut Transaction<'_>, page: &[u8]) -> Result<(), StoreError> {
        let records = InMemory::<Self>::decode(page)?;
        for (key, value) in &records.values {
            data.set_expiry(key, records.expiry(key));
            data.put(key, value);
        }
        Ok(())
    }

    fn next_timer(data: &DiskView) -> Result<Option<(UnixMillis, Op)>, Error> {
        let first = data.scan([BY_TIME]).next().transpose()?;
        Ok(first.and_then(|(record, _)| timer_of(&record)))
    }

    fn due_timers(data: &DiskView, now: UnixMillis, limit: usize) -> Result<Vec<Op>, Error> {
        let mut ops = Vec::new();
        for record in data.scan([BY_TIME]).take(limit) {
            match timer_of(&record?.0) {
                Some((expiry, op)) if expiry <= now => ops.push(op),
                _ => break,
            }
        }
        Ok(ops)
    }

    fn is_delete(op: &Op) -> bool {
        is_delete(op)
    }

    fn retain_keys(record: &[u8], _value: &[u8], belongs: &dyn Fn(&[u8]) -> bool) -> Option<bool> {
        Some(belongs(match record.first() {
            Some(&BY_KEY) => &record[1..],
            Some(&BY_TIME) => record.get(9..)?,
            _ => record,
        }))
    }
}

impl Table for Transaction<'_> {
    fn value(&self, key: &str) -> Option<Bytes> {
        self.get(key).map(Bytes::from)
    }

    fn set_value(&mut self, key: String, value: Option<Bytes>) {
        match value {
            Some(value) => self.put(key, value),
            None => drop(self.delete(key)),
        }
    }

    fn expiry(&self, key: &str) -> Option<UnixMillis> {
        time_of(&self.get(by_key(key))?)
    }

    fn set_expiry(&mut self, key: &str, expiry: Option<UnixMillis>) {
        if let Some(before) = self.expiry(key) {
            self.delete(by_key(key));
            self.delete(by_time(before, key));
        }
        if let Some(expiry) = expiry {
            self.put(by_key(key), expiry.0.to_be_bytes());
            self.put(by_time(expiry, key), []);
        }
    }
}

/// How the handlers read either store.
pub(super) trait KvStore: Store<Op = Op, Answer = Option<i64>> {
    /// Returns the value of `key`, unless it has expired at `now`: its timer may be late.
    fn get(view: &Self::View, key: &str, now: UnixMillis) -> Result<Option<Bytes>, Error>;

    fn for_each(view: &Self::View, visit: impl FnMut(&str, &[u8])) -> Result<(), Error>;
}

impl KvStore for InMemory<Records> {
    fn get(records: &Records, key: &str, now: UnixMillis) -> Result<Option<Bytes>, Error> {
        let is_valid = records.expiry(key).is_none_or(|expiry| now < expiry);
        Ok(records.value(key).filter(|_| is_valid))
    }

    fn for_each(records: &Records, mut visit: impl FnMut(&str, &[u8])) -> Result<(), Error> {
        for (key, value) in &records.values {
            visit(key, value);
        }
        Ok(())
    }
}

impl KvStore for OnDisk<Records> {
    fn get(data: &DiskView, key: &str, now: UnixMillis) -> Result<Option<Bytes>, Error> {
        let expiry = data.get(by_key(key))?.and_then(|bytes| time_of(&bytes));
        let is_valid = expiry.is_none_or(|expiry| now < expiry);
        Ok(data.get(key)?.filter(|_| is_valid).map(Bytes::from))
    }

    fn for_each(data: &DiskView, mut visit: impl FnMut(&str, &[u8])) -> Result<(), Error> {
        for record in data.scan("") {
            let (key, value) = record?;
            let Ok(key) = str::from_utf8(&key) else { break };
            visit(key, &value);
        }
        Ok(())
    }
}
