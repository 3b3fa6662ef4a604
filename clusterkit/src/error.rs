//! Errors of starting a node, and of operations on a running node.

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clusterkit_core::explain::PreviewId;
use clusterkit_core::id::{Epoch, NodeId};
use clusterkit_core::lease::NoToken;

pub use clusterkit_core::config::ConfigError;
pub use clusterkit_core::control::ProposeError;
pub use clusterkit_core::text::describe;
pub use clusterkit_core::topology::LookupError;
#[cfg(feature = "tower")]
pub use clusterkit_http::tower::BodyError;
pub use clusterkit_tls::TokenError;

pub use crate::peers::messenger::RpcError;

/// An error that prevented a node from starting. The node holds no port and no file, and is not a
/// member. The exception is [`JoinError::Timeout`], after which the node may be a member, because a
/// response may have been lost.
///
/// Its `Debug` text is the readable message with all causes, because a `main` that returns the
/// error prints that text.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An option is out of bounds. Nothing was opened.
    #[error(transparent)]
    Config(ConfigError),
    /// The operating system gave the node no threads or timers to run on. Nothing was opened.
    #[error("cannot start the async runtime of the node")]
    Runtime(std::io::Error),
    /// The node could not listen on the address. Nothing was written.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address.
        address: String,
        /// The cause, and what to do.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The data directory cannot be used; the source says why and what to do.
    #[error("cannot use the data directory {}", path.display())]
    Storage {
        /// The directory.
        path: PathBuf,
        /// The cause, and what to do.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The application's own store cannot be read or written. A retry can help when the store works
    /// again.
    #[error("the application's store failed: its label could not be {doing}")]
    Store {
        /// `read`, `written` or `renewed`.
        doing: &'static str,
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The application's own start function failed, in a `TestCluster`.
    #[error("the application did not start")]
    Application(#[source] Box<dyn Error + Send + Sync>),
    /// The data directory is a copy, and a process still runs on the original. Nothing was changed
    /// in the cluster. If the copy was started at a different address, later starts are refused
    /// too, with [`Self::Storage`], until an operator deletes its file `clusterkit.copy`.
    #[error(
        "the data directory {} is a copy: node `{node}` is running on the original at {address}",
        path.display()
    )]
    Copy {
        /// The data directory that is a copy.
        path: PathBuf,
        /// The node that both directories belong to.
        node: NodeId,
        /// The address at which the other process responds.
        address: String,
    },
    /// The node may not bootstrap a cluster, and has no seed through which it could join one.
    #[error(
        "node `{node}` has no seeds and may not bootstrap a cluster: name a seed, or allow \
         bootstrap"
    )]
    NothingToJoin {
        /// The node.
        node: NodeId,
    },
    /// The node would listen on an address that other machines reach, and its cluster is not
    /// secured.
    #[error(
        "node `{node}` would listen on {address}, where anyone who reaches the port could remove \
         nodes: add `.secure()` on the first node and `.join_with(address, token)` on the others, \
         or set TOKEN on all of them, or listen on 127.0.0.1. If something else guards this \
         network, add `.insecure_network()` or set INSECURE_NETWORK=true"
    )]
    Unsecured {
        /// The node.
        node: NodeId,
        /// The address.
        address: String,
    },
    /// The data directory belongs to a secured cluster, and the options say that the network is not
    /// secured, or the other way round.
    #[error("the data directory {} belongs to a cluster that is {}secured: \
        {advice}", path.display(), if *is_secured { "" } else { "not " })]
    OtherSecurity {
        /// The directory.
        path: PathBuf,
        /// Whether the cluster is secured.
        is_secured: bool,
        /// What to do.
        advice: &'static str,
    },
    /// The data directory belongs to a cluster on another control plane. Nothing was changed.
    #[error(
        "the data directory {} belongs to a cluster on {found}, but this node is configured for \
         {configured}: a cluster cannot \
         change its control plane. Configure {found} again, or use another data directory",
        path.display()
    )]
    OtherControlPlane {
        /// The directory.
        path: PathBuf,
        /// The control plane of the directory's cluster: `raft`, or the name of an engine.
        found: String,
        /// The control plane in the options.
        configured: String,
    },
    /// The keys of the node cannot be read or generated.
    #[error("the keys of the node cannot be used")]
    Keys {
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The node could not become a member.
    #[error(transparent)]
    Join(JoinError),
    /// The control plane could not be opened or bootstrapped; the source says why.
    #[error("the control plane did not start")]
    Control {
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
}

impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(self))
    }
}

