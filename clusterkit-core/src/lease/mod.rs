//! Provable partition ownership: leases, the fence, and the ownership tokens that need both.
//!
//! Sans-IO, for the node and for the leader. A node's [`Lease`] creates requests and handles
//! grants. The leader's [`LeaseTable`] issues grants and knows how long each granted lease may
//! still be live. The embedding node transports the messages; [`crate::detector`] finds unreachable
//! nodes.
//!
//! # Guarantee
//! At no moment do two processes hold a live token ([`Lease::token`]) for the same partition.
//!
//! # Clocks
//! Every clock is monotonic and its rate is within `1 - r ..= 1 + r` of true time; `r` is
//! [`LeaseTiming::tolerated_drift_ppm`]. Messages may be delayed, lost or reordered, and a process
//! may be paused for any time, as long as its clock keeps running.
//!
//! If the monotonic clock stops while a machine is suspended, the wall clock takes its place:
//! a holder measures the age of its lease by both, and uses the greater age ([`LeaseView::clock`]).
//! So a step of the wall clock can only shorten a lease, and only one that was requested before the
//! step. The leader never uses the wall clock, because a step would shorten its wait.
//!
//! # A lease expires before the leader acts on its expiry
//! A node counts its lease `L` from the moment it *sent* the request that was granted. In true time
//! the lease expires at most `L / (1 - r)` after that. The leader counts from the moment it
//! *received* the request, which is later, and waits `W` by a clock that may run fast: at least
//! `W / (1 + r)`. With `W = L + margin` it waits long enough if `margin >= L * 2r / (1 - r)`, that
//! is, `r <= margin / (2L + margin)`. An NTP daemon may slew a clock by more than the profiles
//! allow for. So a `Member` shortens its `L` to 11/13 of `W`, which makes `r` at least 1/12 and
//! delays no failover.
//!
//! # Nodes with different timings
//! The Raft log stores `L` and `W`, and each leader changes them to its own values. A holder takes
//! `L` from the state that it has applied when it sends the request. A leader waits for the longer
//! of its own `W` and the logged `W`, so its wait covers a longer `L` before it proposes that `L`.
//! Shortening `L` takes two log entries. After the first entry, requests from earlier states are
//! refused. The second entry lowers `W`, once the leader has known the first entry for the duration
//! of the old `W`.
//!
//! # A deposed leader
//! A grant needs a [`LeadershipProof`]: a quorum confirmed that this process is the leader, in a
//! round that *began* after the request was received. The next leader was elected after that round
//! began, so the request was sent before its leadership began. Therefore all leases of earlier
//! leaders have expired once a new leader has waited `W` since its leadership began, however late
//! the old leader learns that it was deposed.
//!
//! # The fence
//! A lease alone proves that a process is not marked down, but its view of the primaries may be
//! stale. A token therefore needs an ownership that began at or before the *fence*: an epoch that
//! every process with a possibly live lease has applied. Three rules keep this true for all later
//! grants, by any leader:
//! 1. the fence is the lowest epoch that any process with a possibly live lease has reported. There
//!    is no fence until the leases of earlier leaders have expired, or are all accounted for
//!    (below);
//! 2. a lease is granted only to a process that has applied the highest fence ever sent. A new
//!    leader uses the epoch at which its leadership began: no earlier leader can have sent a higher
//!    fence, because the epoch that it had applied was committed before;
//! 3. a fence is never higher than the epoch that the leader had applied when a round began that
//!    proved its leadership. What a deposed leader applies after that round may come from its
//!    successor.
//!
//! Proof: suppose that processes P and Q hold live tokens for one partition at the same moment. The
//! Raft log gives the ownerships of a partition distinct, increasing epochs; let Q's be the later
//! one. Q's fence is not lower than that epoch, so P, whose lease is live, has applied it. Then P
//! knows that its own ownership has ended, and [`Lease::token`] fails. This contradicts the
//! assumption.
//!
//! # Work under a lost ownership
//! An application may need a moment to stop its work after it has lost a partition. Until then the
//! process reports only the last epoch in which it saw itself as the owner ([`Lease::released`]),
//! and no process gets a token for a later ownership. This wait is bounded: a process that lags
//! behind the Raft log for longer than its lease gets no further grant. Work ends with its token
//! and never resumes, so it is irrelevant once the lease has expired.
//!
//! # Graceful shutdown
//! A process that shuts down first relinquishes its lease ([`Lease::end`]): it issues no more
//! tokens, whatever is granted later. Then it proposes
//! [`Command::Goodbye`](crate::command::Command::Goodbye) with its incarnation. A leader that has
//! applied the goodbye does not wait for this lease, and the fence does not wait for this process.
//!
//! # Shutdown of the whole cluster
//! The last processes to stop cannot commit their goodbyes, because no quorum is left. Each of them
//! writes a [`Farewell`] into its data directory instead, which states that the process has
//! relinquished its lease, and records the highest fence that it received. The next process of the
//! node sends the farewell to the leader.
//!
//! # A dead process
//! A process that crashes leaves no farewell. A new process of the node alone does not prove that
//! the earlier one is dead: it may run on a copy of the data directory, or the volume may have been
//! attached to another machine. Nor does a refused connection: a firewall looks the same. The
//! kernel proves it:
//! 1. a process holds the lock of its data directory for as long as it can issue tokens, and notes
//!    the identity of that lock in a [`ProcessRecord`]: the boot id of the kernel, and the device
//!    and inode of the file;
//! 2. a kernel grants the lock of one file to one holder at a time, and gives the inode to no other
//!    file while a process has it open.
//!
//! So whoever acquires a lock with the identity in the record knows that the process of the record
//! has released it, and will never issue a token again. That is what a farewell states, and the
//! leader treats it as one: the process has no live lease, so neither the fence nor a `MarkDown`
//! waits for it. The next process of the node sends the farewell with its announcement; a
//! supervisor sends the [`DeathNotice`] of the record. Both name one incarnation, so they stay true
//! however late they arrive, and say nothing about any other process of the node.
//!
//! A copy of the directory has another device or inode, and another machine or a reboot has another
//! boot id. There is no proof then, and the leader waits for the lease to expire. The argument
//! fails if two kernels run with one boot id, as after the memory of a running virtual machine was
//! cloned, or if a file system gives two files one inode number, as bcachefs does in a snapshot, or
//! grants one lock twice.
//!
//! # The leases of earlier leaders
//! A new leader need not wait for the leases of earlier leaders to expire if both of these
//! conditions hold:
//! 1. every process that was live in the replicated state when this leadership began has left a
//!    farewell, is proven dead, or has sent this leader a valid request. Processes of the first two
//!    kinds issue no tokens any more. For a process of the third kind, the fence waits until `W`
//!    after its request, which is later than `W` after the leadership began, and so covers its
//!    earlier lease too. Processes that were down had no lease when they were marked down;
//! 2. a fence in a farewell, or one that the leader has received itself, is not lower than the
//!    epoch in which a process was last replaced or removed. Every replaced process whose lease may
//!    be live has then applied its replacement, and [`Lease::token`] fails.

