//! openraft's type parameters, and short names for its types.
//!
//! All of them are private to this crate. A command is encoded once and then travels as these
//! bytes. So the cache, replication and forwarding neither copy nor encode it again.

use std::fmt;

use bytes::Bytes;
use clusterkit_core::command::{Applied, Rejected};
use openraft::type_config::alias;

openraft::declare_raft_types!(
    /// Each term has at most one leader, so a term identifies a leadership.
    pub(crate) TypeConfig:
        D = CommandBytes,
        R = Reply,
        NodeId = u64,
        Node = openraft::impls::BasicNode,
        AsyncRuntime = crate::runtime::Runtime,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

pub(crate) type Entry = alias::EntryOf<TypeConfig>;
pub(crate) type LogId = alias::LogIdOf<TypeConfig>;
pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, openraft::impls::BasicNode>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = alias::SnapshotOf<TypeConfig, Bytes>;

/// The result of applying an entry. `None` for openraft's own entries.
#[derive(Clone, Debug)]
pub(crate) struct Reply(pub(crate) Option<Result<Applied, Rejected>>);

/// A [`Command`](clusterkit_core::command::Command), encoded as a record.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CommandBytes(pub(crate) Bytes);

impl fmt::Debug for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for CommandBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
