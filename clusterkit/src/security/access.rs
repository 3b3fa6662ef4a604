//! [`Access`]: who has sent a request. `credentials/authenticate.rs` finds it, and the endpoints
//! decide by it.

use clusterkit_core::security::Principal;

/// The result of authenticating the sender of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// The cluster is not secured: every caller may do everything.
    Open,
    /// The cluster is secured, and the request arrived in plaintext.
    Plain {
        /// Whether health and metrics may be read anyway.
        may_read: bool,
    },
    /// The caller presents neither a key nor a token.
    Anonymous {
        /// Whether the cluster state may be read anyway.
        may_read: bool,
    },
    /// The caller's credentials were rejected, for this reason.
    Unauthenticated(String),
    /// The caller's token may be too new for this node to know. The caller should retry.
    Later(String),
    /// The authenticated principal.
    Known(Principal),
}
