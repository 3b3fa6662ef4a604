//! Ownership that a process can prove: leases, the fence, and the ownership tokens that need both.
//!
//! Sans-IO, for the node and for the leader. A node's [`Lease`] makes requests and takes grants.
//! The leader's [`LeaseBook`] makes grants and knows how long each granted lease may still be live.
//! The embedding node carries the messages; [`crate::detector`] finds silent nodes.
//!
//! # Promise
//! At no moment do two processes hold a live token ([`Lease::token`]) for the same partition.
//!
//! # Clocks
//! Every clock is monotonic and its rate is within `1 - r ..= 1 + r` of true time; `r` is
//! [`LeaseTiming::tolerated_drift_ppm`]. Messages may be late, lost or out of order, and a process
//! may be paused for any time, as long as its clock runs on.
//!
//! If the monotonic clock stands still while a machine is suspended, the wall clock takes its place:
//! a holder measures the age of its lease by both, and the greater age counts ([`LeaseView::clock`]).
//! So a step of the wall clock can only shorten a lease, and only one that was requested before the
//! step. The leader never uses the wall clock, because a step would shorten its wait.
//!
//! # A lease ends before the leader acts on its end
//! A node counts its lease `L` from the moment it *sent* the request that a grant answers. In true
//! time the lease is over at most `L / (1 - r)` after that. The leader counts from the moment it
//! *received* the request, which is later, and waits `W` by a clock that may run fast: at least
//! `W / (1 + r)`. With `W = L + margin` it waits long enough if `margin >= L * 2r / (1 - r)`, that is,
//! `r <= margin / (2L + margin)`.
//!
//! # A deposed leader
//! A grant needs a [`LeadershipProof`]: a majority confirmed that this process leads, in a round
//! that *began* when the request had already been received. The next leader was elected after that
//! round began, so the request was sent before its leadership. Therefore all leases of earlier
//! leaders are over once a new leader has waited `W` since its leadership began, however late the
//! old leader learns that it was deposed.
//!
//! # The fence
//! A lease alone proves that a process is not marked down, but its view of the primaries may be
//! old. A token therefore needs an ownership that began at or before the *fence*: an epoch that
//! every process with a possibly live lease has applied. Three rules keep this true for all later
//! grants, by any leader:
//! 1. the fence is the lowest epoch that any process with a possibly live lease has reported. There
//!    is no fence before the leases of earlier leaders are over;
//! 2. a lease is granted only to a process that has applied the highest fence ever sent. A new
//!    leader uses the epoch at which its leadership began: no earlier leader can have sent a higher
//!    fence, because the epoch that it had applied was committed before;
//! 3. a fence is never higher than the epoch that the leader had applied when a round began that
//!    proved its leadership. What a deposed leader applies after that round may come from its
//!    successor.
//!
//! Proof: suppose that processes P and Q hold live tokens for one partition at the same moment. The
//! log gives the ownerships of a partition distinct, rising epochs; let Q's be the later one. Q's
//! fence is not lower than that epoch, so P, whose lease is live, has applied it. Then P knows that
//! its own ownership is over, and [`Lease::token`] refuses. This contradicts the assumption.
//!
//! # Work under a lost ownership
//! A program may need a moment to stop its work after it has lost a partition. Until then the process
//! reports only the last epoch in which it saw itself as the owner ([`Lease::released`]), and no
//! process gets a token for a later ownership. This wait has a limit: a process that lags behind the log for
//! longer than its lease gets no further grant. Work ends with its token and never continues, so it
//! does not count after the lease is over.
//!
//! # A process that says goodbye
//! A process that stops first ends its own lease ([`Lease::end`]): it makes no more tokens,
//! whatever is granted later. Then it writes a goodbye with its incarnation into the log. A leader
//! that has applied the goodbye does not wait for this lease, and the fence does not wait for this
//! process.
//!
//! # A cluster that was stopped as a whole
//! The last processes to stop cannot commit their goodbyes, because no majority is left. Each of
//! them writes a [`Farewell`] into its data directory instead: it has ended its lease, and this is
//! the highest fence that it received. The next process of the node sends it to the leader. The
//! leader need not wait for the leases of earlier leaders if both of these hold:
//! 1. every process that was live in the log when this leadership began has left a farewell, so
//!    none of them makes tokens any more. Processes that were down in the log had no lease when
//!    they were marked down;
//! 2. one of the fences is not lower than the epoch in which the log last replaced or removed a
//!    process. Every replaced process whose lease may be live has then applied its replacement, and
//!    [`Lease::token`] refuses.
//!
//! A new process of the node alone does not prove that the earlier one is dead: the volume may have
//! been attached to another machine while the earlier process still runs. Only its own farewell
//! counts.
//!
//! A process that lags behind the log for longer than its lease gets no further grant. It can
//! therefore hold the fence back only until its lease ends.

mod book;
mod holder;
#[cfg(test)]
mod tests;
mod timing;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Incarnation, RaftId};
use crate::time::Instant;

pub use book::{LeaseBook, LeaseRefused};
pub use holder::{Lease, LeaseView, NoToken, Ownership, OwnershipToken};
pub use timing::LeaseTiming;

/// A process asks the leader to renew its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "a message of a versioned protocol"
)]
pub struct LeaseRequest {
    /// The node.
    pub node: RaftId,
    /// Its process.
    pub incarnation: Incarnation,
    /// The number of this request, counted by the process.
    pub number: u64,
    /// The epoch that the process has applied, or an earlier one while work runs under an ownership that it
    /// has lost: see [`Lease::released`].
    pub released: Epoch,
}

/// The leader's answer: the lease is renewed, counted from when the request `number` was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "a message of a versioned protocol"
)]
pub struct LeaseGrant {
    /// The process it is for.
    pub incarnation: Incarnation,
    /// The number of the request that it answers, not necessarily the last one.
    pub number: u64,
    /// Every process with a possibly live lease has applied this epoch, and so has every process
    /// that gets a lease later.
    pub fence: Epoch,
}

/// The record that a process leaves for the next process of its node after it has ended its own
/// lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "a message of a versioned protocol"
)]
pub struct Farewell {
    /// The process that ended its lease.
    pub incarnation: Incarnation,
    /// The highest fence that it received.
    pub fence: Epoch,
}

/// Proof that a majority confirmed this process as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "a fact about one moment")]
pub struct LeadershipProof {
    /// The term of the leadership.
    pub term: u64,
    /// When the confirmed round *began*, by the clock of this process.
    pub begun_at: Instant,
}
