//! [`Locks`]: the locks of one partition, as a replicated state.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;
use clusterkit_core::planted;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::partitions::time::AHEAD_MAX;
use crate::position::Write;
use crate::store::State;
use crate::timers::Timers;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Locks {
    grants: BTreeMap<String, Grant>,
    expiries: Timers<String>,
    last_token: u64,
    /// For each lock that a new primary has extended: the time at which it is released, unless its
    /// holder renews it.
    ///
    /// Release 0.1.3 drops this field, so replicas may differ in it. It only chooses timers, and
    /// must never change the effect of an operation.
    #[serde(default, skip_serializing_if = "is_empty")]
    deadlines: Timers<String>,
}

/// The fields of [`Locks`] that are equal on all replicas.
#[derive(Serialize)]
struct Canonical<'a> {
    grants: &'a BTreeMap<String, Grant>,
    expiries: &'a Timers<String>,
    last_token: u64,
}

fn is_empty(timers: &Timers<String>) -> bool {
    timers.first().is_none()
}

#[derive(Clone, Serialize, Deserialize)]
struct Grant {
    holder: String,
    token: u64,
    ttl_ms: u64,
    /// The epoch of the primary by whose clock the grant expires.
    epoch: Epoch,
    /// Wakes the first waiter on this node.
    #[serde(skip)]
    ended: OnceLock<watch::Sender<()>>,
}

/// What happens to a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Action {
    Acquire { holder: String, ttl_ms: u64 },
    Renew { token: u64, ttl_ms: u64 },
    Release { token: u64 },
    Expire,
}

/// The status of a lock, as seen by a caller that wants to acquire it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Free,
    Own,
    Taken,
    /// The lock was taken with a timestamp in the future. After a reset of the time, an attempt to
    /// acquire the lock corrects its expiry.
    TakenInFuture,
}

impl Locks {
    /// Returns the status of the lock `name` for `holder`. The state may have been rolled back at
    /// `rewound`. A grant from before that time does not count as the holder's own, because a later
    /// grant may have had a higher token.
    pub(super) fn standing(
        &self,
        name: &str,
        holder: &str,
        now: UnixMillis,
        rewound: Option<UnixMillis>,
    ) -> Standing {
        // Ignore a rollback time in the future, which a reset of the time leaves behind.
        let rewound = rewound.filter(|at| *at <= now + AHEAD_MAX);
        let is_current = |grant: &Grant| rewound.is_none_or(|at| first_token(at) <= grant.token);
        match self.grants.get(name) {
            None => Standing::Free,
            Some(grant) if grant.holder == holder && is_current(grant) => Standing::Own,
            Some(grant) if self.expiries.get(name) > Some(grant.expiry(now + AHEAD_MAX)) => {
                Standing::TakenInFuture
            }
            Some(_) => Standing::Taken,
        }
    }

    /// Returns a channel that changes or closes when the current grant of `name` ends.
    pub(super) fn watch_end(&self, name: &str) -> Option<watch::Receiver<()>> {
        let ended = &self.grants.get(name)?.ended;
        Some(ended.get_or_init(watch::Sender::default).subscribe())
    }

    fn release_of(&self, name: &str) -> Option<(String, Action)> {
        let token = self.grants.get(name)?.token;
        Some((name.to_owned(), Action::Release { token }))
    }
}

/// Returns the lowest token for a grant at `time`. Because tokens derive from the time, they also
/// rise after a restore from a backup. They are small enough to stay exact in JSON.
const fn first_token(time: UnixMillis) -> u64 {
    time.0.saturating_mul(1_000)
}

impl Grant {
    const fn expiry(&self, renewed: UnixMillis) -> UnixMillis {
        UnixMillis(renewed.0.saturating_add(self.ttl_ms))
    }
}

impl State for Locks {
    type Op = (String, Action);
    /// The fencing token, or `None` if the caller does not hold the lock.
    type Answer = Option<u64>;

