//! [`Stragglers`]: members that reach the leader, but not the log of an external control plane.
//!
//! Their heartbeats are accepted, but they get no lease once the epoch has risen, so their
//! partitions would be unavailable for as long as they are cut off from the log. The leader
//! therefore treats them as down. On Raft, a member that reaches the leader gets the log too.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::id::{LogIndex, RaftId};
use crate::time::Instant;

/// How long a member may lack a committed entry, in leases.
pub(super) const LAG_LEASES: u32 = 3;

/// The members that lack an entry which this leader has applied.
#[derive(Debug, Default)]
pub(super) struct Stragglers {
    /// For each such member, the log index that it has to reach, and since when it has lacked that
    /// entry.
    behind: BTreeMap<RaftId, (LogIndex, Instant)>,
    /// When this leader was last confirmed. Only the time during which the log is available counts
    /// towards a member's timeout.
    confirmed_at: Instant,
}

impl Stragglers {
    /// Records a confirmation of this leader. After an outage of the log, the timeout of every
    /// member restarts.
    pub(super) fn confirmed(&mut self, at: Instant, lease: Duration) {
        if at > self.confirmed_at + lease {
            self.behind.clear();
        }
        self.confirmed_at = self.confirmed_at.max(at);
    }

    /// Records that `node` has applied the log up to `applied`, while it is committed up to
    /// `committed`. Returns whether the node has lacked an entry for longer than `timeout`.
    pub(super) fn is_cut_off(
        &mut self,
        node: RaftId,
        applied: LogIndex,
        committed: LogIndex,
        timeout: Duration,
    ) -> bool {
        match self.behind.get(&node) {
            Some(&(needed, since)) if applied < needed => {
                return self.confirmed_at > since + timeout;
            }
            _ if applied < committed => self.behind.insert(node, (committed, self.confirmed_at)),
            _ => self.behind.remove(&node),
        };
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(1);

    /// Returns the first second at which a member is cut off. The leader is confirmed at each of
    /// the given `seconds`.
    fn cut_off_at(seconds: &[u32], indexes: impl Fn(u64) -> (u64, u64)) -> Option<u32> {
        let mut stragglers = Stragglers::default();
        seconds.iter().copied().find(|&second| {
            stragglers.confirmed(Instant::ZERO + LEASE * second, LEASE);
            let (applied, committed) = indexes(second.into());
            stragglers.is_cut_off(
                RaftId(2),
                LogIndex(applied),
                LogIndex(committed),
                LEASE * LAG_LEASES,
            )
        })
    }

    #[test]
    fn only_a_member_that_stands_still_while_the_log_works_is_cut_off() {
        let steady = [1, 2, 3, 4, 5, 6, 7];
        assert_eq!(cut_off_at(&steady, |_| (5, 6)), Some(5));
        assert_eq!(cut_off_at(&steady, |_| (5, 5)), None);
        assert_eq!(cut_off_at(&steady, |second| (second, second + 1)), None);
        let outage = [1, 2, 20, 21, 22, 23, 24];
        assert_eq!(cut_off_at(&outage, |_| (5, 6)), Some(24));
    }
}
