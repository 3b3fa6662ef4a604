//! The length of leases: [`LeaseTiming`] as a node is configured, and [`LeaseTerms`] as the cluster
//! has agreed.
//!
//! `member/terms.rs` applies and changes the terms.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits::ConfigError;
use crate::planted;

/// How often a lease is renewed, how long it lasts, and by how much clocks may differ.
///
/// `heartbeat < lease < lease + drift_margin`: several heartbeats fit into a lease, so that one
/// lost heartbeat costs nothing. The leader waits for the lease and the margin before it marks a
/// node down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from a profile by people who tune it"
)]
pub struct LeaseTiming {
    /// How often a node requests a renewal. Default 100 ms; 1 ms to a third of the lease. If it is
    /// too long, a few lost requests let the lease expire; if it is too short, the requests load
    /// the leader.
    pub heartbeat: Duration,
    /// How long a granted lease lasts. Default 1 s; 10 ms to 10 min. If it is too short, a pause of
    /// the machine lets it expire; if it is too long, every failover takes longer.
    pub lease: Duration,
    /// How much longer than the lease the leader waits, to allow for clock drift.
    /// Default 50 ms; from 2 permille of the lease, which allows for clocks 0.1 % off, to the
    /// lease.
    pub drift_margin: Duration,
}

impl LeaseTiming {
    /// For machines in one data centre: the default.
    pub const LAN: Self = Self::from_millis(100, 1_000, 50);
    /// For machines in one rack that always have CPU time: failover within a fraction of a second.
    pub const FAST: Self = Self::from_millis(25, 150, 10);
    /// For machines far apart.
    pub const WAN: Self = Self::from_millis(500, 5_000, 250);

    const fn from_millis(heartbeat: u64, lease: u64, drift_margin: u64) -> Self {
        Self {
            heartbeat: Duration::from_millis(heartbeat),
            lease: Duration::from_millis(lease),
            drift_margin: Duration::from_millis(drift_margin),
        }
    }

    /// Checks every field against its limits.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first field out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let within = |field, value: Duration, min: Duration, max: Duration| {
            if (min..=max).contains(&value) {
                return Ok(());
            }
            Err(ConfigError::new(
                field,
                format_args!("{value:?}"),
                format_args!("{min:?} to {max:?}"),
            ))
        };
        let ms = Duration::from_millis;
        within("lease.lease", self.lease, ms(10), Duration::from_mins(10))?;
        within("lease.heartbeat", self.heartbeat, ms(1), self.lease / 3)?;
        let least = Self::least_margin(self.lease);
        within("lease.drift_margin", self.drift_margin, least, self.lease)
    }

    /// Returns the shortest margin allowed for `lease`.
    #[must_use]
    pub fn least_margin(lease: Duration) -> Duration {
        lease / 500
    }

    /// Returns how long after its last request a process may have a live lease, by the leader's
    /// clock.
    #[must_use]
    pub fn wait(&self) -> Duration {
        self.lease.saturating_add(self.drift_margin)
    }

    /// Returns the largest drift of any clock that is still safe, in parts per million.
    #[must_use]
    pub fn tolerated_drift_ppm(&self) -> u32 {
        let margin = self.drift_margin.as_nanos();
        let ppm = margin * 1_000_000 / (2 * self.lease.as_nanos() + margin).max(1);
        u32::try_from(ppm).unwrap_or(u32::MAX)
    }
}

impl Default for LeaseTiming {
    fn default() -> Self {
        Self::LAN
    }
}

/// The lease timing that the whole cluster has agreed on. It is zero in a new cluster, until the
/// first leader has set it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseTerms {
    /// The longest time between two requests of a holder.
    pub heartbeat: Duration,
    /// How long a lease lasts that is requested under these terms.
    pub lease: Duration,
    /// How long every leader waits for a lease to expire. The wait also covers the longer leases of
    /// earlier lease terms until those have expired.
    pub wait: Duration,
}

impl LeaseTerms {
    /// The clock drift that every lease tolerates, in parts per million. It is one twelfth: the
    /// fastest slew rate of chrony, whose slewing also applies to the monotonic clock.
    pub const SLEW_PPM: u32 = 83_334;

    /// Returns the part of the lease that a holder uses. That part ends before the leader's wait
    /// does, even if the holder's clock is slowed by [`Self::SLEW_PPM`] while the leader's clock is
    /// sped up.
    pub(crate) fn usable(self) -> Duration {
        planted!(LeaseIgnoresSlew => return self.lease);
        let safe =
            self.wait.saturating_mul(1_000_000 - Self::SLEW_PPM) / (1_000_000 + Self::SLEW_PPM);
        self.lease.min(safe)
    }
}

impl From<LeaseTiming> for LeaseTerms {
    fn from(timing: LeaseTiming) -> Self {
        Self {
            heartbeat: timing.heartbeat,
            lease: timing.lease,
            wait: timing.wait(),
        }
    }
}