/// An error that prevented a node from becoming a member. The cluster is unchanged, except where
/// the variant says otherwise.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No seed admitted the node in time. A response may have been lost, so the node may be a
    /// member. A retry is safe.
    #[error("could not join within {after:?}: {}", attempts.join("; "))]
    Timeout {
        /// How long the node tried.
        after: Duration,
        /// The last response of each seed.
        attempts: Vec<String>,
    },
    /// A live node has the same id, or runs on a copy of this data directory. A retry cannot help.
    #[error("{reason}")]
    NodeIdInUse {
        /// The node that has the id, and its address.
        reason: String,
    },
    /// A live node has the same address. A retry cannot help.
    #[error("{reason}")]
    AddressInUse {
        /// The node that has the address.
        reason: String,
    },
    /// The node is configured for another cluster; the reason names the field. A retry cannot help.
    #[error("{reason}")]
    Mismatch {
        /// The field that differs, with both values.
        reason: String,
    },
    /// The node was removed from the cluster, but its data directory still says that it is a
    /// member. The directory is intact. To join as a new node, start with an empty one.
    #[error(
        "{reason}. Keep this data directory: it may have data that the cluster lacks. To join as \
         a new node, start with an empty one"
    )]
    Removed {
        /// The response of the cluster.
        reason: String,
    },
    /// The cluster rejects the node's join token. Create another one on any member.
    #[error(
        "{reason}: create a new token with `clusterkit token create --role join`, `create_token` \
         or `POST /v1/tokens`"
    )]
    Token {
        /// The response of the cluster.
        reason: String,
    },
    /// The cluster removed this node before it was ever active: the node was admitted, and then
    /// unreachable for longer than the repair delay. Or the node has joined again since, with
    /// another data directory, and this one is an old copy. When it starts again, it joins as a new
    /// node; [`ClusterKit::start`](crate::ClusterKit::start) does this by itself.
    #[error("{reason}: start the node again to join as a new node")]
    Dismissed {
        /// The response of the cluster.
        reason: String,
    },
    /// The feature levels of the node and of the cluster are incompatible. Either the node needs a
    /// newer build, or it must announce a higher level. Or the cluster runs a release that is older
    /// than the previous release: then stop all nodes, and start them with this build.
    #[error("{reason}")]
    OlderFeatureLevel {
        /// The level of the node, and the level of the cluster.
        reason: String,
    },
    /// The cluster uses a version of the application's state that this build lacks. Start a newer
    /// build.
    #[error("{reason}")]
    OlderApplication {
        /// The state, and both versions.
        reason: String,
    },
    /// The cluster could not reach this node at the address it announced.
    #[error("{reason}")]
    Unverified {
        /// The address that was tried, and the result.
        reason: String,
    },
    /// The cluster refused for another reason.
    #[error("the cluster refused: {reason}")]
    Refused {
        /// The response of the cluster.
        reason: String,
    },
}

/// An error of [`ClusterKit::guard`](crate::ClusterKit::guard): the write must not be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuardError {
    /// The write was not started: this node could not prove that it is the primary of the
    /// partition. A retry can help, on this node or on the primary.
    #[error("the write was not started: {0}")]
    NotOwner(NoToken),
    /// The write ran to its end, but this node cannot prove that it was the primary all the time.
    /// The outcome is unknown.
    #[error("ownership of the partition was lost during the write: {0}")]
    Lost(NoToken),
}

/// An error of an operation on a running node. Its `Debug` text is the message with all causes.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The lookup failed.
    #[error(transparent)]
    Lookup(#[from] LookupError),
    /// The change was not confirmed; the variant says whether anything may have changed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// No member has this id.
    #[error("no member is called `{node}`")]
    UnknownNode {
        /// The id that was asked for.
        node: String,
    },
    /// No operation with this id is running. Nothing was changed.
    #[error("no operation `{id}` is running")]
    UnknownOperation {
        /// The id that was asked for.
        id: String,
    },
    /// The operation cannot be cancelled: see
    /// [`Operation::cancellable`](clusterkit_core::operation::Operation::cancellable).
    #[error("operation `{id}` cannot be cancelled")]
    NotCancellable {
        /// The id of the operation.
        id: String,
    },
    /// The placement could not be computed.
    #[error("the placement could not be computed: {reason}")]
    Placement {
        /// The cause.
        reason: String,
    },
    /// A value is out of bounds. A retry cannot help.
    #[error(transparent)]
    Invalid(ConfigError),
    /// The cluster has a quorum, so it needs no recovery. Nothing was changed.
    #[error("the cluster has a quorum: remove single nodes with `remove`")]
    HasMajority,
    /// The node is running, so it is not lost. Nothing was changed.
    #[error("node `{node}` is running at {address}: stop it before you declare it lost")]
    StillRuns {
        /// The id of the node.
        node: String,
        /// Its address.
        address: String,
    },
    /// The node could not write to its data directory. Nothing was changed.
    #[error("the node cannot write to its data directory")]
    Storage {
        /// The error of the storage.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The cluster is not secured, so it has no tokens.
    #[error("this cluster is not secured, so it has no tokens")]
    NotSecured,
    /// The node has just started, and does not know the cluster's CA yet.
    #[error("this node does not know the cluster's CA yet: retry, or use another member")]
    NoAuthority,
    /// The cluster's CA was not rotated. Nothing was changed.
    #[error("the CA was not rotated: {reason}")]
    Authority {
        /// The cause, and what to do.
        reason: String,
    },
    /// The operating system gave the node no random numbers.
    #[error("cannot generate a key: {reason}")]
    Keys {
        /// The cause.
        reason: String,
    },
    /// The topology has changed since the preview, so the plan would be a different one. Nothing
    /// was changed; request a new preview.
    #[error("stale preview {id}: the topology has changed, its epoch is {current}")]
    StalePreview {
        /// The preview.
        id: PreviewId,
        /// The epoch this node knows.
        current: Epoch,
    },
    /// The operation did not finish in time. It may still finish later.
    #[error("timed out after {after:?} waiting for {what}")]
    Timeout {
        /// The condition that the operation waited for.
        what: String,
        /// The timeout.
        after: Duration,
    },
}

impl fmt::Debug for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_main_that_returns_an_error_prints_it_with_its_cause() {
        let error = StartError::Bind {
            address: String::from("127.0.0.1:80"),
            source: "permission denied".into(),
        };
        let printed = format!("{error:?}");
        assert_eq!(printed, "cannot listen on 127.0.0.1:80: permission denied");
    }
}
