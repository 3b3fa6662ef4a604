//! The timing of the failure detector, validated once when the detector is created.

use core::time::Duration;

use crate::config::ConfigError;
use crate::model::lease_terms::LeaseTiming;
use crate::planted;

/// The default `seen_by_others_limit`, as a multiple of the lease plus the drift margin.
const VOUCHED_PATIENCES: u32 = 20;

/// Timing of failure detection.
///
/// A dead node is reported down about `lease + drift_margin + window` after its last heartbeat:
/// 1.35 s with the defaults. One that refuses connections is reported without the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "built with struct update syntax from the default by people who tune it"
)]
pub struct DetectorConfig {
    /// How long a node counts as alive after a heartbeat. Default 1 s; 10 ms to 10 min.
    ///
    /// Must cover several heartbeat intervals. If it is too short, a pause of the machine marks
    /// healthy nodes down. If it is too long, the partitions of a dead primary wait longer for a
    /// new one.
    pub lease: Duration,
    /// Added to the lease to allow for clock drift. Default 50 ms; from 2 permille of
    /// the lease to the lease. If it is too short, a node with a slow clock may use its lease after
    /// it was marked down.
    pub drift_margin: Duration,
    /// How long the detector collects suspects before it reports them down together. Default 300
    /// ms; 1 ms to 1 min. Set it longer than a heartbeat interval, so that nodes that died together
    /// are marked down together and sightings from before their death have expired. The failover of
    /// a node that does not respond at all takes longer by this time.
    pub window: Duration,
    /// How long the leader may miss the heartbeats of a node that other members see before it is
    /// reported down anyway. Default 20 times the lease and the drift margin, 21 s; from twice the
    /// lease and the margin to 1 day.
    ///
    /// A leader that misses a node first transfers leadership to a member that reaches it. This
    /// timeout matters only if no possible leader reaches every node. Until it expires, the
    /// partitions of the unreachable node have no primary with a lease. If it is too long, they
    /// wait; if it is too short, a healthy node with one broken link is marked down.
    pub seen_by_others_limit: Duration,
    /// How long one strike against a flapping node is remembered. Default 1 min; 1 s to 1 day.
    pub strike_memory: Duration,
    /// The longest time for which heartbeats of a flapping node must arrive before it is up again.
    /// Default 30 s; from one window to 1 day.
    pub return_delay_max: Duration,
}

impl Default for DetectorConfig {
    fn default() -> Self {
        Self::for_leases(LeaseTiming::LAN)
    }
}

impl DetectorConfig {
    /// Returns the default configuration for leases with this timing.
    #[must_use]
    pub const fn for_leases(timing: LeaseTiming) -> Self {
        Self {
            lease: timing.lease,
            drift_margin: timing.drift_margin,
            window: Duration::from_millis(300),
            seen_by_others_limit: timing
                .lease
                .saturating_add(timing.drift_margin)
                .saturating_mul(VOUCHED_PATIENCES),
            strike_memory: Duration::from_mins(1),
            return_delay_max: Duration::from_secs(30),
        }
    }

    /// Checks every field against its limits.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first field out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let within = |field, value: Duration, min: Duration, max: Duration| {
            if (min..=max).contains(&value) {
                Ok(())
            } else {
                Err(ConfigError::new(
                    field,
                    format_args!("{value:?}"),
                    format_args!("{min:?} to {max:?}"),
                ))
            }
        };
        let day = Duration::from_hours(24);
        within(
            "detector.lease",
            self.lease,
            Duration::from_millis(10),
            Duration::from_mins(10),
        )?;
        within(
            "detector.drift_margin",
            self.drift_margin,
            LeaseTiming::least_margin(self.lease),
            self.lease,
        )?;
        within(
            "detector.window",
            self.window,
            Duration::from_millis(1),
            Duration::from_mins(1),
        )?;
        let patience = self.lease.saturating_add(self.drift_margin);
        within(
            "detector.seen_by_others_limit",
            self.seen_by_others_limit,
            patience.saturating_mul(2),
            day,
        )?;
        within(
            "detector.strike_memory",
            self.strike_memory,
            Duration::from_secs(1),
            day,
        )?;
        within(
            "detector.return_delay_max",
            self.return_delay_max,
            self.window,
            day,
        )?;
        Ok(())
    }

    /// Returns the timing of the leases that the leader grants, with three heartbeats per lease.
    #[must_use]
    pub fn lease_timing(&self) -> LeaseTiming {
        LeaseTiming {
            heartbeat: self.lease / 3,
            lease: self.lease,
            drift_margin: self.drift_margin,
        }
    }

    /// Returns how long a node may be silent before it is suspect.
    pub(super) fn patience(&self) -> Duration {
        planted!(MarkDownTheHeard => return self.lease / 10);
        self.lease + self.drift_margin
    }
}
