//! The node's side: its lease, measured by its own clock, and the ownership tokens that it may
//! issue.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use super::{Farewell, LeaseGrant, LeaseRequest};
use crate::id::{Epoch, Incarnation, PartitionId, RaftId};
use crate::partition::Partition;
use crate::planted;
use crate::state::ClusterState;
use crate::time::{Instant, UnixMillis};

/// How many requests are remembered. A grant for an older one changes nothing.
const ASKED_KEPT: usize = 64;

/// An ownership that this process had: a partition, and the epoch of the ownership.
pub type Ownership = (PartitionId, Epoch);

/// The lease of one process. Grants renew it; it expires by the clock of the process.
#[derive(Clone, Debug)]
pub struct Lease {
    lease: Duration,
    /// The requests without a grant, oldest first.
    asked: VecDeque<Asked>,
    next: u64,
    /// The last state that this process has applied.
    state: Arc<ClusterState>,
    /// Lost ownerships whose work may still run. Each has the last epoch in which this process was
    /// the owner.
    unended: BTreeMap<Ownership, Epoch>,
    pub(super) view: LeaseView,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    number: u64,
    sent: Instant,
    wall: Option<UnixMillis>,
    length: Duration,
}

/// The part of a [`Lease`] from which ownership tokens are issued, together with the applied state.
///
/// Threads that share the lease read a copy of this value. A reader must load this value and the
/// state as one pair: once it has seen a later lease, it must not go back from a later state to an
/// earlier one.
#[derive(Clone, Debug)]
pub struct LeaseView {
    me: RaftId,
    incarnation: Incarnation,
    until: Option<Instant>,
    /// When the last granted request was sent, by both clocks.
    sent: Option<(Instant, UnixMillis)>,
    /// How many times the lease has restarted after it had expired.
    begun: u64,
    /// Whether the process has relinquished the lease.
    ended: bool,
    fence: Epoch,
    /// Partitions whose replica the application reported as lost, each with its epoch in the
    /// report.
    lost: BTreeMap<PartitionId, Epoch>,
}

/// Proof that this process is the only one that may act as primary of a partition.
///
/// Expires at [`Self::valid_until`], or as soon as the node learns that the ownership changed. Call
/// [`Lease::check`] before and after every action that must not happen twice. For storage that
/// other processes can reach, use `(partition, epoch)` as the fencing token: it increases with
/// every change of ownership.
#[doc(alias = "fencing token")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct OwnershipToken {
    partition: PartitionId,
    epoch: Epoch,
    valid_until: Instant,
    /// Identifies the uninterrupted lease under which the token was issued: see
    /// [`LeaseView::continue_with`].
    lease: u64,
}

impl OwnershipToken {
    /// Returns the partition.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Returns the epoch of the ownership.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns when the token expires at the latest, by the clock of this process. A later token of
    /// the same epoch is valid longer.
    #[must_use]
    pub const fn valid_until(&self) -> Instant {
        self.valid_until
    }
}

/// Why the lease issues no token. The error changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NoToken {
    /// This process is not the primary of the partition. The topology names the primary.
    #[error("this process is not the primary of partition {partition}")]
    NotPrimary {
        /// The partition.
        partition: PartitionId,
    },
    /// The lease has expired or was not granted yet: the leader is unreachable, or this node has
    /// not caught up with the Raft log. A retry can succeed.
    #[error("the lease of this node has expired or was not granted yet")]
    LeaseExpired,
    /// The previous primary may still act, because the ownership changed recently. A retry can
    /// succeed.
    #[error(
        "partition {partition} has a new primary since epoch {epoch}, but a process that knows \
         only epoch {fence} may still act as the previous one"
    )]
    NotReleased {
        /// The partition.
        partition: PartitionId,
        /// The epoch in which its primary changed.
        epoch: Epoch,
        /// The epoch that every process with a possibly live lease has applied.
        fence: Epoch,
    },
    /// Another node is about to take over the partition: in-flight work may finish, and no new work
    /// begins. Retry when the topology has changed.
    #[error("another node is taking over partition {partition} from this one")]
    HandingOver {
        /// The partition.
        partition: PartitionId,
    },
    /// The application reported that its replica is lost, and the cluster has not replaced this
    /// primary yet.
    #[error("the replica of partition {partition} on this node is lost")]
    CopyLost {
        /// The partition.
        partition: PartitionId,
    },
    /// The token belongs to an earlier ownership.
    #[error(
        "stale token for partition {partition}: its epoch is {given}, the current one {current}"
    )]
    Superseded {
        /// The partition.
        partition: PartitionId,
        /// The token's epoch.
        given: Epoch,
        /// The epoch of the current ownership.
        current: Epoch,
    },
}

