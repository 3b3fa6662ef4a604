//! The [`WritePolicy`] in force. `coordinator/primary_zones.rs` applies its zones to plans.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use crate::command::Rejected;
use crate::config::{AckMode, ConfigChange, WritePolicy};
use crate::event::EventKind;
use crate::id::RaftId;
use crate::node::Node;
use crate::placement::RELUCTANCE_MAX;
use crate::planted;
use crate::state::ClusterState;
use crate::state::change::Change;
use crate::state::replay::QUORUM_END;
use crate::text::canonical_name;
use crate::time::UnixMillis;

/// A node that is marked down at least this long after a change of `ack` was alive to apply the
/// change. Failure detection takes only seconds in every profile.
const QUORUM_WRITES_LINGER: Duration = Duration::from_secs(60);

impl ClusterState {
    /// Returns the default acknowledgement mode of writes.
    #[must_use]
    pub fn ack_mode(&self) -> AckMode {
        self.policy.ack.unwrap_or_default()
    }

    /// Returns whether `node` may have acknowledged writes that only a majority of the replicas
    /// has. Such writes can remain after the setting has changed from [`AckMode::Quorum`], if the
    /// node failed before it could send them to the other replicas.
    #[must_use]
    pub fn may_hold_quorum_writes(&self, node: &Node) -> bool {
        planted!(ForgetQuorumWrites => return self.ack_mode() == AckMode::Quorum);
        let is_recent = |end| node.status_since.saturating_since(end) < QUORUM_WRITES_LINGER;
        match self.policy.ack {
            Some(AckMode::Quorum) => true,
            // Below the level `QUORUM_END`, the state does not record whether the setting had
            // another value before.
            Some(_) => {
                self.feature_level < QUORUM_END || self.quorum_ended_at.is_some_and(is_recent)
            }
            None => false,
        }
    }

    /// Returns the zones that should have the primaries, the best one first.
    #[must_use]
    pub fn primary_zones(&self) -> &[String] {
        self.policy.primary_zones.as_deref().unwrap_or_default()
    }

    /// Returns whether the cluster looks for a slow node, and bypasses it.
    #[must_use]
    pub fn bypasses_slow_nodes(&self) -> bool {
        self.policy.bypass_slow_nodes.unwrap_or(true)
    }

    /// Returns how fast each node may fetch snapshots, or 0 if there is no limit.
    #[must_use]
    pub fn move_bytes_per_second(&self) -> u64 {
        self.policy.move_bytes_per_second.unwrap_or(0)
    }

    /// Returns the position of the zone of `node` in [`Self::primary_zones`]. Nodes in unlisted
    /// zones share the last rank. So does a node in a crash loop, which would otherwise get all
    /// primaries back at each start.
    pub(crate) fn zone_rank(&self, node: RaftId, at: UnixMillis) -> usize {
        planted!(IgnorePrimaryZones => return 0);
        let zones = self.primary_zones();
        let listed = zones.iter().position(|zone| {
            self.node(node)
                .is_some_and(|node| canonical_name(&node.zone) == zone)
        });
        listed
            .filter(|_| self.primary_share_halvings(node, at) < RELUCTANCE_MAX)
            .unwrap_or(zones.len())
    }

    /// Returns the best zone rank among the nodes that can take primaries.
    pub(crate) fn best_zone_rank(&self, at: UnixMillis) -> usize {
        let able = self
            .nodes()
            .filter(|node| node.takes_data() && self.may_be_primary(node.raft_id));
        able.map(|node| self.zone_rank(node.raft_id, at))
            .min()
            .unwrap_or(usize::MAX)
    }

    /// Applies both `policy` and `settings`, or neither of them.
    pub(in crate::state) fn update_policy(
        &mut self,
        policy: &WritePolicy,
        settings: ConfigChange,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        policy.validate().map_err(Rejected::Invalid)?;
        let has_no_event = settings.differing_from(&self.config) == ConfigChange::default();
        self.update_config(settings, change)?;
        let before = self.policy.clone();
        self.policy.ack = policy.ack.or(before.ack);
        let ends_quorum = before.ack == Some(AckMode::Quorum) && self.policy.ack != before.ack;
        if ends_quorum && self.feature_level >= QUORUM_END {
            self.quorum_ended_at = Some(change.at);
        }
        self.policy.bypass_slow_nodes = policy.bypass_slow_nodes.or(before.bypass_slow_nodes);
        self.policy.move_bytes_per_second = policy
            .move_bytes_per_second
            .or(before.move_bytes_per_second);
        if !self.bypasses_slow_nodes() {
            self.end_slowness(change);
        }
        if let Some(zones) = &policy.primary_zones {
            self.policy.primary_zones = Some(Vec::from_iter(
                zones.iter().map(|zone| canonical_name(zone).into()),
            ));
        }
        if self.policy.primary_zones != before.primary_zones {
            self.eligibility_changed(change);
        }
        // `ConfigChanged` is reused, because clients of earlier releases would fail on a new kind
        // of event.
        if has_no_event && self.policy != before {
            change.tell(self, EventKind::ConfigChanged(ConfigChange::default()));
        }
        Ok(())
    }
}