    fn apply(&mut self, write: Write<Self::Op>) -> Option<u64> {
        let (name, action) = write.op;
        let epoch = write.position.epoch;
        let (grant, ttl_ms) = match (action, self.grants.get_mut(&name)) {
            (Action::Acquire { holder, ttl_ms }, None) => {
                self.last_token = (self.last_token + 1).max(first_token(write.time));
                let token = self.last_token;
                planted!(LockTokenRepeats => let token = epoch.0);
                let grant = Grant {
                    holder,
                    token,
                    ttl_ms,
                    epoch,
                    ended: OnceLock::new(),
                };
                (self.grants.entry(name.clone()).or_insert(grant), ttl_ms)
            }
            (Action::Acquire { holder, ttl_ms }, Some(grant)) if grant.holder == holder => {
                (grant, ttl_ms)
            }
            (Action::Acquire { .. }, Some(grant)) => {
                let latest = grant.expiry(write.time);
                if self.expiries.get(&name) > Some(latest) {
                    self.expiries.set(name, latest);
                }
                return None;
            }
            (Action::Renew { token, ttl_ms }, Some(grant)) if grant.token == token => {
                planted!(LockIgnoresRenewal => return Some(token));
                (grant, ttl_ms)
            }
            // The clock of this primary may be ahead of the one that set the expiry.
            (Action::Expire, Some(grant)) if grant.epoch != epoch => {
                let expiry = grant.expiry(write.time);
                // The last renewal was before this entry, so by this deadline the holder has given
                // up the lock according to every valid clock.
                let deadline = expiry + AHEAD_MAX;
                if self
                    .deadlines
                    .get(&name)
                    .is_none_or(|known| deadline < known)
                {
                    self.deadlines.set(name.clone(), deadline);
                }
                grant.epoch = epoch;
                self.expiries.set(name, expiry);
                return Some(grant.token);
            }
            (Action::Release { token }, Some(grant)) if grant.token != token => return None,
            (Action::Release { .. } | Action::Expire, _) => {
                self.expiries.cancel(&name);
                self.deadlines.cancel(&name);
                let grant = self.grants.remove(&name)?;
                if let Some(ended) = grant.ended.get() {
                    ended.send_replace(());
                }
                return Some(grant.token);
            }
            (Action::Renew { .. }, _) => return None,
        };
        grant.ttl_ms = ttl_ms;
        grant.epoch = epoch;
        self.deadlines.cancel(&name);
        self.expiries.set(name, grant.expiry(write.time));
        Some(grant.token)
    }

    fn next_timer(&self) -> Option<(UnixMillis, Self::Op)> {
        let (time, name) = self.expiries.first()?;
        match self.deadlines.first() {
            Some((deadline, name)) if deadline <= time => Some((deadline, self.release_of(name)?)),
            _ => Some((time, (name.clone(), Action::Expire))),
        }
    }

    fn due_timers(&self, now: UnixMillis, limit: usize) -> Vec<Self::Op> {
        let releases = self
            .deadlines
            .due(now)
            .filter_map(|name| self.release_of(name));
        let stays = |name: &&String| self.deadlines.get(*name).is_none_or(|time| now < time);
        let expiries = self.expiries.due(now).filter(stays);
        let expiries = expiries.map(|name| (name.clone(), Action::Expire));
        releases.chain(expiries).take(limit).collect()
    }

    fn is_delete(op: &Self::Op) -> bool {
        !matches!(op.1, Action::Acquire { .. })
    }

    fn canonical(&self) -> Option<impl Serialize> {
        Some(Canonical {
            grants: &self.grants,
            expiries: &self.expiries,
            last_token: self.last_token,
        })
    }

