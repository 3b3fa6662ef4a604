//! Identifiers of nodes, partitions, epochs, stages and other records.
//!
//! Every identifier has its own type, so that an epoch cannot be passed as a log index. Names
//! chosen by operators ([`NodeId`]) are strings; identifiers that the state machine compares often
//! are integers. [`crate::state`] assigns most of them.

use alloc::string::String;
use alloc::sync::Arc;
use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits::ConfigError;

/// The longest [`NodeId`], in bytes.
pub const NODE_ID_MAX_BYTES: usize = 128;

/// The name that the operator gives to a node: unique among members and stable across restarts.
///
/// One to [`NODE_ID_MAX_BYTES`] bytes of printable ASCII without spaces. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Parses `id`.
    ///
    /// # Errors
    /// [`ConfigError`] naming the field `node_id` when it is empty, too long or holds a character
    /// other than printable ASCII without spaces.
    pub fn new(id: impl AsRef<str>) -> Result<Self, ConfigError> {
        let id = id.as_ref();
        if id.is_empty() || id.len() > NODE_ID_MAX_BYTES {
            return Err(ConfigError::new("node_id", id, "1 to 128 bytes"));
        }
        if !id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(ConfigError::new(
                "node_id",
                id,
                "printable ASCII without spaces",
            ));
        }
        Ok(Self(Arc::from(id)))
    }

    /// Returns the id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&*self.0, f)
    }
}

impl FromStr for NodeId {
    type Err = ConfigError;

    fn from_str(id: &str) -> Result<Self, Self::Err> {
        Self::new(id)
    }
}

impl AsRef<str> for NodeId {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl PartialEq<str> for NodeId {
    fn eq(&self, other: &str) -> bool {
        &*self.0 == other
    }
}

impl PartialEq<&str> for NodeId {
    fn eq(&self, other: &&str) -> bool {
        &*self.0 == *other
    }
}

impl Serialize for NodeId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::new(text).map_err(serde::de::Error::custom)
    }
}

macro_rules! integer_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize,
                Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the plain integer.
            #[must_use]
            pub const fn value(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

integer_id! {
    /// The number of a partition, `0..partition_count`.
    PartitionId(u32)
}

integer_id! {
    /// The version of the published topology. Each change of the topology raises it by one.
    ///
    /// Each partition has the epoch of its own last ownership change. The HTTP API uses the epoch
    /// of the cluster as ETag.
    Epoch(u64)
}

integer_id! {
    /// The identity of one stage of a partition: the log index of the command that opened the
    /// stage.
    ///
    /// Messages about a stage carry this id, so that a late message about an earlier stage is
    /// rejected.
    StageId(u64)
}

integer_id! {
    /// The identity of a node within the control plane: the log index at which it joined.
    ///
    /// It is never reused. A node whose disk was wiped joins again with its old [`NodeId`] and a
    /// new `RaftId`. The node that bootstrapped the cluster has [`RaftId::BOOTSTRAP`].
    RaftId(u64)
}

integer_id! {
    /// An index in the Raft log.
    LogIndex(u64)
}

integer_id! {
    /// The number of an event in the order in which `apply` emitted it, from 1.
    EventSeq(u64)
}

integer_id! {
    /// The identity of a rebalance plan: the log index of the command that proposed it.
    PlanId(u64)
}

impl RaftId {
    /// The node that bootstrapped the cluster. No joining node can get this id, because the
    /// bootstrap takes the first log entries.
    pub const BOOTSTRAP: Self = Self(1);
}

impl PartitionId {
    /// Returns the partition number as an index into dense arrays.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Returns the partition with the dense index `index`.
    ///
    /// # Panics
    /// When `index` is beyond `u32`, which no validated partition count reaches.
    #[must_use]
    pub fn from_index(index: usize) -> Self {
        Self(u32::try_from(index).expect("invariant: partition counts fit u32"))
    }
}

impl Epoch {
    /// Returns the epoch after this one.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The identity of one process of a node: the number of process starts on the data directory, and a
/// random number.
///
/// Incarnations are ordered by count, then by random number. So two processes on copies of one
/// directory are different, and all members agree which of them is the later one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Incarnation {
    /// Number of process starts on the data directory, including this one.
    pub count: u64,
    /// Random number that the process generated when it started.
    pub random: u64,
}

impl Incarnation {
    /// Maximum number of starts by which an incarnation may be ahead of the last known one. With
    /// one start per second a node reaches it after 136 years, so a larger count comes from a
    /// forged or damaged message. Accepting it would lock the real process out forever.
    pub const AHEAD_MAX: u64 = 1 << 32;

    /// Returns the incarnation of the first process on a data directory.
    #[must_use]
    pub const fn first(random: u64) -> Self {
        Self { count: 1, random }
    }

    /// Returns the incarnation of the process that starts after this one.
    #[must_use]
    pub const fn next(self, random: u64) -> Self {
        Self {
            count: self.count.saturating_add(1),
            random,
        }
    }

    /// Returns whether the count exceeds the count of `known` by more than [`Self::AHEAD_MAX`].
    #[must_use]
    pub const fn is_too_far_after(self, known: Self) -> bool {
        self.count.saturating_sub(known.count) > Self::AHEAD_MAX
    }

    /// Tells whether a message of this process is valid when `known` is the last known process: it
    /// must be the same process or a later one, and not too far ahead.
    #[must_use]
    pub fn may_follow(self, known: Self) -> bool {
        self >= known && !self.is_too_far_after(known)
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:x}", self.count, self.random)
    }
}

