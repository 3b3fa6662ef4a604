//! The feature level that each [`Command`] needs. `crate::level` lists the levels.

use super::Command;
use crate::level::{
    ACTIVATIONS_BATCHED, ALARMS, ELIGIBLE_REPLICAS, EVENTS_CONDENSED, LINKS_RECORDED, LIVENESS,
    LOAD, OPERATORS_NAMED, STOPS_RESERVED,
};

impl Command {
    /// Returns the lowest feature level at which a cluster may append this command to its Raft log.
    ///
    /// A new command needs the level that added it. An older command that uses a new field needs the
    /// level that added the field.
    #[must_use]
    pub const fn needs_level(&self) -> u32 {
        match self {
            Self::GiveUpReplicas { .. }
            | Self::UpdatePolicy { .. }
            | Self::MarkSlow { .. }
            | Self::LoseQuorumWrites { .. } => LIVENESS,
            Self::ReportApplication { report, .. }
                if !report.notices.is_empty() || report.awaits_replicas.is_some() =>
            {
                LIVENESS
            }
            Self::ResetTime { .. }
            | Self::RaiseEpochs { .. }
            | Self::RecordBackup { .. }
            | Self::SetAlarms { .. }
            | Self::ReportApplication { .. }
            | Self::Acknowledge { .. }
            | Self::SetLeaseTerms { .. } => ALARMS,
            Self::SetBalancing { .. } | Self::SetNearlyFull { .. } | Self::LoadPlan { .. } => LOAD,
            Self::EnforceMinInSync { .. } => ELIGIBLE_REPLICAS,
            Self::ExpireLinks { .. } => LINKS_RECORDED,
            Self::ReserveStop { .. } => STOPS_RESERVED,
            Self::ActivateAll { .. } => ACTIVATIONS_BATCHED,
            Self::CondenseEvents { .. } => EVENTS_CONDENSED,
            Self::ReplaceAuthority { .. } | Self::DropAuthority { .. } | Self::Introduce { .. } => {
                4
            }
            Self::AddAuthority { .. } | Self::AddToken { .. } | Self::RevokeToken { .. } => 3,
            Self::Join { node, .. } | Self::Announce { spec: node, .. } if node.key.is_some() => 3,
            Self::UpdateConfig { change, .. } if change.handover_deadline_ms.is_some() => 2,
            Self::Admitted { .. } | Self::Lagging { lost: false, .. } => 2,
            _ if self.by().is_some() => OPERATORS_NAMED,
            Self::Lead { .. } => 1,
            Self::Bootstrap { .. }
            | Self::Join { .. }
            | Self::Announce { .. }
            | Self::Activate { .. }
            | Self::UpdateNode { .. }
            | Self::MarkDown { .. }
            | Self::MarkUp { .. }
            | Self::Evict { .. }
            | Self::Drain { .. }
            | Self::Remove { .. }
            | Self::UpdateConfig { .. }
            | Self::Plan { .. }
            | Self::StartMoves { .. }
            | Self::Synced { .. }
            | Self::Switch { .. }
            | Self::Revert { .. }
            | Self::Released { .. }
            | Self::SetData { .. }
            | Self::DeleteData { .. }
            | Self::Pause { .. }
            | Self::Abandon { .. }
            | Self::CancelPlan { .. }
            | Self::SetHealth { .. }
            | Self::SetIntent { .. }
            | Self::ExpireIntents { .. }
            | Self::Stop { .. }
            | Self::Goodbye { .. }
            | Self::Lagging { .. } => 0,
        }
    }
}
