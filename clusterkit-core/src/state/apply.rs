//! Applies commands: dispatch, bootstrap, configuration and custom data.
//!
//! Membership commands are in `membership/`, partition moves in `placing/`.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::change::Change;
use super::placing::moves::PlanOrigin;
use super::records::Segment;
use super::{ClusterState, DataEntry, Partitions, RESTORE_KEY};
use crate::command::{Applied, BY_MAX_BYTES, Command, Expected, Rejected};
use crate::config::{
    ClusterConfig, ConfigChange, ConfigError, DATA_KEY_MAX_BYTES, DATA_KEYS_MAX,
    DATA_VALUE_MAX_BYTES,
};
use crate::event::{EventKind, LeaderChanged, NodeJoined};
use crate::id::{ClusterId, LogIndex, PartitionId, RaftId};
use crate::model::lease_terms::LeaseTerms;
use crate::node::{Node, NodeSpec, NodeStatus};
use crate::planted;
use crate::state::replay::{ALARMS, LIVENESS};
use crate::time::UnixMillis;

impl ClusterState {
    /// Applies the command at the Raft log index `at`.
    ///
    /// Deterministic and total: the result and the new state depend only on the old state and the
    /// arguments.
    ///
    /// # Errors
    /// [`Rejected`] when the command cannot be applied; then only [`Self::applied`] changes.
    pub fn apply(&mut self, at: LogIndex, command: &Command) -> Result<Applied, Rejected> {
        self.apply_with(at, command, true)
    }

    /// Applies the command like [`Self::apply`]. If `returns_events` is false, [`Applied::events`]
    /// is empty: the events of a plan can take megabytes.
    pub(crate) fn apply_with(
        &mut self,
        at: LogIndex,
        command: &Command,
        returns_events: bool,
    ) -> Result<Applied, Rejected> {
        let epoch = self.epoch;
        let last_event = self.last_event;
        let partition_count = self.cluster.map(|_| self.partitions.len());
        let change = self.dispatch(at, command);
        let applied = change.map(|change| change.finish(self, returns_events));
        debug_assert!(epoch <= self.epoch, "the epoch has fallen");
        debug_assert!(
            applied.is_ok() || (epoch, last_event) == (self.epoch, self.last_event),
            "a rejected command has had an effect"
        );
        debug_assert!(
            partition_count.is_none_or(|count| count == self.partitions.len()),
            "the number of partitions has changed"
        );
        self.applied = at;
        let writes_data = matches!(
            command,
            Command::SetData { .. } | Command::DeleteData { .. }
        );
        let may_rest = applied.is_ok() && !writes_data && self.plan.is_none();
        if may_rest && self.partitions.unsettled().next().is_none() {
            // In a cluster at rest, the home placement shares the partition records, so only one
            // copy of them is kept.
            self.home.share_with(&self.partitions);
        }
        applied
    }

