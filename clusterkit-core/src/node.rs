//! The record of a node: the data that it announced, and the decisions of the cluster about it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use core::ops::Deref;

use serde::{Deserialize, Serialize};

use crate::config::{ConfigError, SERVICES_MAX};
use crate::id::{DiskId, Incarnation, KeyId, NodeId, RaftId, TokenId};
use crate::level::FEATURE_LEVEL;
use crate::store::StoreSpec;
use crate::time::UnixMillis;

pub use crate::limits::NODE_TEXT_MAX_BYTES;

/// The description that a node gives of itself when it joins or starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// The id given by the operator.
    pub id: NodeId,
    /// The data directory of the node.
    pub disk: DiskId,
    /// The process that runs on that directory.
    pub incarnation: Incarnation,
    /// The display name.
    pub name: Arc<str>,
    /// The address for peers and clients, `host:port`.
    pub address: Arc<str>,
    /// The address for peer traffic, if it differs from `address`.
    pub peer_address: Option<Arc<str>>,
    /// The application's services on this node: name to address.
    pub services: Arc<BTreeMap<String, String>>,
    /// The failure domain; may be empty.
    pub zone: Arc<str>,
    /// The share of the data relative to other nodes. Default 1; a node with 0 gets no data.
    pub weight: u32,
    /// The feature level of the build. Default [`FEATURE_LEVEL`].
    pub feature_level: u32,
    /// The application's store, `None` if the application does not report it.
    pub store: Option<StoreSpec>,
    /// The key of the node, `None` if the cluster is not secured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyId>,
    /// The token with which the node has joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<TokenId>,
}

impl NodeSpec {
    /// Creates a spec with default values for all other fields.
    #[must_use]
    pub fn new(id: NodeId, disk: DiskId, address: &str) -> Self {
        Self {
            name: Arc::from(id.as_str()),
            id,
            disk,
            incarnation: Incarnation::first(0),
            address: Arc::from(address),
            peer_address: None,
            services: Arc::default(),
            zone: Arc::from(""),
            weight: 1,
            feature_level: FEATURE_LEVEL,
            store: None,
            key: None,
            token: None,
        }
    }

    /// Checks the length of every text field and the number of services.
    ///
    /// # Errors
    /// [`ConfigError`] naming the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        text("node_name", &self.name, 1)?;
        text("address", &self.address, 1)?;
        text("zone", &self.zone, 0)?;
        if let Some(peer) = &self.peer_address {
            text("peer_address", peer, 1)?;
        }
        if self.services.len() > SERVICES_MAX {
            return Err(ConfigError::new(
                "services",
                self.services.len(),
                "at most 32 entries",
            ));
        }
        for (name, address) in self.services.iter() {
            text("service name", name, 1)?;
            text("service address", address, 1)?;
        }
        Ok(())
    }

    /// Returns whether the application has declared a store that outlives its process.
    #[must_use]
    pub fn has_durable_store(&self) -> bool {
        self.store.is_some_and(|store| !store.is_volatile())
    }

    /// Returns the address for peer traffic.
    #[must_use]
    pub fn peer_address(&self) -> &str {
        self.peer_address.as_deref().unwrap_or(&self.address)
    }
}

fn text(field: &str, value: &str, min: usize) -> Result<(), ConfigError> {
    if (min..=NODE_TEXT_MAX_BYTES).contains(&value.len()) {
        Ok(())
    } else {
        Err(ConfigError::new(
            field,
            value,
            format_args!("{min} to {NODE_TEXT_MAX_BYTES} bytes"),
        ))
    }
}

/// The lifecycle status of a node.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(
    clippy::exhaustive_enums,
    reason = "the life cycle is a documented, closed set"
)]
pub enum NodeStatus {
    /// The node was admitted and has not caught up with the Raft log yet.
    Joining,
    /// The node participates fully.
    Active,
    /// The node's data is moving away; the node still serves its remaining replicas.
    Draining,
    /// The node is marked down. It is primary of no partition; its replicas are not replaced before
    /// `repair_delay` expires.
    Down,
    /// The node has left permanently. Only records of former members have this status.
    Left,
}

