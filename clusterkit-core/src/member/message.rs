//! The messages between nodes, other than Raft's: join requests, heartbeats and probes.
//!
//! The driver encodes them as records, which may gain fields. The discovery messages are in
//! [`super::joining`].
#![allow(
    clippy::exhaustive_structs,
    clippy::exhaustive_enums,
    reason = "messages: the sender sets every field, and the receiver handles every case"
)]

use alloc::string::String;
use core::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::command::Rejected;
use crate::config::{ClusterConfig, ConfigError};
use crate::hash::HashAlgorithm;
use crate::id::{ClusterId, Incarnation, LogIndex, RaftId};
use crate::lease::Farewell;
use crate::node::NodeSpec;

pub use crate::coordinator::heartbeat::{
    CopiesSeen, CopyNews, Heartbeat, HeartbeatReply, Sighting,
};

/// Requests membership or, with `member`, announces that a member has restarted.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The record of the requesting process.
    pub spec: NodeSpec,
    /// The member that has restarted.
    pub member: Option<RaftId>,
    /// The farewell of an earlier process of the member. That process either wrote the farewell or
    /// is proven dead.
    pub farewell: Option<Farewell>,
    /// The settings that the cluster must have.
    pub wanted: Wanted,
    /// Whether the process was admitted, and has not applied that log entry yet. The leader then
    /// does not announce the process again: it only responds whether the node is still a member.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub catches_up: bool,
}

impl JoinRequest {
    /// Returns the request of a process that belongs to no cluster, and accepts any settings.
    #[must_use]
    pub fn new(spec: NodeSpec) -> Self {
        Self {
            spec,
            member: None,
            farewell: None,
            wanted: Wanted::default(),
            catches_up: false,
        }
    }
}

/// The cluster settings that the application of the joining node requires.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Wanted {
    /// The cluster to which the node belongs or belonged.
    pub cluster: Option<ClusterId>,
    /// The name of the cluster.
    pub cluster_name: Option<String>,
    /// The number of partitions.
    pub partition_count: Option<u32>,
    /// How keys are mapped to partitions. `None` accepts any built-in algorithm, but no custom
    /// hash.
    pub hash: Option<HashAlgorithm>,
    /// Whether the cluster must have key groups.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub key_groups: bool,
}

impl Wanted {
    /// Returns the first setting that differs from the cluster `id` with `config`.
    #[must_use]
    pub fn mismatch(&self, id: ClusterId, config: &ClusterConfig) -> Option<ConfigError> {
        fn differs<T: PartialEq + Display>(
            field: &str,
            wanted: Option<&T>,
            found: &T,
        ) -> Option<ConfigError> {
            let wanted = wanted.filter(|wanted| *wanted != found)?;
            Some(ConfigError::new(
                field,
                wanted,
                format_args!("`{found}`, as in the cluster"),
            ))
        }
        differs("cluster_id", self.cluster.as_ref(), &id)
            .or_else(|| {
                // A cluster may have been formed with quotes or white space around its name.
                let wanted = self
                    .cluster_name
                    .as_deref()
                    .map(crate::text::canonical_name);
                differs(
                    "cluster_name",
                    wanted.as_ref(),
                    &crate::text::canonical_name(&config.name),
                )
            })
            .or_else(|| {
                let found = &config.partition_count;
                differs("partition_count", self.partition_count.as_ref(), found)
            })
            .or_else(|| {
                let own = self.hash.and_then(HashAlgorithm::custom);
                config.hash.algorithm.check_key_hasher(own).err()
            })
            .or_else(|| differs("hash", self.hash.as_ref(), &config.hash.algorithm))
            .or_else(|| {
                let wanted = self.key_groups.then_some(&true);
                differs("key_groups", wanted, &config.hash.key_groups)
            })
    }
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde calls it with a reference"
)]
const fn is_none(index: &LogIndex) -> bool {
    index.0 == 0
}

/// The response to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinReply {
    /// The node is a member.
    Admitted {
        /// The cluster.
        cluster: ClusterId,
        /// The Raft id of the node.
        raft_id: RaftId,
        /// The index of the log entry that admitted the process; 0 if the request appended none.
        #[serde(default, skip_serializing_if = "is_none")]
        at: LogIndex,
    },
    /// Another node is the leader.
    NotLeader {
        /// The address of the leader, if it is known.
        leader: Option<String>,
    },
    /// Temporarily rejected: retry later.
    Later {
        /// The reason.
        reason: String,
    },
    /// Permanently rejected: a retry cannot help.
    Refused {
        /// The kind of the refusal.
        refusal: Refusal,
        /// The reason.
        reason: String,
    },
}

/// Why a node is permanently rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Another live node has the same id, or another process of the node runs on a copy of its data
    /// directory.
    NodeIdInUse,
    /// Another live node has the same address.
    AddressInUse,
    /// The node has other cluster settings.
    Mismatch,
    /// The node was removed from the cluster.
    Removed,
    /// The announced address is unreachable, or belongs to another node. A later attempt may
    /// succeed, because a host name may resolve only later.
    Unverified,
    /// The cluster removed the node before it was ever active, or the node has joined again since
    /// with another data directory. It may join as a new node.
    Dismissed,
    /// The node's feature level is lower than the cluster's, or the cluster's level is below the
    /// floor of the node's build.
    OlderFeatureLevel,
    /// The cluster uses a version of the application that the build of the node lacks. The previous
    /// release does not know this refusal, and gets [`Self::Mismatch`].
    OlderApplication,
    /// The cluster does not accept the token of the node.
    Token,
    /// Another reason, or one that this build does not know.
    #[serde(other)]
    Other,
}

impl Refusal {
    /// Returns the refusal that follows from a rejected command, `None` if a retry can help.
    #[must_use]
    pub const fn of(rejected: &Rejected) -> Option<Self> {
        match rejected {
            Rejected::NodeIdInUse { .. } => Some(Self::NodeIdInUse),
            Rejected::AddressInUse { .. } => Some(Self::AddressInUse),
            Rejected::UnknownNode { .. } => Some(Self::Removed),
            Rejected::OlderFeatureLevel { .. } => Some(Self::OlderFeatureLevel),
            Rejected::TokenRefused { .. } => Some(Self::Token),
            Rejected::NotFormed => None,
            _ => Some(Self::Other),
        }
    }
}

/// A liveness probe.
#[doc(alias = "ping")]
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Probe {
    /// The intended node. Another one may be listening at the address.
    pub target: RaftId,
}

/// The response to a [`Probe`], from a node that works normally.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ProbeReply {
    /// The node.
    pub node: RaftId,
    /// The responding process.
    pub incarnation: Incarnation,
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn a_mismatch_names_the_differing_field() {
        let id = ClusterId::from_bytes([1; 16]);
        let config = ClusterConfig::default();
        assert_eq!(Wanted::default().mismatch(id, &config), None);
        let check = |wanted: Wanted, expected: &str| {
            assert_eq!(wanted.mismatch(id, &config).unwrap().to_string(), expected);
        };
        check(
            Wanted {
                partition_count: Some(64),
                ..Wanted::default()
            },
            "partition_count is `64`, must be `256`, as in the cluster",
        );
        check(
            Wanted {
                hash: Some(HashAlgorithm::Md5),
                ..Wanted::default()
            },
            "hash is `md5`, must be `xxh3_64`, as in the cluster",
        );
    }
}
