//! The settings of the balancer, and the steps that it takes. `load` decides on them.

use alloc::sync::Arc;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::id::{LogIndex, PartitionId, RaftId};
use crate::limits::ConfigError;
use crate::time::UnixMillis;

/// The settings of the balancer.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Balancing {
    /// What the balancer may do.
    pub mode: BalanceMode,
    /// What counts as load.
    pub measure: LoadMeasure,
    /// How far above its share the load of a node may stay, in percent. Default 10; 3 to 100.
    pub threshold_percent: u32,
}

impl Default for Balancing {
    fn default() -> Self {
        BalanceMode::Off.into()
    }
}

impl From<BalanceMode> for Balancing {
    fn from(mode: BalanceMode) -> Self {
        Self {
            mode,
            measure: LoadMeasure::Requests,
            threshold_percent: 10,
        }
    }
}

impl Balancing {
    /// Sets what counts as load.
    #[must_use]
    pub const fn by(mut self, measure: LoadMeasure) -> Self {
        self.measure = measure;
        self
    }

    /// Checks the limits.
    ///
    /// # Errors
    /// [`ConfigError`] when the threshold is outside its limits.
    pub fn validate(&self) -> Result<(), ConfigError> {
        match self.threshold_percent {
            3..=100 => Ok(()),
            other => Err(ConfigError::new("threshold_percent", other, "3 to 100")),
        }
    }

    /// Returns the load above which a node is hot, in permille of its share.
    #[must_use]
    pub const fn hot_limit(&self) -> u32 {
        1_000 + self.threshold_percent * 10
    }

    pub(crate) fn is_on(&self) -> bool {
        self.mode != BalanceMode::Off
    }
}

macro_rules! keywords {
    ($(#[$doc:meta])* $type:ident, $field:literal,
        $limit:literal { $($(#[$case_doc:meta])* $case:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        #[non_exhaustive]
        pub enum $type {
            $($(#[$case_doc])* $case,)+
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self {
                    $(Self::$case => $text,)+
                })
            }
        }

        impl FromStr for $type {
            type Err = ConfigError;

            fn from_str(text: &str) -> Result<Self, ConfigError> {
                match crate::text::clean(text).to_ascii_lowercase().as_str() {
                    $($text => Ok(Self::$case),)+
                    _ => Err(ConfigError::new($field, text, $limit)),
                }
            }
        }
    };
}

keywords! {
    /// What the balancer may do.
    BalanceMode, "mode", "off, primaries or all" {
        /// Nothing. Plans give each node an equal number of primaries.
        Off = "off",
        /// Hand primaries over to in-sync replicas. No data is copied.
        Primaries = "primaries",
        /// Also swap replicas between nodes, where handovers do not help or a disk fills up.
        All = "all",
    }
}

keywords! {
    /// What counts as load.
    LoadMeasure, "measure", "requests, units or time" {
        /// The number of requests.
        Requests = "requests",
        /// The units that the application reports.
        Units = "units",
        /// The time for which requests and jobs occupy a thread.
        Time = "time",
    }
}

keywords! {
    /// The reason for a [`LoadStep`].
    StepCause, "cause", "load, disk or operator" {
        /// A node had too much or too little load.
        Load = "load",
        /// The disk of a node was filling up.
        Disk = "disk",
        /// An operator has asked for it.
        Operator = "operator",
    }
}

/// A change of one partition: the handover of its primary, or the move of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LoadStep {
    /// The partition.
    pub partition: PartitionId,
    /// The node that gives up the primary role, or its replica.
    pub from: RaftId,
    /// The node that takes the primary role or the replica.
    pub to: RaftId,
    /// Whether `to` copies the replica of `from`, and takes over the role of that replica.
    /// Otherwise `to` has a replica already.
    pub is_copy: bool,
    /// The reason.
    pub cause: StepCause,
    /// The figures of the partition, of `from` and of `to` before the step. Each is a load in
    /// permille of a node's share or, in a step for disk space, a size in permille of a node's
    /// disk. All are zero in a step that an operator requested.
    pub figures: [u32; 3],
}

/// A step that the cluster has taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TakenStep {
    /// The step.
    pub step: LoadStep,
    /// The log index of its plan.
    pub index: LogIndex,
    /// When it began.
    pub at: UnixMillis,
    /// The operator who requested it, if the name is known.
    pub by: Option<Arc<str>>,
}
