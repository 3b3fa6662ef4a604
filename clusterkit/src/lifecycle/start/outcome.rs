//! [`Aborted`]: how a start attempt can end without a running member.

use clusterkit_core::time::Instant;

use crate::discovery::Discovery;
use crate::error::{JoinError, StartError};
use crate::lifecycle::identity::Forget;

/// The reason why a start ended before the node was a member.
pub(super) enum Aborted {
    /// The node cannot start.
    Failed(StartError),
    /// The node starts again and joins, after its directory has forgotten a part of its identity.
    JoinAsNew(Forget),
    /// The node starts again on its directory as it is.
    Retry,
}

impl From<StartError> for Aborted {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Join(JoinError::Dismissed { reason }) => {
                tracing::info!(
                    %reason,
                    "the member of this data directory is no longer in the cluster: joining as a \
                     new node"
                );
                Self::JoinAsNew(Forget::Member)
            }
            error => Self::Failed(error),
        }
    }
}

/// Abandons the cluster that this node has bootstrapped, in favour of a cluster that other nodes
/// have bootstrapped.
pub(super) fn abandon(discovery: &Discovery, now: Instant) -> Aborted {
    let others = discovery.search().members_met(now);
    tracing::info!(
        ?others,
        "other nodes have bootstrapped another cluster: joining that one"
    );
    Aborted::JoinAsNew(Forget::Cluster(others))
}