    fn dispatch(&mut self, index: LogIndex, command: &Command) -> Result<Change, Rejected> {
        if let Command::Bootstrap {
            cluster,
            config,
            node,
            at,
        } = command
        {
            return self.bootstrap(index, *cluster, config, node, *at);
        }
        if self.cluster.is_none() {
            return Err(Rejected::NotFormed);
        }
        if let Some(by) = command.by()
            && by.len() > BY_MAX_BYTES
        {
            let limit = format_args!("at most {BY_MAX_BYTES} bytes");
            return Err(Rejected::Invalid(ConfigError::new("by", by, limit)));
        }
        let mut change = Change::new(self, index, command_time(command), command.by());
        let before = self.enforces_min_in_sync.then(|| self.partitions.clone());
        match command {
            Command::Bootstrap { .. } => {}
            Command::Join { node, replaces, .. } => self.join(node, *replaces, &mut change)?,
            Command::Announce { node, spec, .. } => self.announce(*node, spec, &mut change)?,
            Command::Activate { node, .. } => self.activate(*node, &mut change)?,
            Command::ActivateAll { nodes, .. } => self.activate_all(nodes, &mut change),
            Command::UpdateNode {
                node, weight, zone, ..
            } => {
                self.update_node(*node, *weight, zone.as_ref(), &mut change)?;
            }
            Command::MarkDown {
                nodes, promotions, ..
            } => {
                self.mark_down(nodes, promotions, &mut change);
            }
            Command::MarkUp { nodes, .. } => self.mark_up(nodes, &mut change),
            Command::Evict { nodes, .. } => self.evict(nodes, &mut change),
            Command::Drain {
                node, on, leave, ..
            } => {
                self.drain(*node, *on, *leave, &mut change)?;
            }
            Command::Remove {
                node,
                reason,
                force,
                ..
            } => {
                self.remove(*node, *reason, *force, &mut change)?;
            }
            Command::UpdateConfig {
                change: settings, ..
            } => {
                self.update_config(*settings, &mut change)?;
            }
            Command::UpdatePolicy {
                policy,
                change: settings,
                ..
            } => self.update_policy(policy, *settings, &mut change)?,
            Command::Plan {
                base,
                eligibility_changed_at,
                trigger,
                trigger_node,
                basis,
                targets,
                ..
            } => {
                let origin = PlanOrigin {
                    base: *base,
                    eligibility_changed_at: *eligibility_changed_at,
                    trigger: *trigger,
                    trigger_node: *trigger_node,
                    basis: *basis,
                };
                self.accept_plan(origin, targets, &mut change)?;
            }
            Command::StartMoves { plan, moves, .. } => {
                self.start_moves(*plan, moves, &mut change)?;
            }
            Command::Synced { node, stages, .. } => self.synced(*node, stages, &mut change),
            Command::Admitted { node, stages, .. } => self.admitted(*node, stages, &mut change),
            Command::Switch { stages, .. } => self.switch(stages, &mut change),
            Command::Revert { stages, .. } => self.revert(stages, &mut change),
            Command::Released { node, stages, .. } => self.released(*node, stages, &mut change),
            Command::SetData {
                key,
                value,
                expected,
                ..
            } => {
                self.set_data(key, value, *expected, &change)?;
            }
            Command::DeleteData { key, expected, .. } => self.delete_data(key, *expected)?,
            Command::Pause {
                work, on, reason, ..
            } => {
                self.set_pause(*work, *on, reason, &mut change)?;
            }
            Command::SetHealth {
                node,
                incarnation,
                report,
                promotions,
                ..
            } => {
                self.set_health(*node, *incarnation, report, promotions, &mut change)?;
            }
            Command::SetIntent {
                node,
                intent,
                force,
                promotions,
                ..
            } => {
                self.set_intent(*node, *intent, *force, promotions, &mut change)?;
            }
            Command::ExpireIntents { .. } => self.expire_intents(&change),
            Command::Stop {
                node,
                incarnation,
                promotions,
                ..
            } => {
                self.begin_stop(*node, *incarnation, promotions, &mut change)?;
            }
            Command::Goodbye {
                node,
                incarnation,
                promotions,
                ..
            } => {
                self.goodbye(*node, *incarnation, promotions, &mut change)?;
            }
            Command::AddAuthority { authority, .. } => self.add_authority(authority)?,
            Command::ReplaceAuthority {
                authority,
                succession,
                ..
            } => self.replace_authority(authority, succession.as_ref())?,
            Command::DropAuthority { authority, .. } => self.drop_authority(authority),
            Command::Introduce {
                token,
                authority,
                introduction,
                at,
            } => self.introduce(token, authority, introduction, *at),
            Command::AddToken { token, .. } => self.add_token(token)?,
            Command::RevokeToken { name, .. } => self.revoke_token(name)?,
            Command::Lead { node, term, .. } => self.begin_term(*node, *term, &mut change)?,
            Command::Abandon { stages, .. } => self.abandon(stages, &mut change),
            Command::CancelPlan { plan, .. } => self.cancel_plan(*plan, &mut change)?,
            Command::Lagging {
                reporter,
                incarnation,
                copies,
                lost,
                ..
            } => {
                self.check_process(*reporter, *incarnation)?;
                change.node = Some(*reporter);
                if *lost {
                    self.report_lost(*reporter, copies, &mut change)?
                } else {
                    self.report_unreached(*reporter, copies, &mut change)
                }
            }
            Command::ReportApplication {
                node,
                incarnation,
                report,
                ..
            } => self.report_application(*node, *incarnation, report, &mut change)?,
            Command::SetAlarms {
                node,
                incarnation,
                alarms,
                ..
            } => self.set_alarms(*node, *incarnation, alarms)?,
            Command::Acknowledge { .. } => self.acknowledge_alarms(),
            Command::SetLeaseTerms { terms, .. } => self.set_lease_terms(*terms, index),
            Command::ResetTime { at, .. } => self.reset_time(*at),
            Command::RecordBackup { at } => self.record_backup(*at),
            Command::RaiseLevel { level, .. } => self.raise_members_to(*level, &mut change),
            Command::RaiseEpochs { above, .. } => self.raise_epochs(*above, &mut change),
            Command::GiveUpReplicas { partitions, .. } => {
                self.give_up_replicas(partitions, &mut change)
            }
            Command::LoseQuorumWrites { partitions, .. } => {
                self.lose_quorum_writes(partitions, &mut change)
            }
            Command::MarkSlow {
                node,
                resource,
                promotions,
                ..
            } => self.mark_slow(*node, *resource, promotions, &mut change),
            Command::EnforceMinInSync { .. } => self.enforces_min_in_sync = true,
            Command::ExpireLinks { until, .. } => self.expire_links(*until),
            Command::CondenseEvents { .. } => self.condense_events(self.events.len()),
            Command::SetBalancing {
                balancing,
                is_chosen,
                ..
            } => self.set_balancing(*balancing, *is_chosen)?,
            Command::SetNearlyFull { nodes, .. } => self.set_nearly_full(nodes),
            Command::LoadPlan {
                base,
                eligibility_changed_at,
                steps,
                by,
                ..
            } => {
                let base = (*base, *eligibility_changed_at);
                self.accept_load_plan(base, steps, by.as_ref(), &mut change)?;
            }
            Command::ReserveStop {
                node,
                ttl_ms,
                voters,
                promotions,
                ..
            } => {
                self.reserve_stop(*node, *ttl_ms, voters, promotions, &mut change)?;
            }
        }
        if change.published || change.health_may_differ {
            self.promote_eligible(&mut change);
        }
        if change.published {
            self.revise_application(&mut change);
        }
        if let Some(slow) = self.slow_node() {
            self.bypass(slow.node, affected(command), &mut change);
        }
        if !self.handovers.is_empty() {
            self.revise_handovers(affected(command), &mut change);
        }
        if let Some(before) = before {
            self.revise_eligible(
                &before,
                matches!(
                    command,
                    Command::UpdateConfig { .. } | Command::UpdatePolicy { .. }
                ),
            );
        }
        if change.published {
            // A node with an older build may have left or been upgraded.
            self.raise_feature_level();
        }
        if cfg!(debug_assertions) && change.published {
            for node in self.nodes() {
                self.departure(node).debug_assert_invariants(node.status);
            }
        }
        Ok(change)
    }

