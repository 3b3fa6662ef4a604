//! Refuses a build whose application is older than the version that the cluster uses.
//!
//! A starting node checks against its own copy of the cluster state. A new node on Raft has no
//! state before it is a member, so it sends its versions with its join request, and the node that
//! receives the request checks them.

use std::collections::BTreeMap;

use clusterkit_core::config::ConfigError;
use clusterkit_core::health::RETIRED;
use clusterkit_core::member::message::JoinRequest;
use clusterkit_core::state::ClusterState;
use serde::{Deserialize, Serialize};

/// The version of each application state in a build, by name. States whose version is 0 are left
/// out.
type Versions = BTreeMap<String, u32>;

/// A join request with the field of [`JoinVersions`]. [`JoinRequest`] is exhaustive, so it cannot
/// get that field.
#[derive(Serialize)]
pub(crate) struct VersionedJoin<'a> {
    #[serde(flatten)]
    pub(crate) request: &'a JoinRequest,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) versions: &'a Versions,
}

/// The part of a [`VersionedJoin`] that is not in its [`JoinRequest`].
#[derive(Deserialize)]
pub(crate) struct JoinVersions {
    #[serde(default)]
    pub(crate) versions: Versions,
}

/// Fails if the cluster uses a version of the application that a build with `versions` does not
/// have.
pub(crate) fn check_versions(versions: &Versions, state: &ClusterState) -> Result<(), ConfigError> {
    for (name, &used) in state.application_versions() {
        let own = versions.get(name).copied().unwrap_or(0);
        if own < used && used == RETIRED {
            return Err(ConfigError::new(
                "state",
                name,
                "retired, as it is in the cluster: see `ReplicaBuilder::retire`",
            ));
        }
        if own < used {
            let field = format!("the version of the state `{name}`");
            let limit =
                format_args!("at least {used}, which the cluster uses: start a newer build");
            return Err(ConfigError::new(&field, own, limit));
        }
    }
    Ok(())
}