macro_rules! minted_id {
    ($(#[$doc:meta])* $name:ident of $length:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name([u8; $length]);

        impl $name {
            /// Wraps bytes that the caller has generated. This crate has no source of randomness.
            #[must_use]
            pub const fn from_bytes(bytes: [u8; $length]) -> Self {
                Self(bytes)
            }

            /// Returns the bytes.
            #[must_use]
            pub const fn as_bytes(&self) -> &[u8; $length] {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for byte in self.0 {
                    write!(f, "{byte:02x}")?;
                }
                Ok(())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl FromStr for $name {
            type Err = ConfigError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let digits = 2 * $length;
                let refused = || {
                    let limit = format_args!("{digits} hexadecimal digits");
                    ConfigError::new(stringify!($name), text, limit)
                };
                if text.len() != digits || !text.is_ascii() {
                    return Err(refused());
                }
                let mut bytes = [0; $length];
                for (i, byte) in bytes.iter_mut().enumerate() {
                    *byte = u8::from_str_radix(&text[2 * i..2 * i + 2], 16).map_err(|_| refused())?;
                }
                Ok(Self(bytes))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}

minted_id! {
    /// The identity of a cluster, generated at bootstrap and checked on every peer connection.
    ClusterId of 16
}

minted_id! {
    /// The identity of a data directory, generated when it is created. A wiped disk gets a new
    /// identity.
    DiskId of 16
}

minted_id! {
    /// The identity of an application's store, generated when a node first uses the store. A store
    /// that was emptied gets a new identity.
    StoreId of 16
}

minted_id! {
    /// The fingerprint of a node's key or of a CA's key: the SHA-256 digest of the public key.
    KeyId of 32
}

minted_id! {
    /// The identity of a token: the public half of its Ed25519 key.
    TokenId of 32
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn node_id_refuses_empty_long_and_unprintable_names() {
        for bad in ["", "a b", "é", "tab\t"] {
            let error = NodeId::new(bad).unwrap_err().to_string();
            assert!(error.contains("node_id"), "{error}");
        }
        assert!(NodeId::new("x".repeat(NODE_ID_MAX_BYTES)).is_ok());
        assert!(NodeId::new("x".repeat(NODE_ID_MAX_BYTES + 1)).is_err());
    }

    #[test]
    fn processes_on_copies_of_one_directory_are_told_apart() {
        let copied = Incarnation::first(7);
        let original = copied.next(1);
        let copy = copied.next(2);
        assert!(copied < original && original < copy && copy < original.next(0));
        assert_eq!(
            (original.to_string(), copy.to_string()),
            ("2-1".into(), "2-2".into())
        );
        assert!(copy.may_follow(original) && !original.may_follow(copy));
        let limit = original.count + Incarnation::AHEAD_MAX;
        let far = |count| Incarnation { count, random: 0 };
        assert!(far(limit).may_follow(original) && !far(limit + 1).may_follow(original));
    }

    #[test]
    fn cluster_id_round_trips_through_text() {
        let id = ClusterId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string().parse::<ClusterId>().unwrap(), id);
        assert!("zz".parse::<ClusterId>().is_err());
    }
}
