//! The feature level that each [`Command`] needs. `crate::level` lists the levels.

use super::Command;
use crate::level::FLOOR;

impl Command {
    /// Returns the lowest feature level at which a cluster may append this command to its Raft log,
    /// and at least [`FLOOR`].
    ///
    /// A new command needs the level that added it. An older command that uses a new field needs
    /// the level that added the field.
    #[must_use]
    pub const fn needs_level(&self) -> u32 {
        match self {
            // This command cannot wait for the level that it raises, so its proposer checks the
            // builds of the running members instead.
            Self::RaiseLevel { .. } => FLOOR,
            Self::Abandon { .. }
            | Self::Acknowledge { .. }
            | Self::Activate { .. }
            | Self::ActivateAll { .. }
            | Self::AddAuthority { .. }
            | Self::AddToken { .. }
            | Self::Admitted { .. }
            | Self::Announce { .. }
            | Self::Bootstrap { .. }
            | Self::CancelPlan { .. }
            | Self::CondenseEvents { .. }
            | Self::DeleteData { .. }
            | Self::Drain { .. }
            | Self::DropAuthority { .. }
            | Self::EnforceMinInSync { .. }
            | Self::Evict { .. }
            | Self::ExpireIntents { .. }
            | Self::ExpireLinks { .. }
            | Self::GiveUpReplicas { .. }
            | Self::Goodbye { .. }
            | Self::Introduce { .. }
            | Self::Join { .. }
            | Self::Lagging { .. }
            | Self::Lead { .. }
            | Self::LoadPlan { .. }
            | Self::LoseQuorumWrites { .. }
            | Self::MarkDown { .. }
            | Self::MarkSlow { .. }
            | Self::MarkUp { .. }
            | Self::Pause { .. }
            | Self::Plan { .. }
            | Self::RaiseEpochs { .. }
            | Self::RecordBackup { .. }
            | Self::Released { .. }
            | Self::Remove { .. }
            | Self::ReplaceAuthority { .. }
            | Self::ReportApplication { .. }
            | Self::ReserveStop { .. }
            | Self::ResetTime { .. }
            | Self::Revert { .. }
            | Self::RevokeToken { .. }
            | Self::SetAlarms { .. }
            | Self::SetBalancing { .. }
            | Self::SetData { .. }
            | Self::SetHealth { .. }
            | Self::SetIntent { .. }
            | Self::SetLeaseTerms { .. }
            | Self::SetNearlyFull { .. }
            | Self::StartMoves { .. }
            | Self::Stop { .. }
            | Self::Switch { .. }
            | Self::Synced { .. }
            | Self::UpdateConfig { .. }
            | Self::UpdateNode { .. }
            | Self::UpdatePolicy { .. } => FLOOR,
        }
    }
}
