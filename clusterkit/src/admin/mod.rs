//! The commands of an operator, such as a drain or a rebalance, with their arguments and results.
//!
//! [`ClusterKit::admin`](crate::ClusterKit::admin) returns an [`Admin`], which has the commands.

pub(crate) mod custom_data;
mod handle;
pub(crate) mod load;
pub(crate) mod operations;
pub(crate) mod settings;

pub use clusterkit_core::adjust::{Adjustment, MayStop, StopRisk};
pub use clusterkit_core::config::ConfigChange;
pub use clusterkit_core::copying::CopyProgress;
pub use clusterkit_core::intent::{DeclaredIntent, Intent};
pub use clusterkit_core::operation::{Blocker, Operation, OperationKind, OperationState, Progress};
pub use clusterkit_core::pause::{Pause, Work};
pub use clusterkit_core::security::{Grant, Permission};
pub use clusterkit_tls::Token;

pub use self::handle::Admin;
pub use crate::planning::planner::{Explained, RebalanceReport};
pub use crate::security::ca::Overlap;
