//! The alarms that nodes raise, and the record of lost data. `crate::status` shows them.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use crate::alarm::{Alarm, AlarmKind};
use crate::collections::SharedSort as _;
use crate::command::Rejected;
use crate::id::{Epoch, Incarnation, PartitionId, RaftId};
use crate::state::ClusterState;
use crate::state::replay::{ALARMS, FINDINGS};
use crate::text::counted;
use crate::time::UnixMillis;

/// The maximum number of partitions that the data loss alarm names.
const NAMED_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::state) struct Alarms {
    /// The alarms that end with their cause, or with the process that has raised them.
    current: BTreeMap<RaftId, (Incarnation, Vec<Alarm>)>,
    /// The alarms that wait for an operator's acknowledgement: the last one of each kind from each
    /// node.
    unacknowledged: BTreeMap<RaftId, BTreeMap<AlarmKind, Alarm>>,
    /// The last loss of each partition that has had one.
    losses: BTreeMap<PartitionId, Loss>,
    /// The losses up to this epoch are acknowledged.
    acknowledged: Epoch,
    /// The last restore from a backup.
    restore: Option<Loss>,
    /// When a node last found writes that the cluster has lost, in any partition.
    set_aside: Option<Loss>,
    /// When an operator last reset the partitions whose timestamps were in the future to the
    /// current time.
    time_reset_at: Option<UnixMillis>,
    /// When the last backup was complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_at: Option<UnixMillis>,
    /// The last epoch in which an eligible replica took each partition over from a primary that was
    /// down.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    takeovers: BTreeMap<PartitionId, Epoch>,
    /// The entries of `losses` that are only presumed, or disproved.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    presumed: BTreeMap<PartitionId, PresumedLoss>,
}

/// A loss that is only presumed: a primary has continued without the logs of some replicas, and
/// those logs may still show that it lacked no writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PresumedLoss {
    /// The replicas that have not caught up since the loss. If none is left, the loss is disproved.
    witnesses: Vec<RaftId>,
    /// The previous loss, which stands whatever the logs of the witnesses show.
    earlier: Option<Loss>,
}

/// The moment from which a partition has continued without some of its writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Loss {
    /// The epoch of the loss.
    pub epoch: Epoch,
    /// The time of the loss.
    pub at: UnixMillis,
}

