//! [`Grace`]: a member whose own process is scheduled late waits longer for its peers.
//!
//! The node measures the delay, with core's `LocalHealth`. The grace extends the timeouts of
//! heartbeats, and delays pre-votes. It never extends a lease: an acknowledgement counts from when
//! its request was sent.

use std::fmt;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use tokio::time::Instant;

use crate::options::{REQUEST_TIMEOUT, RaftOptions};

type Source = Box<dyn Fn() -> Duration + Send + Sync>;

/// The time that this member adds to its timeouts.
pub(crate) struct Grace {
    pub(crate) source: OnceLock<Source>,
    /// How long a voter rejects candidates after a message from the leader.
    leader_lease: Duration,
    /// The time of the last message between this member and the leader or, if this member leads, a
    /// follower. `None` after a hint that the leader is dead, because no local delay explains such
    /// a hint.
    contact: Mutex<Option<Instant>>,
}

impl Grace {
    pub(crate) fn new(options: &RaftOptions) -> Self {
        Self {
            source: OnceLock::new(),
            leader_lease: options.election_timeouts().0,
            contact: Mutex::default(),
        }
    }

    pub(crate) fn get(&self) -> Duration {
        self.source.get().map_or(Duration::ZERO, |source| source())
    }

    /// Returns the `timeout` of a request, extended by the grace. The grace is capped, because the
    /// next request has to wait for a lost request to time out.
    pub(crate) fn extend(&self, timeout: Duration) -> Duration {
        timeout + self.get().min(REQUEST_TIMEOUT)
    }

    pub(crate) fn note_contact(&self) {
        *self.contact() = Some(clock::now());
    }

    pub(crate) fn forget_contact(&self) {
        *self.contact() = None;
    }

    /// Returns whether the delay of this process may explain the silence of the leader, or of its
    /// followers. The member then neither requests nor grants a pre-vote.
    pub(crate) fn excuses_silence(&self) -> bool {
        let grace = self.get();
        let contact = *self.contact();
        !grace.is_zero() && contact.is_some_and(|at| clock::now() < at + self.leader_lease + grace)
    }

    fn contact(&self) -> MutexGuard<'_, Option<Instant>> {
        self.contact.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Grace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Grace").field(&self.get()).finish()
    }
}
