//! The options of one member of the control plane.
//!
//! These options are local to one node, but all nodes should use similar timeouts. The settings
//! that all nodes of a cluster share are replicated ([`clusterkit_core::config::ClusterConfig`]).

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock::{Clock, SystemClock};
use clusterkit_base::tasks::Execution;
use clusterkit_core::config::ConfigError;
use clusterkit_core::hash::CustomHash;
use clusterkit_core::id::{ClusterId, DiskId, RaftId};

/// The largest number of standbys. Each one costs the leader as much as a voter.
pub const STANDBYS_MAX: u32 = 2;

/// Timeout of one request to a peer.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout of a request whose response waits for the disk of the peer: for an fsync that is already
/// running, and then for the request's own fsync.
pub(crate) const DURABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for sending a whole snapshot.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// The identity and the timeouts of one member.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RaftOptions {
    /// The cluster that this member belongs to. It refuses requests from other clusters.
    pub cluster: ClusterId,
    /// The id of this member: [`RaftId::BOOTSTRAP`] for the first one, for others the id from their
    /// join response.
    pub raft_id: RaftId,
    /// The id of the data directory. Other members refuse a member that lost its disk and uses its
    /// old id.
    pub disk: DiskId,
    /// The address, `host:port`, at which other members reach this one.
    pub address: String,
    /// Time between two heartbeats of the leader. Default 50 ms. If it is longer than a third of
    /// `election_min`, the leader changes too often on a loaded machine. Very short values cost
    /// messages.
    pub heartbeat: Duration,
    /// Shortest time without a heartbeat after which a voter starts an election. Default 300 ms.
    /// Must be more than `heartbeat` plus half of `election_max`. The amount by which it exceeds
    /// half of `election_max` is the time until a pre-vote is repeated. On a slow disk, elections
    /// back off automatically. Short values replace a failed leader sooner, but also replace a
    /// healthy leader on a loaded machine.
    pub election_min: Duration,
    /// Longest time without a heartbeat after which a voter starts an election. Default 360 ms;
    /// must be more than `election_min`. If both values are close, voters start elections at the
    /// same moment and no candidate wins. For half of this time after a heartbeat, a voter rejects
    /// other candidates.
    pub election_max: Duration,
    /// Timeout of one proposal, retries included. Default 5 s. With short values, proposals
    /// report unknown outcomes during an election.
    pub propose_timeout: Duration,
    /// Number of Raft log entries between two snapshots. Default 5,000. Small values cost disk
    /// traffic, large values cost memory and time at start. Large entries cause a snapshot sooner.
    pub snapshot_every: u64,
    /// Number of Raft log entries retained behind a snapshot, for members that lag. Default 1,000;
    /// at most 4 MiB of them are kept.
    pub log_kept: u64,
    /// Largest number of voters: 1, 3, 5 or 7. Default 5. More voters survive more failures, but
    /// every commit waits for more disks.
    pub max_voters: u32,
    /// Largest number of standbys: Raft learners, which replace voters that fail. Default 2, at
    /// least 1, at most [`STANDBYS_MAX`]. All further nodes are observers: they pull committed
    /// entries from other nodes, which costs the leader nothing.
    pub standbys: u32,
    /// How long a member may be unreachable before the leader replaces it as a voter. Default 3 s.
    /// It is also an observer's initial backoff from a source that failed.
    pub member_timeout: Duration,
    /// Addresses, `host:port`, from which this node pulls the Raft log while it knows no other
    /// node. Default none: then the node receives the log only if the leader adds it as a member,
    /// and an observer receives nothing.
    pub seeds: Vec<String>,
    /// Where this member writes to disk. Default: on its own thread.
    pub execution: Execution,
    /// The source of wall-clock time. Default: the system clock.
    pub clock: Arc<dyn Clock>,
    /// The hash function that topologies use if the cluster is configured with this custom hash.
    /// Default none.
    pub key_hasher: Option<CustomHash>,
}

impl RaftOptions {
    /// Returns the defaults for the member `raft_id` of `cluster`, on `disk`, at `address`.
    pub fn new(
        cluster: ClusterId,
        raft_id: RaftId,
        disk: DiskId,
        address: impl Into<String>,
    ) -> Self {
        Self {
            cluster,
            raft_id,
            disk,
            address: address.into(),
            heartbeat: Duration::from_millis(50),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(360),
            propose_timeout: Duration::from_secs(5),
            snapshot_every: 5_000,
            log_kept: 1_000,
            max_voters: 5,
            standbys: STANDBYS_MAX,
            member_timeout: Duration::from_secs(3),
            seeds: Vec::new(),
            execution: Execution::default(),
            clock: Arc::new(SystemClock::new()),
            key_hasher: None,
        }
    }

