//! [`LeaseTerms`]: the length of leases on which the cluster has agreed. `member/terms.rs` applies and changes them.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::LeaseTiming;
use crate::planted;

/// The length of all leases. It is zero in a new cluster, until the first leader has set it.
///
/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseTerms {
    /// The longest time between two requests of a holder.
    pub heartbeat: Duration,
    /// How long a lease lasts that is requested under these terms.
    pub lease: Duration,
    /// How long every leader waits for a lease. It covers the longer leases of earlier terms until they have expired.
    pub wait: Duration,
}

impl LeaseTerms {
    /// The drift that every lease tolerates, in parts per million. It is one twelfth: the fastest slew of chrony, which
    /// also applies to the monotonic clock.
    pub const SLEW_PPM: u32 = 83_334;

    /// Returns how much of the lease a holder uses. That ends before the wait, even if the clock of the holder is slowed by
    /// [`Self::SLEW_PPM`] while that of the leader is sped up.
    pub(crate) fn usable(self) -> Duration {
        planted!(LeaseIgnoresSlew => return self.lease);
        let safe =
            self.wait.saturating_mul(1_000_000 - Self::SLEW_PPM) / (1_000_000 + Self::SLEW_PPM);
        self.lease.min(safe)
    }
}

/// Unstable: only for the crates of ClusterKit.
#[doc(hidden)]
impl From<LeaseTiming> for LeaseTerms {
    fn from(timing: LeaseTiming) -> Self {
        Self {
            heartbeat: timing.heartbeat,
            lease: timing.lease,
            wait: timing.wait(),
        }
    }
}
