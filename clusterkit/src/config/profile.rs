//! The timeouts of a cluster, as named profiles whose values fit together, and the timeouts of a
//! shutdown.

use std::ops::RangeInclusive;
use std::time::Duration;

use clusterkit_core::config::ConfigError;
use clusterkit_core::detector::DetectorConfig;
use clusterkit_core::lease::LeaseTiming;

/// The timeout of a graceful shutdown, unless [`Options::stop_limit`](crate::Options::stop_limit)
/// sets another one.
pub const STOP_LIMIT: Duration = Duration::from_secs(2);

/// The shutdown timeout divided by this number is reserved for closing connections and files.
pub(crate) const CLOSING: u32 = 5;

/// The bounds of `Options::stop_limit`.
pub(crate) const STOP_LIMITS: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(600);

/// The bounds of `Options::blocked_limit`.
pub(crate) const BLOCKED_LIMITS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3_600);

/// The bounds of the durations that may range from zero to one year.
pub(crate) const UP_TO_A_YEAR: RangeInclusive<Duration> =
    Duration::ZERO..=Duration::from_hours(365 * 24);

/// How fast the cluster detects failures and reacts. In each profile, the times fit together; for
/// this reason, single values cannot be set.
///
/// A round trip between voters must take less than 50 ms with `Lan`, 20 ms with `Fast` and 250 ms
/// with `Wan`. A slower response does not confirm the leader, which then grants no leases.
///
/// Up to three other nodes also probe each node, once per heartbeat interval. If only the leader
/// does not receive the heartbeats of a node, it does not mark the node down, but transfers
/// leadership to a member that can reach that node. If no member can reach all nodes, the leader
/// waits for 20 times the duration of a lease and its margin (21 s with `Lan`, 3.2 s with `Fast`,
/// and 105 s with `Wan`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Profile {
    /// For one data centre. Heartbeats are sent every 100 ms. A silent node is marked down after
    /// about 1.35 s, and a node that refuses connections after 1.05 s. The election timeout is 300
    /// to 360 ms.
    #[default]
    Lan,
    /// For lightly loaded machines and a fast network. Heartbeats are sent every 25 ms, a silent
    /// node is marked down after about 220 ms, and the election timeout is 130 to 160 ms. On a
    /// loaded machine, healthy nodes are marked down.
    Fast,
    /// For several data centres. Heartbeats are sent every 500 ms, a silent node is marked down
    /// after about 6 s, and the election timeout is 1.7 to 2 s.
    Wan,
}

/// The times that follow from a [`Profile`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    pub(crate) leases: LeaseTiming,
    pub(crate) detector: DetectorConfig,
    pub(crate) raft_heartbeat: Duration,
    pub(crate) election: (Duration, Duration),
}

impl Profile {
    pub(crate) fn timing(self) -> Timing {
        let ms = Duration::from_millis;
        let (leases, window, raft, election) = match self {
            Self::Lan => (LeaseTiming::LAN, 300, 50, (300, 360)),
            Self::Fast => (LeaseTiming::FAST, 60, 20, (130, 160)),
            Self::Wan => (LeaseTiming::WAN, 1_000, 250, (1_700, 2_000)),
        };
        Timing {
            leases,
            detector: DetectorConfig {
                window: ms(window),
                ..DetectorConfig::for_leases(leases)
            },
            raft_heartbeat: ms(raft),
            election: (ms(election.0), ms(election.1)),
        }
    }
}

impl Timing {
    pub(crate) fn with_lease(mut self, lease: Duration) -> Self {
        self.leases.lease = lease;
        self.leases.drift_margin = lease / 20;
        self.detector = DetectorConfig {
            window: self.detector.window,
            ..DetectorConfig::for_leases(self.leases)
        };
        self
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        self.leases.validate()?;
        self.detector.validate()?;
        // The window must be longer than the interval at which sightings are sent. Otherwise an old
        // sighting of a node that died still counts when the window ends.
        if self.detector.window > self.leases.heartbeat {
            return Ok(());
        }
        Err(ConfigError::new(
            "detector.window",
            format_args!("{:?}", self.detector.window),
            format_args!("longer than lease.heartbeat, {:?}", self.leases.heartbeat),
        ))
    }
}

/// Checks that the option `name` has a value within `limits`.
pub(crate) fn check_time(
    name: &'static str,
    value: Duration,
    limits: RangeInclusive<Duration>,
) -> Result<(), ConfigError> {
    let (least, most) = limits.into_inner();
    if (least..=most).contains(&value) {
        return Ok(());
    }
    let bounds = format_args!("{least:?} to {most:?}");
    Err(ConfigError::new(name, format_args!("{value:?}"), bounds))
}

/// Returns the part of `limit` that is available to hooks, requests and other members.
pub(crate) fn grace(limit: Duration) -> Duration {
    limit - limit / CLOSING
}