    fn bootstrap(
        &mut self,
        index: LogIndex,
        cluster: ClusterId,
        config: &ClusterConfig,
        spec: &NodeSpec,
        at: UnixMillis,
    ) -> Result<Change, Rejected> {
        if let Some(cluster) = self.cluster {
            return Err(Rejected::AlreadyFormed { cluster });
        }
        config.validate().map_err(Rejected::Invalid)?;
        spec.validate().map_err(Rejected::Invalid)?;
        self.cluster = Some(cluster);
        self.config = config.clone();
        self.feature_level = spec.feature_level;
        self.lease_terms = if spec.feature_level >= ALARMS {
            Some(Default::default())
        } else {
            None
        };
        self.gives_up_replicas = spec.feature_level >= LIVENESS;
        self.partitions = Partitions::unplaced(config.partition_count as usize);
        let mut change = Change::new(self, index, at, None);
        let mut node = Node::new(RaftId::BOOTSTRAP, spec.clone(), at);
        node.status = NodeStatus::Active;
        self.nodes.insert(node.raft_id, Arc::new(node));
        change.node = Some(RaftId::BOOTSTRAP);
        change.published = true;
        change.emit(EventKind::NodeJoined(NodeJoined {
            node: RaftId::BOOTSTRAP,
            cluster_size: 1,
            is_bootstrap: true,
        }));
        Ok(change)
    }

    /// Records `node` as the leader of `term`, unless this term or a later one is already recorded.
    fn begin_term(&mut self, node: RaftId, term: u64, change: &mut Change) -> Result<(), Rejected> {
        if self.node(node).is_none() {
            return Err(Rejected::UnknownNode { node });
        }
        if term > self.term {
            self.term = term;
            self.begin_segment(Segment::Led(change.at));
            planted!(ForgetPlan => self.plan = None);
            change.emit(EventKind::LeaderChanged(LeaderChanged { node, term }));
        }
        Ok(())
    }

    fn set_lease_terms(&mut self, terms: LeaseTerms, index: LogIndex) {
        let shortened_at = match self.lease_terms {
            Some((known, at)) if known.lease <= terms.lease => at,
            _ => index,
        };
        self.lease_terms = Some((terms, shortened_at));
    }

    pub(super) fn update_config(
        &mut self,
        settings: ConfigChange,
        change: &mut Change,
    ) -> Result<(), Rejected> {
        let config = settings.apply_to(&self.config).map_err(Rejected::Invalid)?;
        // The other settings are not part of the published topology.
        change.published = config.replication_factor != self.config.replication_factor;
        if config != self.config {
            change.tell(self, EventKind::ConfigChanged(settings));
        }
        self.config = config;
        Ok(())
    }