impl Lease {
    /// Returns a lease that is not granted yet, for the process `incarnation` of node `me`. Each
    /// grant lasts for `lease` ([`super::LeaseTiming::lease`]), and the leader must wait for that
    /// time to pass.
    #[must_use]
    pub fn new(me: RaftId, incarnation: Incarnation, lease: Duration) -> Self {
        Self {
            lease,
            asked: VecDeque::new(),
            next: 0,
            state: Arc::default(),
            unended: BTreeMap::new(),
            view: LeaseView {
                me,
                incarnation,
                until: None,
                sent: None,
                begun: 0,
                ended: false,
                fence: Epoch(0),
                lost: BTreeMap::new(),
            },
        }
    }

    /// Sets the length of the leases that are requested from now on.
    pub(crate) const fn set_length(&mut self, lease: Duration) {
        self.lease = lease;
    }

    /// Returns the part that ownership tokens are issued from.
    #[must_use]
    pub const fn view(&self) -> &LeaseView {
        &self.view
    }

    /// Handles a newly applied state. Tokens for partitions that this node lost in that state
    /// become invalid immediately. Returns the lost ownerships: call [`Self::work_ended`] when no
    /// work runs under them any more.
    #[must_use]
    pub fn observe(&mut self, state: &Arc<ClusterState>) -> Vec<Ownership> {
        if state.applied() <= self.state.applied() {
            return Vec::new();
        }
        let known = core::mem::replace(&mut self.state, Arc::clone(state));
        let changed = state.partitions().unshared(known.partitions());
        let owned = changed.filter(|(_, _, was)| was.primary == Some(self.view.me));
        let lost = owned.filter(|(_, is, was)| (is.primary, is.epoch) != (was.primary, was.epoch));
        let mut ownerships = Vec::new();
        for (id, _, was) in lost {
            // Other nodes may have been the primary between these two states.
            let last = known.epoch();
            planted!(ReleaseByPresentEpoch =>
                let last = Epoch(state.partitions()[id.index()].epoch.0.saturating_sub(1)));
            debug_assert!(
                was.epoch <= known.epoch(),
                "an ownership is newer than its state"
            );
            self.unended.insert((id, was.epoch), last);
            ownerships.push((id, was.epoch));
        }
        ownerships
    }

    /// Records that no work runs under these lost ownerships any more.
    pub fn work_ended(&mut self, ownerships: &[Ownership]) {
        for ownership in ownerships {
            self.unended.remove(ownership);
        }
    }

    /// Returns the highest epoch such that this process works as primary only for partitions that
    /// it owns in that epoch or a later one.
    #[must_use]
    pub fn released(&self) -> Epoch {
        planted!(ReleaseBeforeWorkEnds => return self.state.epoch());
        let unended = self.unended.values().min();
        unended.copied().unwrap_or_else(|| self.state.epoch())
    }

    /// Returns a lease request. Send it at `now` or later, and at most once.
    pub fn request(&mut self, now: Instant) -> LeaseRequest {
        self.next_request(now, None)
    }

    /// Returns a request as [`Self::request`] does, for a lease that also expires by the wall
    /// clock: see [`LeaseView::clock`].
    pub fn request_at(&mut self, now: Instant, wall: UnixMillis) -> LeaseRequest {
        self.next_request(now, Some(wall))
    }

