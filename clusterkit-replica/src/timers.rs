//! Durable timers: a state returns its next timer from
//! [`State::next_timer`](crate::State::next_timer), and [`Timers`] helps the state to find that
//! timer. The manual's page "Timers and jobs" has the guarantees.

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use clusterkit::cluster::UnixMillis;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A set of keys, each with a time, for use as a field of a [`State`](crate::State). It is
/// serialized as a map.
///
/// # Examples
/// ```
/// use std::collections::BTreeMap;
///
/// use clusterkit_replica::timers::Timers;
/// use clusterkit_replica::{State, UnixMillis, Write};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Clone, Default, Serialize, Deserialize)]
/// struct Sessions {
///     users: BTreeMap<String, String>,
///     expiries: Timers<String>,
/// }
///
/// #[derive(Serialize, Deserialize)]
/// enum Op {
///     Open { session: String, user: String },
///     Close(String),
/// }
///
/// impl State for Sessions {
///     type Op = Op;
///     type Answer = ();
///
///     fn apply(&mut self, write: Write<Op>) {
///         match write.op {
///             Op::Open { session, user } => {
///                 self.expiries.set(session.clone(), UnixMillis(write.time.0 + 60_000));
///                 self.users.insert(session, user);
///             }
///             Op::Close(session) => {
///                 self.expiries.cancel(&session);
///                 self.users.remove(&session);
///             }
///         }
///     }
///
///     fn next_timer(&self) -> Option<(UnixMillis, Op)> {
///         let (time, session) = self.expiries.first()?;
///         Some((time, Op::Close(session.clone())))
///     }
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias("TTL", "deadlines", "reminders"))]
pub struct Timers<K> {
    times: BTreeMap<K, UnixMillis>,
    queue: BTreeSet<(UnixMillis, K)>,
}

impl<K> Default for Timers<K> {
    fn default() -> Self {
        Self {
            times: BTreeMap::new(),
            queue: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone> Timers<K> {
    /// Sets the time of `key`, and replaces any time that it had before.
    pub fn set(&mut self, key: K, time: UnixMillis) {
        self.cancel(&key);
        self.times.insert(key.clone(), time);
        self.queue.insert((time, key));
    }

    /// Removes the time of `key`, and returns it.
    pub fn cancel<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<UnixMillis>
    where
        K: Borrow<Q>,
    {
        let (key, time) = self.times.remove_entry(key)?;
        self.queue.remove(&(time, key));
        Some(time)
    }

    /// Removes the time of every key for which `is_kept` is false.
    pub fn retain(&mut self, mut is_kept: impl FnMut(&K) -> bool) {
        self.times.retain(|key, _| is_kept(key));
        self.queue.retain(|(_, key)| self.times.contains_key(key));
    }

    /// Returns the time of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<UnixMillis>
    where
        K: Borrow<Q>,
    {
        self.times.get(key).copied()
    }

    /// Returns the earliest time with its key.
    #[must_use]
    pub fn first(&self) -> Option<(UnixMillis, &K)> {
        self.queue.first().map(|(time, key)| (*time, key))
    }

    /// Returns the keys whose time is at most `now`, the earliest first.
    pub fn due(&self, now: UnixMillis) -> impl Iterator<Item = &K> {
        self.queue
            .iter()
            .map_while(move |(time, key)| (*time <= now).then_some(key))
    }
}

impl<K: Serialize> Serialize for Timers<K> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.times.serialize(serializer)
    }
}

impl<'de, K: Ord + Clone + Deserialize<'de>> Deserialize<'de> for Timers<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let times = BTreeMap::<K, UnixMillis>::deserialize(deserializer)?;
        let queue = times.iter().map(|(key, time)| (*time, key.clone()));
        let queue = queue.collect();
        Ok(Self { times, queue })
    }
}
