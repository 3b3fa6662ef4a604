//! [`MayStop`]: the risks of stopping nodes, and their text.
//! [`may_stop`](crate::adjust::may_stop()) finds them.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, NodeId, PartitionId};

/// Maximum number of partitions listed in the text of a risk.
const NAMED_MAX: usize = 8;

/// The result of checking whether nodes can be stopped together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MayStop {
    /// The epoch of the state that was checked.
    pub epoch: Epoch,
    /// The risks, the worst first; empty if the nodes can be stopped.
    pub risks: Vec<StopRisk>,
    /// The nodes whose replicas do not count in [`StopRisk::BelowMinInSync`], because their disks
    /// are full.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full_disks: Vec<NodeId>,
}

impl MayStop {
    /// Returns whether the nodes can be stopped without risk.
    #[must_use]
    pub const fn is_yes(&self) -> bool {
        self.risks.is_empty()
    }

    /// Returns `risk` as a sentence, with its cause.
    #[must_use]
    pub fn describe(&self, risk: &StopRisk) -> String {
        let full = Vec::from_iter(self.full_disks.iter().map(NodeId::as_str)).join(", ");
        if full.is_empty() || !matches!(risk, StopRisk::BelowMinInSync { .. }) {
            return risk.to_string();
        }
        format!("{risk} to take writes, until there is disk space on {full}")
    }
}

impl fmt::Display for MayStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((first, others)) = self.risks.split_first() else {
            return f.pad("no risks found");
        };
        f.write_str(&self.describe(first))?;
        let mut others = others.iter().map(|risk| self.describe(risk));
        others.try_for_each(|risk| write!(f, "; {risk}"))
    }
}

/// A risk of stopping nodes together.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "risk", rename_all = "snake_case")]
#[non_exhaustive]
pub enum StopRisk {
    /// These partitions would have no live in-sync replica and would be unavailable.
    NoCopy {
        /// The partitions, in order.
        partitions: Vec<PartitionId>,
    },
    /// These partitions would have fewer live in-sync replicas with disk space than `min_in_sync`.
    BelowMinInSync {
        /// The partitions, in order.
        partitions: Vec<PartitionId>,
        /// The configured minimum number of in-sync replicas.
        min_in_sync: u32,
    },
    /// Raft would lose its quorum: no command could be committed, so failovers would stop too.
    #[doc(alias = "NoQuorum")]
    NoMajority {
        /// Number of voters.
        voters: u32,
        /// Number of voters that would still be live.
        live: u32,
        /// Number of live voters that a quorum needs.
        needed: u32,
    },
}

impl fmt::Display for StopRisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCopy { partitions } => {
                write!(
                    f,
                    "no live in-sync replica would be left of {}",
                    Named(partitions)
                )
            }
            Self::BelowMinInSync {
                partitions,
                min_in_sync,
            } => write!(
                f,
                "fewer than {min_in_sync} live in-sync replicas would be left of {}",
                Named(partitions)
            ),
            Self::NoMajority {
                voters,
                live,
                needed,
            } => write!(
                f,
                "{live} of {voters} voters would be left, a quorum needs {needed}"
            ),
        }
    }
}

/// Displays the number of partitions and the first few of their ids.
pub(crate) struct Named<'a>(pub(crate) &'a [PartitionId]);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let many = if self.0.len() == 1 { "" } else { "s" };
        write!(f, "{} partition{many} (", self.0.len())?;
        for (at, partition) in self.0.iter().take(NAMED_MAX).enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{partition}")?;
        }
        let more = self.0.len() > NAMED_MAX;
        f.write_str(if more { ", ..)" } else { ")" })
    }
}

/// Displays the partitions that would have too few replicas.
pub(crate) struct TooFew<'a> {
    pub(crate) lost: &'a [PartitionId],
    pub(crate) short: &'a [PartitionId],
    pub(crate) min_in_sync: u32,
}

impl fmt::Display for TooFew<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let risks = copy_risks(self.lost.into(), self.short.into(), self.min_in_sync);
        let answer = MayStop {
            risks,
            ..MayStop::default()
        };
        fmt::Display::fmt(&answer, f)
    }
}

/// Returns the risks for the `lost` partitions, which would have no replica, and for the `short`
/// ones, which would have too few.
pub(crate) fn copy_risks(
    lost: Vec<PartitionId>,
    short: Vec<PartitionId>,
    min_in_sync: u32,
) -> Vec<StopRisk> {
    let mut risks = Vec::new();
    if !lost.is_empty() {
        risks.push(StopRisk::NoCopy { partitions: lost });
    }
    if !short.is_empty() {
        risks.push(StopRisk::BelowMinInSync {
            partitions: short,
            min_in_sync,
        });
    }
    risks
}