    fn retain_keys(&mut self, belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        self.grants.retain(|name, _| belongs(name.as_bytes()));
        self.expiries.retain(|name| belongs(name.as_bytes()));
        self.deadlines.retain(|name| belongs(name.as_bytes()));
        true
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_base::codec;

    use super::*;
    use crate::position::Position;

    fn apply(locks: &mut Locks, epoch: u64, time: u64, action: Action) -> Option<u64> {
        let epoch = Epoch(epoch);
        let seq = 1;
        let op = (String::from("lock"), action);
        locks.apply(Write::new(Position { epoch, seq }, UnixMillis(time), op))
    }

    fn acquire(holder: &str) -> Action {
        let holder = holder.into();
        let ttl_ms = 100;
        Action::Acquire { holder, ttl_ms }
    }

    #[test]
    fn only_the_holder_renews_and_releases_and_the_next_token_is_higher() {
        let locks = &mut Locks::default();
        let token = apply(locks, 1, 5, acquire("ann")).unwrap();
        assert_eq!(apply(locks, 1, 5, acquire("ann")), Some(token));
        assert_eq!(apply(locks, 1, 5, acquire("bob")), None);
        let renew = |token| Action::Renew { token, ttl_ms: 300 };
        assert_eq!(apply(locks, 1, 5, renew(token - 1)), None);
        assert_eq!(apply(locks, 1, 5, Action::Release { token: 1 }), None);
        assert_eq!(apply(locks, 1, 5, renew(token)), Some(token));
        assert_eq!(locks.next_timer().unwrap().0, UnixMillis(305));
        assert_eq!(apply(locks, 1, 5, Action::Release { token }), Some(token));
        assert_eq!(apply(locks, 1, 5, renew(token)), None);
        assert!(locks.next_timer().is_none());
        assert_eq!(apply(locks, 1, 5, acquire("bob")), Some(token + 1));
    }

    #[test]
    fn a_grant_that_a_restore_has_brought_back_is_not_given_to_its_waiter() {
        let locks = &mut Locks::default();
        apply(locks, 1, 5, acquire("ann"));
        let standing = |at| locks.standing("lock", "ann", UnixMillis(10), Some(UnixMillis(at)));
        assert_eq!([5, 6].map(standing), [Standing::Own, Standing::Taken]);
    }

    #[test]
    fn a_new_primary_whose_clock_is_ahead_waits_a_whole_time_to_live() {
        let locks = &mut Locks::default();
        apply(locks, 1, 5, acquire("ann")).unwrap();
        apply(locks, 2, 9_000, Action::Expire);
        assert_eq!(apply(locks, 2, 9_000, acquire("bob")), None);
        assert_eq!(locks.next_timer().unwrap().0, UnixMillis(9_100));
        apply(locks, 2, 9_100, Action::Expire);
        assert!(apply(locks, 2, 9_100, acquire("bob")).is_some());
    }

    /// Fires each timer on a new primary that has started from a snapshot. Returns when the lock
    /// ends.
    fn end_under_changing_primaries(mut locks: Locks) -> UnixMillis {
        for epoch in 10..100 {
            locks = codec::decode("state", &codec::encode("state", &locks).unwrap()).unwrap();
            let (time, (_, action)) = locks.next_timer().unwrap();
            assert_eq!(locks.due_timers(time, 9).len(), 1);
            apply(&mut locks, epoch, time.0, action);
            if locks.grants.is_empty() {
                assert!(is_empty(&locks.deadlines));
                return time;
            }
        }
        panic!("the lock never ends");
    }

    #[test]
    fn a_lock_ends_however_often_the_primary_changes_but_not_before_its_renewal_does() {
        let mut locks = Locks::default();
        let token = apply(&mut locks, 1, 0, acquire("ann")).unwrap();
        assert_eq!(
            end_under_changing_primaries(locks.clone()),
            UnixMillis(200) + AHEAD_MAX
        );
        apply(&mut locks, 2, 100, Action::Expire);
        let ttl_ms = 60_000;
        apply(&mut locks, 2, 150, Action::Renew { token, ttl_ms });
        assert_eq!(
            end_under_changing_primaries(locks),
            UnixMillis(120_150) + AHEAD_MAX
        );
    }

    #[test]
    fn a_replica_is_equal_to_one_whose_build_has_no_deadlines() {
        let locks = &mut Locks::default();
        apply(locks, 1, 0, acquire("ann"));
        apply(locks, 2, 100, Action::Expire);
        let canonical = codec::encode("state", &locks.canonical()).unwrap();
        locks.deadlines = Timers::default();
        assert_eq!(canonical, codec::encode("state", &Some(locks)).unwrap());
    }

    #[test]
    fn only_the_end_of_a_grant_wakes_its_waiter() {
        let locks = &mut Locks::default();
        apply(locks, 1, 0, acquire("ann"));
        let end = locks.watch_end("lock").unwrap();
        let _snapshot = locks.clone();
        apply(locks, 1, 5, acquire("ann"));
        assert!(!end.has_changed().unwrap());
        apply(locks, 1, 105, Action::Expire);
        assert!(end.has_changed().unwrap());
    }
}