impl core::fmt::Display for NodeStatus {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.pad(self.as_str())
    }
}

impl NodeStatus {
    /// Returns the serialized name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Down => "down",
            Self::Left => "left",
        }
    }

    /// Tells whether the node is thought to be running.
    #[must_use]
    pub const fn is_live(self) -> bool {
        matches!(self, Self::Joining | Self::Active | Self::Draining)
    }

    /// Returns whether the node is active or draining. A joining node may not know yet that it is a
    /// member.
    #[must_use]
    pub const fn takes_part(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }
}

/// Whether the data of a node moves away, and whether the node then leaves.
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(clippy::exhaustive_enums, reason = "the intents of the drain verb")]
pub enum Drain {
    /// The data stays.
    #[default]
    No,
    /// All data moves away and the node stays a member.
    Empty,
    /// All data moves away, then the node leaves the cluster.
    Leave,
}

/// A member of the cluster: the data that it announced, and the decisions of the cluster about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The identity of the node within the control plane; never reused.
    pub raft_id: RaftId,
    /// What the node announced at its last start. An operator may have changed `zone` and `weight`
    /// since.
    pub spec: NodeSpec,
    /// The lifecycle status.
    pub status: NodeStatus,
    /// Whether the data of the node moves away, and whether the node then leaves.
    pub drain: Drain,
    /// Whether the node was down for longer than the repair delay, so that its replicas are rebuilt
    /// on other nodes.
    pub evicted: bool,
    /// When the node joined.
    pub joined_at: UnixMillis,
    /// When the status last changed.
    pub status_since: UnixMillis,
}

/// Exposes the fields of [`Node::spec`], so that an application can write `node.address`.
impl Deref for Node {
    type Target = NodeSpec;

    fn deref(&self) -> &NodeSpec {
        &self.spec
    }
}

impl Node {
    /// Creates the record of a joining node.
    #[must_use]
    pub fn new(raft_id: RaftId, spec: NodeSpec, at: UnixMillis) -> Self {
        Self {
            raft_id,
            spec,
            status: NodeStatus::Joining,
            drain: Drain::No,
            evicted: false,
            joined_at: at,
            status_since: at,
        }
    }

    /// Updates the record with the spec of a starting process. The zone and the weight keep their
    /// values, because an operator may have changed them. The token is kept too. A new process
    /// cancels an unfinished leave of an earlier process: a node that is restarted is meant to
    /// stay.
    pub(crate) fn announce(&mut self, spec: NodeSpec) {
        if spec.incarnation > self.incarnation && self.drain == Drain::Leave {
            self.drain = Drain::No;
        }
        self.spec = NodeSpec {
            zone: Arc::clone(&self.zone),
            weight: self.weight,
            token: self.token,
            ..spec
        };
    }

    /// Returns the same as [`Self::takes_data`], but ignores a drain.
    pub(crate) fn would_take_data(&self) -> bool {
        let expected_back = self.status == NodeStatus::Down && !self.evicted;
        self.weight > 0 && (self.status.takes_part() || expected_back)
    }

    /// Returns the address of the application's service `name` on this node, `host:port`. It is
    /// reachable from wherever the node's own address is reachable.
    #[must_use]
    pub fn service(&self, name: &str) -> Option<&str> {
        self.services.get(name).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_process_cancels_an_unfinished_leave_but_not_a_drain() {
        let id = NodeId::new("node-1").unwrap();
        let mut spec = NodeSpec::new(id, DiskId::from_bytes([1; 16]), "127.0.0.1:1");
        let mut node = Node::new(RaftId(1), spec.clone(), UnixMillis(0));
        for (asked, after) in [(Drain::Leave, Drain::No), (Drain::Empty, Drain::Empty)] {
            node.drain = asked;
            node.announce(spec.clone());
            assert_eq!(node.drain, asked, "the same process continues it");
            spec.incarnation = spec.incarnation.next(0);
            node.announce(spec.clone());
            assert_eq!(node.drain, after);
        }
    }
}