    fn next_request(&mut self, now: Instant, wall: Option<UnixMillis>) -> LeaseRequest {
        if !self.is_live(now) {
            // Work stops when its token expires and never resumes, so no work runs under the lost
            // ownerships any more.
            self.unended.clear();
        }
        self.next += 1;
        if self.asked.len() == ASKED_KEPT {
            self.asked.pop_front();
        }
        debug_assert!(
            self.asked.back().is_none_or(|last| last.number < self.next),
            "a grant names exactly one request"
        );
        self.asked.push_back(Asked {
            number: self.next,
            sent: now,
            wall,
            length: self.lease,
        });
        LeaseRequest {
            node: self.view.me,
            incarnation: self.view.incarnation,
            number: self.next,
            released: self.released(),
        }
    }

    /// Handles a grant that arrived at `now`. Late grants, duplicates and grants for another
    /// process renew nothing.
    pub fn handle_grant(&mut self, grant: LeaseGrant, now: Instant) {
        let view = &mut self.view;
        if grant.incarnation != view.incarnation {
            return;
        }
        // The fence is valid even if this grant renews nothing.
        view.fence = view.fence.max(grant.fence);
        let asked = self.asked.iter().find(|asked| asked.number == grant.number);
        let Some(&Asked {
            sent, wall, length, ..
        }) = asked
        else {
            return;
        };
        self.asked.retain(|asked| asked.number > grant.number);
        planted!(RenewAfterExpiry => let sent = now);
        if view.until.is_none_or(|until| until <= now) {
            view.begun += 1;
        }
        let until = sent + length;
        debug_assert!(
            self.asked.len() < ASKED_KEPT,
            "a granted request is still remembered"
        );
        view.until = Some(view.until.map_or(until, |known| known.max(until)));
        view.sent = wall.map(|wall| (sent, wall));
    }

    /// Relinquishes the lease permanently: later grants do not renew it, no token is issued, and
    /// existing tokens become invalid. A process calls this before it proposes its goodbye.
    pub const fn end(&mut self) {
        self.view.ended = true;
    }

    /// Returns whether the lease is live.
    #[must_use]
    pub fn is_live(&self, now: Instant) -> bool {
        self.view.is_live(now)
    }

    /// Returns the highest epoch that every process with a possibly live lease is known to have
    /// applied.
    #[must_use]
    pub const fn fence(&self) -> Epoch {
        self.view.fence
    }

    /// Returns whether this node is primary of a partition but gets no token yet, because the fence
    /// is too low. The node should then send its next request soon.
    #[must_use]
    pub fn awaits_fence(&self) -> bool {
        let me = self.view.me;
        let fence = self.view.fence;
        let mine = |partition: &Partition| partition.primary == Some(me);
        self.state.partitions().newer_than(fence).any(mine)
    }

    /// Records that the application reports its replica of `partition` as lost, with the
    /// partition's `epoch`. The lease issues no token for the partition until its ownership has
    /// changed: a primary without the data must not serve it, and no other node may copy from it.
    pub fn lose(&mut self, partition: PartitionId, epoch: Epoch) {
        self.view.lost.insert(partition, epoch);
    }

    /// Returns the token of `partition` in the last state that was observed.
    ///
    /// # Errors
    /// As [`LeaseView::token`].
    pub fn token(&self, partition: PartitionId, now: Instant) -> Result<OwnershipToken, NoToken> {
        self.view.token(&self.state, partition, now)
    }

    /// Checks that `token` is still valid in the last state that was observed.
    ///
    /// # Errors
    /// As [`LeaseView::check`].
    pub fn check(&self, token: &OwnershipToken, now: Instant) -> Result<(), NoToken> {
        self.view.check(&self.state, token, now)
    }
}

impl LeaseView {
    /// Returns the time against which to check this lease: `now`, or a later time if the wall clock
    /// has moved further since the lease was requested. The monotonic clock may have stopped while
    /// the machine was suspended.
    #[must_use]
    pub fn clock(&self, now: Instant, wall: UnixMillis) -> Instant {
        self.sent.map_or(now, |(sent, sent_wall)| {
            // A backward step of the wall clock could hide a suspend, so it counts as elapsed time.
            let moved = wall.max(sent_wall).saturating_since(wall.min(sent_wall));
            now.max(sent + moved)
        })
    }