mod book;
mod death;
mod holder;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Incarnation, RaftId};
use crate::time::Instant;

pub use crate::model::lease_terms::LeaseTerms;
pub use crate::model::lease_terms::LeaseTiming;
pub use book::{LeaseRefused, LeaseTable};
pub use death::{DeathNotice, LockId, ProcessRecord};
pub use holder::{Lease, LeaseView, NoToken, Ownership, OwnershipToken};

/// A request to the leader to renew the lease of a process.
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
    /// The sequence number of this request within the process.
    pub number: u64,
    /// The epoch that the process has applied, or an earlier one while work runs under an ownership
    /// that it has lost: see [`Lease::released`].
    pub released: Epoch,
}

/// The leader's response: the lease is renewed, counted from when the request `number` was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "a message of a versioned protocol"
)]
pub struct LeaseGrant {
    /// The process it is for.
    pub incarnation: Incarnation,
    /// The number of the granted request, not necessarily the latest one.
    pub number: u64,
    /// Every process with a possibly live lease has applied this epoch, and so has every process
    /// that gets a lease later.
    pub fence: Epoch,
}

/// The clean-shutdown marker that a process leaves for the next process of its node, after it has
/// relinquished its lease.
#[doc(alias = "clean shutdown")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "a message of a versioned protocol"
)]
pub struct Farewell {
    /// The process that relinquished its lease.
    pub incarnation: Incarnation,
    /// The highest fence that it received.
    pub fence: Epoch,
}

/// Proof that a quorum confirmed this process as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "a fact about one moment")]
pub struct LeadershipProof {
    /// The term of the leadership.
    pub term: u64,
    /// When the confirmed round *began*, by the clock of this process.
    pub begun_at: Instant,
}
