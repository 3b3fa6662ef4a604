//! [`Locks`]: the locks of one partition, as a replicated state.

use std::collections::BTreeMap;

use clusterkit::{Epoch, UnixMillis};
use clusterkit_core::planted;
use serde::{Deserialize, Serialize};

use crate::partitions::time::AHEAD_MAX;
use crate::position::Write;
use crate::store::State;
use crate::timers::Timers;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Locks {
    grants: BTreeMap<String, Grant>,
    expiries: Timers<String>,
    last_token: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Grant {
    holder: String,
    token: u64,
    ttl_ms: u64,
    /// The epoch of the primary by whose clock it expires.
    epoch: Epoch,
}

/// What happens to a lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Action {
    Acquire { holder: String, ttl_ms: u64 },
    Renew { token: u64, ttl_ms: u64 },
    Release { token: u64 },
    Expire,
}

/// What a lock is to a caller that wants it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Free,
    Own,
    Taken,
    /// It was taken at a time in the future. After a reset of the time, an attempt to acquire it corrects its expiry.
    TakenInFuture,
}

impl Locks {
    pub(super) fn standing(&self, name: &str, holder: &str, now: UnixMillis) -> Standing {
        match self.grants.get(name) {
            None => Standing::Free,
            Some(grant) if grant.holder == holder => Standing::Own,
            Some(grant) if self.expiries.get(name) > Some(grant.expiry(now + AHEAD_MAX)) => {
                Standing::TakenInFuture
            }
            Some(_) => Standing::Taken,
        }
    }
}

impl Grant {
    const fn expiry(&self, renewed: UnixMillis) -> UnixMillis {
        UnixMillis(renewed.0.saturating_add(self.ttl_ms))
    }
}

impl State for Locks {
    type Op = (String, Action);
    /// The token, unless the lock has another one.
    type Answer = Option<u64>;

    fn apply(&mut self, write: Write<Self::Op>) -> Option<u64> {
        let ((name, action), epoch) = (write.op, write.position.epoch);
        let (grant, ttl_ms) = match (action, self.grants.get_mut(&name)) {
            (Action::Acquire { holder, ttl_ms }, None) => {
                // With the time, tokens also rise after a restore from a backup. They stay exact in JSON.
                self.last_token = (self.last_token + 1).max(write.time.0.saturating_mul(1_000));
                let token = self.last_token;
                planted!(LockTokenRepeats => let token = epoch.0);
                let grant = Grant {
                    holder,
                    token,
                    ttl_ms,
                    epoch,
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
                let ttl_ms = grant.ttl_ms;
                (grant, ttl_ms)
            }
            (Action::Release { token }, Some(grant)) if grant.token != token => return None,
            (Action::Release { .. } | Action::Expire, _) => {
                self.expiries.cancel(&name);
                return self.grants.remove(&name).map(|it| it.token);
            }
            (Action::Renew { .. }, _) => return None,
        };
        (grant.ttl_ms, grant.epoch) = (ttl_ms, epoch);
        self.expiries.set(name, grant.expiry(write.time));
        Some(grant.token)
    }

    fn next_timer(&self) -> Option<(UnixMillis, Self::Op)> {
        let (time, name) = self.expiries.first()?;
        Some((time, (name.clone(), Action::Expire)))
    }

    fn is_delete(op: &Self::Op) -> bool {
        !matches!(op.1, Action::Acquire { .. })
    }

    fn canonical(&self) -> Option<impl Serialize> {
        Some(self)
    }

    fn retain_keys(&mut self, belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        self.grants.retain(|name, _| belongs(name.as_bytes()));
        self.expiries.retain(|name| belongs(name.as_bytes()));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Position;

    fn apply(locks: &mut Locks, (epoch, time): (u64, u64), action: Action) -> Option<u64> {
        let (epoch, seq) = (Epoch(epoch), 1);
        let op = (String::from("lock"), action);
        locks.apply(Write::new(Position { epoch, seq }, UnixMillis(time), op))
    }

    fn acquire(holder: &str) -> Action {
        let (holder, ttl_ms) = (holder.into(), 100);
        Action::Acquire { holder, ttl_ms }
    }

    #[test]
    fn only_the_holder_renews_and_releases_and_the_next_token_is_higher() {
        let locks = &mut Locks::default();
        let token = apply(locks, (1, 5), acquire("ann")).unwrap();
        assert_eq!(apply(locks, (1, 5), acquire("ann")), Some(token));
        assert_eq!(apply(locks, (1, 5), acquire("bob")), None);
        let renew = |token| Action::Renew { token, ttl_ms: 300 };
        assert_eq!(apply(locks, (1, 5), renew(token - 1)), None);
        assert_eq!(apply(locks, (1, 5), Action::Release { token: 1 }), None);
        assert_eq!(apply(locks, (1, 5), renew(token)), Some(token));
        assert_eq!(locks.next_timer().unwrap().0, UnixMillis(305));
        assert_eq!(apply(locks, (1, 5), Action::Release { token }), Some(token));
        assert_eq!(apply(locks, (1, 5), renew(token)), None);
        assert!(locks.next_timer().is_none());
        assert_eq!(apply(locks, (1, 5), acquire("bob")), Some(token + 1));
    }

    #[test]
    fn a_new_primary_whose_clock_is_ahead_waits_a_whole_time_to_live() {
        let locks = &mut Locks::default();
        apply(locks, (1, 5), acquire("ann")).unwrap();
        apply(locks, (2, 9_000), Action::Expire);
        assert_eq!(apply(locks, (2, 9_000), acquire("bob")), None);
        assert_eq!(locks.next_timer().unwrap().0, UnixMillis(9_100));
        apply(locks, (2, 9_100), Action::Expire);
        assert!(apply(locks, (2, 9_100), acquire("bob")).is_some());
    }
}