    /// Returns whether the lease is live.
    #[must_use]
    pub fn is_live(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until) && !self.ended
    }

    /// Returns when the lease expires, if it was ever granted.
    #[must_use]
    pub const fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Returns when the last granted request was sent.
    #[must_use]
    pub fn renewed_at(&self) -> Option<Instant> {
        self.sent.map(|(sent, _)| sent)
    }

    /// Returns whether the process has relinquished the lease.
    #[must_use]
    pub const fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the farewell for the next process of the node. `None` before [`Lease::end`], and if
    /// the lease was never granted: the farewell of the previous process is then still valid.
    #[must_use]
    pub fn farewell(&self) -> Option<Farewell> {
        let leaves = self.ended && self.until.is_some();
        if leaves {
            Some(Farewell {
                incarnation: self.incarnation,
                fence: self.fence,
            })
        } else {
            None
        }
    }

    /// Returns the token of `partition` in `state`.
    ///
    /// # Errors
    /// [`NoToken`] when this process does not own it, or cannot prove so now.
    pub fn token(
        &self,
        state: &ClusterState,
        partition: PartitionId,
        now: Instant,
    ) -> Result<OwnershipToken, NoToken> {
        let not_primary = NoToken::NotPrimary { partition };
        let record = state.partition(partition).ok_or(not_primary)?;
        // The replicated state may name another process of this node as the current one.
        let is_me = |node: &crate::node::Node| node.incarnation == self.incarnation;
        let present = state.node(self.me).is_some_and(|node| is_me(node));
        if record.primary != Some(self.me) || !present {
            return Err(not_primary);
        }
        let lost = self.lost.get(&partition);
        if lost.is_some_and(|&lost| record.epoch <= lost) {
            return Err(NoToken::CopyLost { partition });
        }
        let valid_until = self.until.filter(|&until| now < until && !self.ended);
        let valid_until = valid_until.ok_or(NoToken::LeaseExpired)?;
        debug_assert!(self.begun > 0, "only a grant begins a lease");
        let is_released = record.epoch <= self.fence;
        planted!(IgnoreFence => let is_released = true);
        if !is_released {
            return Err(NoToken::NotReleased {
                partition,
                epoch: record.epoch,
                fence: self.fence,
            });
        }
        Ok(OwnershipToken {
            partition,
            epoch: record.epoch,
            valid_until,
            lease: self.begun,
        })
    }

    /// Returns a newer token for work that began with `token`, provided that the ownership and the
    /// lease have been continuous since then. Work that must not run twice stops when it gets no
    /// new token.
    ///
    /// # Errors
    /// [`NoToken`] when the ownership is lost, or the lease expired in between.
    pub fn continue_with(
        &self,
        state: &ClusterState,
        token: &OwnershipToken,
        now: Instant,
    ) -> Result<OwnershipToken, NoToken> {
        let newer = self.same_ownership(state, token, now)?;
        let is_same_lease = newer.lease == token.lease;
        if is_same_lease {
            Ok(newer)
        } else {
            Err(NoToken::LeaseExpired)
        }
    }

    /// Checks that `token` is still valid in `state`.
    ///
    /// # Errors
    /// [`NoToken`] when it is not.
    pub fn check(
        &self,
        state: &ClusterState,
        token: &OwnershipToken,
        now: Instant,
    ) -> Result<(), NoToken> {
        let _ = self.same_ownership(state, token, now)?;
        if now < token.valid_until {
            Ok(())
        } else {
            Err(NoToken::LeaseExpired)
        }
    }

    /// Returns a new token for the ownership that `token` proves.
    fn same_ownership(
        &self,
        state: &ClusterState,
        token: &OwnershipToken,
        now: Instant,
    ) -> Result<OwnershipToken, NoToken> {
        let newer = self.token(state, token.partition, now)?;
        if newer.epoch == token.epoch {
            return Ok(newer);
        }
        Err(NoToken::Superseded {
            partition: token.partition,
            given: token.epoch,
            current: newer.epoch,
        })
    }
}