impl Alarms {
    pub(in crate::state) fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl ClusterState {
    /// Returns the alarms that are raised, the most urgent first.
    #[must_use]
    pub fn alarms(&self) -> Vec<Alarm> {
        let live = self
            .alarms
            .current
            .keys()
            .filter(|node| self.is_live(**node));
        let current = live.flat_map(|node| self.current_alarms(*node));
        let waiting = self
            .alarms
            .unacknowledged
            .values()
            .flat_map(BTreeMap::values);
        let mut alarms = Vec::from_iter(self.loss_alarm());
        alarms.extend(current.chain(waiting).cloned());
        alarms.order_by_key(|alarm| alarm.kind);
        alarms
    }

    /// Returns the alarms of the current process of `node` that end with their cause.
    #[must_use]
    pub fn current_alarms(&self, node: RaftId) -> &[Alarm] {
        match self.alarms.current.get(&node).zip(self.node(node)) {
            Some(((process, alarms), node)) if *process == node.incarnation => alarms,
            _ => &[],
        }
    }

    /// Returns the last recorded loss of writes in `partition`.
    #[must_use]
    pub fn last_loss(&self, partition: PartitionId) -> Option<Loss> {
        self.alarms.losses.get(&partition).copied()
    }

    /// Returns the last loss of `partition` that has not been disproved.
    #[must_use]
    pub fn last_possible_loss(&self, partition: PartitionId) -> Option<Loss> {
        match self.alarms.presumed.get(&partition) {
            Some(presumed) if presumed.witnesses.is_empty() => presumed.earlier,
            _ => self.last_loss(partition),
        }
    }

    /// Returns the epoch before which a primary of `partition` may have committed no-op entries
    /// that no successor has.
    #[must_use]
    pub fn last_takeover(&self, partition: PartitionId) -> Option<Epoch> {
        self.alarms.takeovers.get(&partition).copied()
    }

    pub(super) fn record_takeover(&mut self, partition: PartitionId, epoch: Epoch) {
        Arc::make_mut(&mut self.alarms)
            .takeovers
            .insert(partition, epoch);
    }

    /// Returns whether any node has a durable store. Only then is a loss an accident: an in-memory
    /// application loses its data at every restart.
    pub(crate) fn has_durable_data(&self) -> bool {
        self.nodes().any(|node| node.has_durable_store())
    }

    fn loss_alarm(&self) -> Option<Alarm> {
        // An application that has no durable store and does not enforce `min_in_sync` may store no
        // data at all.
        if !self.has_durable_data() && !self.enforces_min_in_sync {
            return None;
        }
        let ids = self.alarms.losses.keys();
        let losses = ids.filter_map(|id| Some((id, self.last_possible_loss(*id)?)));
        let open = losses.filter(|(_, loss)| loss.epoch > self.alarms.acknowledged);
        let since = open.clone().map(|(_, loss)| loss.at).min()?;
        let count = open.clone().count();
        let named = Vec::from_iter(open.take(NAMED_MAX).map(|(id, _)| id.to_string()));
        let text = format!(
            "{} may have lost acknowledged writes: {}{}",
            counted(count, "partition"),
            named.join(", "),
            if count > NAMED_MAX { " and more" } else { "" }
        );
        Some(Alarm::new(AlarmKind::DataLoss, &text, count, since))
    }

    /// Records that `partition` may lack acknowledged writes from the current epoch on. The loss is
    /// only presumed if the logs of `witnesses` can disprove it.
    pub(in crate::state) fn record_loss(
        &mut self,
        partition: PartitionId,
        witnesses: &[RaftId],
        at: UnixMillis,
    ) {
        if self.feature_level < ALARMS {
            return;
        }
        let loss = Loss {
            epoch: self.epoch,
            at,
        };
        let alarms = Arc::make_mut(&mut self.alarms);
        let earlier = alarms.losses.insert(partition, loss);
        let mut presumed = alarms.presumed.remove(&partition).unwrap_or(PresumedLoss {
            witnesses: Vec::new(),
            earlier,
        });
        if self.feature_level >= FINDINGS && !witnesses.is_empty() {
            presumed.witnesses.retain(|node| !witnesses.contains(node));
            presumed.witnesses.extend(witnesses);
            alarms.presumed.insert(partition, presumed);
        }
    }

    /// Resolves the presumed losses whose witnesses have caught up, or will never return with their
    /// logs.
    pub(in crate::state) fn revise_presumed_losses(&mut self) {
        let mut revised = Vec::new();
        for (id, presumed) in &self.alarms.presumed {
            let partition = &self.partitions[id.index()];
            let witnesses = &presumed.witnesses;
            let is_gone =
                |node: &RaftId| !partition.is_member(*node) || partition.has_lost_data(*node);
            let has_returned = |node: &RaftId| partition.is_in_sync(*node);
            // A replica commits its alarm about writes that the primary lacks before it catches up.
            let set_aside = self.alarms.set_aside.zip(self.last_loss(*id));
            let is_confirmed = set_aside.is_some_and(|(aside, loss)| aside.epoch >= loss.epoch);
            if witnesses.iter().any(is_gone) || (is_confirmed && !witnesses.is_empty()) {
                revised.push((*id, None));
            } else if witnesses.iter().any(has_returned) {
                let mut presumed = presumed.clone();
                presumed.witnesses.retain(|node| !has_returned(node));
                revised.push((*id, Some(presumed)));
            }
        }
        for (id, presumed) in revised {
            let all = &mut Arc::make_mut(&mut self.alarms).presumed;
            match presumed {
                Some(presumed) => all.insert(id, presumed),
                None => all.remove(&id),
            };
        }
    }

    /// Returns the epoch and time of the last restore from a backup.
    #[must_use]
    pub fn last_restore(&self) -> Option<Loss> {
        self.alarms.restore
    }

    /// Returns when a node last found writes that the cluster has lost, in any partition.
    #[must_use]
    pub fn last_set_aside(&self) -> Option<Loss> {
        self.alarms.set_aside
    }

    pub(in crate::state) fn record_restore(&mut self, restore: Loss) {
        Arc::make_mut(&mut self.alarms).restore = Some(restore);
    }

    pub(in crate::state) fn set_alarms(
        &mut self,
        node: RaftId,
        process: Incarnation,
        raised: &[Alarm],
    ) -> Result<(), Rejected> {
        self.check_process(node, process)?;
        let (waiting, current): (Vec<_>, Vec<_>) = raised
            .iter()
            .cloned()
            .partition(|alarm| alarm.kind.needs_acknowledgement());
        let alarms = Arc::make_mut(&mut self.alarms);
        for alarm in waiting {
            if alarm.kind == AlarmKind::DataLoss {
                alarms.set_aside = Some(Loss {
                    epoch: self.epoch,
                    at: alarm.since,
                });
            }
            alarms
                .unacknowledged
                .entry(node)
                .or_default()
                .insert(alarm.kind, alarm);
        }
        alarms.current.insert(node, (process, current));
        alarms
            .current
            .retain(|node, (_, current)| !current.is_empty() && self.nodes.contains_key(node));
        Ok(())
    }

    /// Returns when an operator last reset the time of the partitions.
    #[must_use]
    pub fn time_reset_at(&self) -> Option<UnixMillis> {
        self.alarms.time_reset_at
    }

    pub(in crate::state) fn reset_time(&mut self, at: UnixMillis) {
        Arc::make_mut(&mut self.alarms).time_reset_at = Some(at);
    }

    /// Returns when the last backup was completed.
    #[must_use]
    pub fn last_backup_at(&self) -> Option<UnixMillis> {
        self.alarms.backup_at
    }

    pub(in crate::state) fn record_backup(&mut self, at: UnixMillis) {
        Arc::make_mut(&mut self.alarms).backup_at = Some(at);
    }

    pub(in crate::state) fn acknowledge_alarms(&mut self) {
        let alarms = Arc::make_mut(&mut self.alarms);
        alarms.unacknowledged.clear();
        alarms.acknowledged = self.epoch;
    }
}
