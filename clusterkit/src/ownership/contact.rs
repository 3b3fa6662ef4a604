//! [`Contact`]: whether this node still learns of the changes in its cluster.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock::Clock;
use clusterkit_core::time::Instant;
use tokio::sync::watch;

use crate::member::parts::SharedParts;
use crate::member::raft::RaftHandle;
use crate::ownership::lease::OwnershipManager;

/// The number of lease periods without contact after which the node checks its contact. An election
/// interrupts the leases for less time than that.
const LEASES_WITHOUT_CONTACT: u32 = 3;

pub(crate) struct Contact {
    /// Whether the last check failed to reach a quorum.
    has_failed: watch::Sender<bool>,
    clock: Arc<dyn Clock>,
    raft: Arc<RaftHandle>,
    ownership: Arc<OwnershipManager>,
    /// The longest silence that needs no check, and the timeout of a check.
    limit: Duration,
}

impl Contact {
    pub(crate) fn new(shared: &SharedParts, ownership: &Arc<OwnershipManager>) -> Self {
        Self {
            has_failed: watch::Sender::new(false),
            clock: Arc::clone(&shared.clock),
            raft: Arc::clone(&shared.raft),
            ownership: Arc::clone(ownership),
            limit: shared.settings.timing.detector.lease * LEASES_WITHOUT_CONTACT,
        }
    }

    pub(crate) fn is_lost(&self) -> bool {
        // The cluster's leases may be longer than those of this node's profile.
        *self.has_failed.borrow()
            && !self.ownership.has_lease()
            && self.clock.now() >= self.check_due()
    }

    /// Waits until the contact is lost.
    pub(crate) async fn lost(&self) {
        let mut checks = self.has_failed.subscribe();
        while !self.is_lost() {
            // The sender lives as long as `self`.
            let _ = checks.changed().await;
        }
    }

    fn check_due(&self) -> Instant {
        self.ownership.last_contact() + self.limit
    }

    /// Checks the contact with a read barrier while the lease is not being renewed. A missing lease
    /// alone proves nothing: a node that reports itself as down gets no lease, but still follows
    /// the log. Never returns.
    pub(crate) async fn check_while_silent(&self) {
        loop {
            let left = self.check_due().saturating_since(self.clock.now());
            let has_failed = left.is_zero() && {
                let barrier = self.raft.control().read_barrier();
                !matches!(tokio::time::timeout(self.limit, barrier).await, Ok(Ok(())))
            };
            self.has_failed
                .send_if_modified(|known| std::mem::replace(known, has_failed) || has_failed);
            let pause = self.limit / LEASES_WITHOUT_CONTACT;
            tokio::time::sleep(left.max(pause)).await;
        }
    }
}