    fn set_data(
        &mut self,
        key: &str,
        value: &Arc<[u8]>,
        expected: Expected,
        change: &Change,
    ) -> Result<(), Rejected> {
        if key.is_empty() || key.len() > DATA_KEY_MAX_BYTES {
            let limit = format_args!("1 to {DATA_KEY_MAX_BYTES} bytes");
            return Err(Rejected::Invalid(ConfigError::new("data key", key, limit)));
        }
        if value.len() > DATA_VALUE_MAX_BYTES {
            let limit = format_args!("at most {DATA_VALUE_MAX_BYTES} bytes");
            let given = format_args!("{} bytes", value.len());
            return Err(Rejected::Invalid(ConfigError::new(
                "data value",
                given,
                limit,
            )));
        }
        self.expect_data(key, expected)?;
        if self.data.entries().len() == DATA_KEYS_MAX && self.data(key).is_none() {
            let limit = u32::try_from(DATA_KEYS_MAX).unwrap_or(u32::MAX);
            return Err(Rejected::DataFull { limit });
        }
        let entry = DataEntry {
            version: change.index,
            value: Arc::clone(value),
        };
        self.data.insert(key, entry);
        Ok(())
    }

    fn delete_data(&mut self, key: &str, expected: Expected) -> Result<(), Rejected> {
        self.expect_data(key, expected)?;
        self.data.remove(key);
        Ok(())
    }

    fn expect_data(&self, key: &str, expected: Expected) -> Result<(), Rejected> {
        let version = self.data(key).map(|entry| entry.version);
        let holds = match expected {
            Expected::Any => true,
            Expected::Absent => version.is_none(),
            Expected::Version(wanted) => version == Some(wanted),
        };
        if holds {
            Ok(())
        } else {
            Err(Rejected::DataMismatch {
                key: String::from(key),
                version,
            })
        }
    }
}

/// Returns the only partitions that `command` affects. `None` if it may change others, a node or a
/// setting.
fn affected(command: &Command) -> Option<Vec<PartitionId>> {
    Some(match command {
        // A restore needs all replicas. Its end allows the replicas of a slow node to be bypassed,
        // which may affect any partition.
        Command::DeleteData { key, .. } if key == RESTORE_KEY => return None,
        Command::SetData { .. } | Command::DeleteData { .. } => Vec::new(),
        Command::StartMoves { moves, .. } => moves.iter().map(|start| start.partition).collect(),
        Command::Admitted { stages, .. } => stages.iter().map(|stage| stage.0).collect(),
        Command::Synced { stages, .. }
        | Command::Switch { stages, .. }
        | Command::Released { stages, .. } => stages.iter().map(|stage| stage.0).collect(),
        _ => return None,
    })
}

/// Returns the wall-clock time of `command`. Returns zero for commands that cause no events and
/// therefore have no time.
fn command_time(command: &Command) -> UnixMillis {
    match command {
        Command::Bootstrap { at, .. }
        | Command::Join { at, .. }
        | Command::Announce { at, .. }
        | Command::Activate { at, .. }
        | Command::ActivateAll { at, .. }
        | Command::CondenseEvents { at }
        | Command::UpdateNode { at, .. }
        | Command::MarkDown { at, .. }
        | Command::MarkUp { at, .. }
        | Command::Evict { at, .. }
        | Command::Drain { at, .. }
        | Command::Remove { at, .. }
        | Command::UpdateConfig { at, .. }
        | Command::Plan { at, .. }
        | Command::StartMoves { at, .. }
        | Command::Synced { at, .. }
        | Command::Admitted { at, .. }
        | Command::Switch { at, .. }
        | Command::Revert { at, .. }
        | Command::Pause { at, .. }
        | Command::Abandon { at, .. }
        | Command::CancelPlan { at, .. }
        | Command::SetHealth { at, .. }
        | Command::SetIntent { at, .. }
        | Command::Stop { at, .. }
        | Command::Goodbye { at, .. }
        | Command::Lagging { at, .. }
        | Command::Lead { at, .. }
        | Command::Released { at, .. }
        | Command::AddAuthority { at, .. }
        | Command::ReplaceAuthority { at, .. }
        | Command::DropAuthority { at, .. }
        | Command::Introduce { at, .. }
        | Command::AddToken { at, .. }
        | Command::RevokeToken { at, .. }
        | Command::EnforceMinInSync { at }
        | Command::ExpireLinks { at, .. }
        | Command::ReserveStop { at, .. }
        | Command::SetBalancing { at, .. }
        | Command::SetNearlyFull { at, .. }
        | Command::LoadPlan { at, .. }
        | Command::SetAlarms { at, .. }
        | Command::ReportApplication { at, .. }
        | Command::Acknowledge { at, .. }
        | Command::SetLeaseTerms { at, .. }
        | Command::ResetTime { at, .. }
        | Command::RaiseEpochs { at, .. }
        | Command::RecordBackup { at }
        | Command::RaiseLevel { at, .. }
        | Command::GiveUpReplicas { at, .. }
        | Command::UpdatePolicy { at, .. }
        | Command::MarkSlow { at, .. }
        | Command::LoseQuorumWrites { at, .. }
        | Command::ExpireIntents { at } => *at,
        Command::SetData { .. } | Command::DeleteData { .. } => UnixMillis(0),
    }
}