    /// Checks every option against its limits.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first option out of bounds.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let millis = |duration: Duration| format!("{duration:?}");
        let refused = |field, value, limit: &str| Err(ConfigError::new(field, value, limit));
        if self.raft_id == RaftId(0) {
            return refused("raft_id", self.raft_id.to_string(), "at least 1");
        }
        if self.heartbeat < Duration::from_millis(1) {
            return refused("heartbeat", millis(self.heartbeat), "at least 1ms");
        }
        let (lease, _) = self.election_timeouts();
        if self.election_min <= self.heartbeat + lease {
            let limit = self.heartbeat + lease;
            return refused(
                "election_min",
                millis(self.election_min),
                &format!("more than heartbeat and half of election_max ({limit:?})"),
            );
        }
        if self.election_max <= self.election_min {
            return refused(
                "election_max",
                millis(self.election_max),
                &format!("more than election_min ({:?})", self.election_min),
            );
        }
        if !matches!(self.max_voters, 1 | 3 | 5 | 7) {
            let value = self.max_voters.to_string();
            return refused("max_voters", value, "1, 3, 5 or 7");
        }
        if !(1..=STANDBYS_MAX).contains(&self.standbys) {
            let value = self.standbys.to_string();
            return refused("standbys", value, &format!("1 to {STANDBYS_MAX}"));
        }
        if self.snapshot_every == 0 {
            return refused("snapshot_every", String::from("0"), "at least 1");
        }
        Ok(())
    }

    /// Returns the longest and the shortest election timeout for openraft. It counts them from the
    /// end of the leader's lease, and that lease is as long as the longest timeout.
    pub(crate) fn election_timeouts(&self) -> (Duration, Duration) {
        let lease = self.election_max / 2;
        (lease, self.election_min.saturating_sub(lease))
    }

    /// Returns the configuration of openraft.
    pub(crate) fn raft_config(&self) -> openraft::Config {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let (election_max, election_min) = self.election_timeouts();
        openraft::Config {
            cluster_name: self.cluster.to_string(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(election_min),
            election_timeout_max: millis(election_max),
            install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            // `member/compaction.rs` purges the log, because openraft counts only entries.
            max_in_snapshot_log_to_keep: u64::MAX,
            // `rpc/network.rs` handles a member that has lost entries. If that code misses such a
            // member, the leader must not panic.
            allow_log_reversion: Some(true),
            replication_lag_threshold: self.snapshot_every + self.log_kept + 1,
            max_payload_entries: 1_024,
            enable_pre_vote: Some(true),
            // A restarted leader does not know which entries are committed, and it may not serve
            // reads before it has committed an entry of a new term. It must win an election first.
            enable_leader_restore: Some(false),
            removed_leader_step_down: openraft::StepDownPolicy::After(millis(self.heartbeat)),
            // At most 500 ms between attempts: the leader reaches a member that returns within this
            // time.
            backoff: Some(String::from("20ms 40ms ...500ms")),
            ..openraft::Config::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_start_elections_between_election_min_and_election_max() {
        let options = RaftOptions::new(
            ClusterId::from_bytes([1; 16]),
            RaftId(1),
            DiskId::from_bytes([2; 16]),
            "127.0.0.1:1",
        );
        let config = options.raft_config();
        // openraft waits for the lease (`election_timeout_max`) and then for the timeout.
        let silence = |timeout| Duration::from_millis(config.election_timeout_max + timeout);
        assert_eq!(silence(config.election_timeout_min), options.election_min);
        assert_eq!(silence(config.election_timeout_max), options.election_max);
    }

    #[test]
    fn validation_names_the_bad_option_and_its_limit() {
        let options = RaftOptions::new(
            ClusterId::from_bytes([1; 16]),
            RaftId(1),
            DiskId::from_bytes([2; 16]),
            "127.0.0.1:1",
        );
        options.validate().unwrap();
        options.raft_config().validate().unwrap();
        let check = |change: fn(&mut RaftOptions), expected: &str| {
            let mut changed = options.clone();
            change(&mut changed);
            assert_eq!(changed.validate().unwrap_err().to_string(), expected);
        };
        check(
            |o| o.raft_id = RaftId(0),
            "raft_id is `0`, must be at least 1",
        );
        check(
            |o| o.election_min = o.heartbeat,
            "election_min is `50ms`, must be more than heartbeat and half of election_max (230ms)",
        );
        check(
            |o| o.election_max = o.election_min,
            "election_max is `300ms`, must be more than election_min (300ms)",
        );
        check(
            |o| o.election_min = Duration::from_millis(230),
            "election_min is `230ms`, must be more than heartbeat and half of election_max (230ms)",
        );
        check(
            |o| o.max_voters = 4,
            "max_voters is `4`, must be 1, 3, 5 or 7",
        );
        check(|o| o.standbys = 0, "standbys is `0`, must be 1 to 2");
        check(|o| o.standbys = 3, "standbys is `3`, must be 1 to 2");
        check(
            |o| o.heartbeat = Duration::ZERO,
            "heartbeat is `0ns`, must be at least 1ms",
        );
        check(
            |o| o.snapshot_every = 0,
            "snapshot_every is `0`, must be at least 1",
        );
    }
}
