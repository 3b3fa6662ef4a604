//! [`LeaseTerms`]: the length of leases on which the cluster has agreed. `member/terms.rs` applies and changes them.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::LeaseTiming;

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
