//! Maps keys to partitions.
//!
//! [`Partitioner`] maps a key. [`HashConfig`] is the setting that all nodes of a cluster share.
//! [`HashDescription`] is its published form, so that clients in other languages compute the same
//! partitions; the manual's page "Hashing" defines the algorithms with test vectors.
//! [`crate::topology`] maps partitions to nodes. The JSON form of the description is in
//! `clusterkit-http::api`.

use alloc::format;
use alloc::string::{String, ToString};
use core::fmt;
use core::num::NonZeroU32;
use core::str::FromStr;

use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};
use sha2::Sha256;
use xxhash_rust::xxh3::xxh3_64;

use crate::id::PartitionId;
use crate::limits::{ConfigError, PARTITIONS_MAX};

mod conformance;
mod custom;
#[cfg(test)]
mod tests;

pub use conformance::check_hasher;
pub use custom::CustomHash;

/// The format of partition names outside Rust, in `printf` notation.
pub const PARTITION_FORMAT: &str = "partition-%d";

/// A hash algorithm a cluster may be configured with.
///
/// The names on the wire, in text and in options are those of [`HashAlgorithm::as_str`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum HashAlgorithm {
    /// XXH3 with 64 bits and seed 0, reduced by multiply-shift. The default.
    #[default]
    #[serde(rename = "xxh3_64")]
    Xxh3_64,
    /// The first 4 bytes of MD5 as a big-endian integer, reduced by modulo. Clients of the Go
    /// releases use this algorithm.
    #[serde(rename = "md5")]
    Md5,
    /// FNV-1a with 32 bits, reduced by modulo.
    #[serde(rename = "fnv1a_32")]
    Fnv1a32,
    /// The first 8 bytes of SHA-256 as a big-endian integer, reduced by multiply-shift.
    #[serde(rename = "sha256")]
    Sha256,
    /// The [`KeyHasher`] of an application.
    #[serde(rename = "custom")]
    Custom(CustomHash),
}

impl HashAlgorithm {
    /// Every built-in algorithm of this version.
    pub const ALL: [Self; 4] = [Self::Xxh3_64, Self::Md5, Self::Fnv1a32, Self::Sha256];

    /// Returns the name on the wire. For a custom hash it returns `custom`, and `Display` has the
    /// whole name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Xxh3_64 => "xxh3_64",
            Self::Md5 => "md5",
            Self::Fnv1a32 => "fnv1a_32",
            Self::Sha256 => "sha256",
            Self::Custom(_) => "custom",
        }
    }

    /// Returns the hash of `key`; the 32-bit algorithms leave the upper half zero.
    ///
    /// # Panics
    /// For a custom hash without its [function](CustomHash::has_function).
    #[must_use]
    #[inline]
    pub fn hash(self, key: &[u8]) -> u64 {
        self.hash_key(key)
    }

    // Takes a reference, so that a lookup does not copy an enum as large as a `CustomHash`. With a
    // plain `#[inline]` hint, the compiler leaves a call in every lookup.
    #[inline(always)]
    fn hash_key(&self, key: &[u8]) -> u64 {
        match self {
            Self::Xxh3_64 => xxh3_64(key),
            Self::Md5 => {
                let [a, b, c, d, ..] = <[u8; 16]>::from(Md5::digest(key));
                u64::from(u32::from_be_bytes([a, b, c, d]))
            }
            Self::Fnv1a32 => u64::from(fnv1a_32(key)),
            Self::Sha256 => {
                let [a, b, c, d, e, f, g, h, ..] = <[u8; 32]>::from(Sha256::digest(key));
                u64::from_be_bytes([a, b, c, d, e, f, g, h])
            }
            Self::Custom(custom) => custom.hash_key(key),
        }
    }

    /// Returns the method that maps a hash of this algorithm to a partition number.
    #[must_use]
    #[inline]
    pub const fn reduction(self) -> Reduction {
        match self {
            Self::Xxh3_64 | Self::Sha256 => Reduction::MultiplyShift,
            Self::Md5 | Self::Fnv1a32 => Reduction::Modulo,
            Self::Custom(custom) => custom.reduction,
        }
    }

    /// Returns the published seed, `None` if the algorithm has no seed.
    #[must_use]
    pub const fn seed(self) -> Option<u64> {
        match self {
            Self::Xxh3_64 => Some(0),
            Self::Md5 | Self::Fnv1a32 | Self::Sha256 | Self::Custom(_) => None,
        }
    }

    /// Returns the published name of the conversion from digest to integer.
    #[must_use]
    pub const fn encoding(self) -> &'static str {
        match self {
            Self::Xxh3_64 | Self::Custom(_) => "uint64",
            Self::Md5 => "big_endian_uint32",
            Self::Fnv1a32 => "uint32",
            Self::Sha256 => "big_endian_uint64",
        }
    }
}

impl fmt::Display for HashAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Custom(custom) => fmt::Display::fmt(custom, f),
            built_in => f.pad(built_in.as_str()),
        }
    }
}

impl FromStr for HashAlgorithm {
    type Err = ConfigError;

    /// Parses the name of a built-in algorithm.
    ///
    /// # Errors
    /// [`ConfigError`] naming the known algorithms.
    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL
            .into_iter()
            .find(|known| known.as_str() == name)
            .ok_or_else(|| {
                ConfigError::new(
                    "hash.algorithm",
                    name,
                    "one of xxh3_64, md5, fnv1a_32, sha256",
                )
            })
    }
}

fn split_once(bytes: &[u8], at: u8) -> Option<(&[u8], &[u8])> {
    let position = bytes.iter().position(|byte| *byte == at)?;
    Some((&bytes[..position], &bytes[position + 1..]))
}

// The `fnv` crate of the registry has the 64-bit variant only.
fn fnv1a_32(key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}

/// The method that maps a hash to a partition number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Reduction {
    /// `hash % count`.
    Modulo,
    /// `(hash as u128 * count) >> 64`. Uses the high bits: doubling the count splits each partition
    /// into two neighbours.
    MultiplyShift,
}

impl Reduction {
    /// Returns the name on the wire.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Modulo => "modulo",
            Self::MultiplyShift => "multiply_shift",
        }
    }

    /// Returns the partition, below `count`, that `hash` falls into.
    #[must_use]
    #[inline]
    pub fn apply(self, hash: u64, count: NonZeroU32) -> PartitionId {
        let reduced = match self {
            Self::Modulo => hash % u64::from(count.get()),
            Self::MultiplyShift => {
                let product = u128::from(hash) * u128::from(count.get());
                // The high half of a u64 times a u32 is below that u32.
                (product >> 64) as u64
            }
        };
        PartitionId(u32::try_from(reduced).expect("invariant: reduced below a u32 count"))
    }

    /// Returns the partition that had the keys of `child` when there were `before` partitions.
    /// `child` is one of `after` partitions, and `after` is a multiple of `before`.
    #[must_use]
    pub const fn parent(self, child: PartitionId, before: u32, after: u32) -> PartitionId {
        PartitionId(match self {
            Self::Modulo => child.0 % before,
            Self::MultiplyShift => child.0 / (after / before),
        })
    }
}

impl fmt::Display for Reduction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The published hash configuration: fixed for the life of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "Named", try_from = "Named")]
pub struct HashConfig {
    /// The algorithm.
    pub algorithm: HashAlgorithm,
    /// Whether only the group (hash tag) of a key is hashed, if it has one: the text between the
    /// first `{` and the next `}`. So `{user:1}:cart` and `{user:1}:name` are in one partition.
    /// Default false.
    pub key_groups: bool,
}

/// The stored form. A build that does not know the name fails to decode it, instead of mapping keys
/// to the wrong partitions.
#[derive(Serialize, Deserialize)]
struct Named {
    algorithm: String,
}

impl From<HashConfig> for Named {
    fn from(config: HashConfig) -> Self {
        let algorithm = config.to_string();
        Self { algorithm }
    }
}

impl TryFrom<Named> for HashConfig {
    type Error = ConfigError;

    fn try_from(named: Named) -> Result<Self, ConfigError> {
        named.algorithm.parse()
    }
}

/// The published name: [`HashConfig::name`], but with the identity of a custom hash.
impl fmt::Display for HashConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.key_groups { "+groups" } else { "" };
        f.pad(&format!("{}{suffix}", self.algorithm))
    }
}

impl FromStr for HashConfig {
    type Err = ConfigError;

    /// Parses the published name: see [`HashConfig::name`].
    fn from_str(name: &str) -> Result<Self, ConfigError> {
        let stripped = name.strip_suffix("+groups");
        let name = stripped.unwrap_or(name);
        Ok(Self {
            algorithm: if name.starts_with(custom::PREFIX) {
                HashAlgorithm::Custom(String::from(name).try_into()?)
            } else {
                name.parse()?
            },
            key_groups: stripped.is_some(),
        })
    }
}

impl HashConfig {
    /// Returns the configuration that uses `algorithm`.
    #[must_use]
    pub const fn new(algorithm: HashAlgorithm) -> Self {
        Self {
            algorithm,
            key_groups: false,
        }
    }

    /// Returns the same configuration with key groups.
    #[must_use]
    pub const fn with_key_groups(mut self) -> Self {
        self.key_groups = true;
        self
    }

    /// Returns the published name: the name of the algorithm, with the suffix `+groups` if there
    /// are key groups. The suffix makes a client that does not support key groups reject the
    /// cluster. Only `Display` has the whole name of a custom hash.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match (self.algorithm, self.key_groups) {
            (algorithm, false) => algorithm.as_str(),
            (HashAlgorithm::Xxh3_64, true) => "xxh3_64+groups",
            (HashAlgorithm::Md5, true) => "md5+groups",
            (HashAlgorithm::Fnv1a32, true) => "fnv1a_32+groups",
            (HashAlgorithm::Sha256, true) => "sha256+groups",
            (HashAlgorithm::Custom(_), true) => "custom+groups",
        }
    }

    /// Returns the part of `key` that is hashed.
    #[must_use]
    #[inline]
    pub fn hashed<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        if !self.key_groups {
            return key;
        }
        let group = || {
            let (_, rest) = split_once(key, b'{')?;
            split_once(rest, b'}').map(|(group, _)| group)
        };
        group().filter(|group| !group.is_empty()).unwrap_or(key)
    }

    /// Checks that the configuration can serve `partition_count` partitions.
    ///
    /// # Errors
    /// [`ConfigError`] when the count is not 1 to [`PARTITIONS_MAX`]. With many more partitions,
    /// modulo of a 32-bit hash would spread keys unevenly.
    pub fn validate(&self, partition_count: u32) -> Result<(), ConfigError> {
        Partitioner::new(*self, partition_count).map(|_| ())
    }

    /// Returns the description with which a client in another language can compute partitions. Its
    /// `algorithm` is [`Self::name`].
    #[must_use]
    pub const fn describe(&self, partition_count: u32) -> HashDescription<'static> {
        HashDescription {
            algorithm: self.name(),
            encoding: self.algorithm.encoding(),
            reduce: self.algorithm.reduction().as_str(),
            seed: self.algorithm.seed(),
            format: PARTITION_FORMAT,
            modulo: partition_count,
        }
    }
}

/// The wire description of a hash configuration, `hash_config` of the published documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "the JSON document in clusterkit-http is built from every field"
)]
pub struct HashDescription<'a> {
    /// The algorithm's name.
    pub algorithm: &'a str,
    /// The conversion from digest to integer.
    pub encoding: &'a str,
    /// The method that maps the integer to a partition number.
    pub reduce: &'a str,
    /// The seed, `None` if the algorithm has no seed.
    pub seed: Option<u64>,
    /// The format of partition names, see [`PARTITION_FORMAT`].
    pub format: &'a str,
    /// The partition count. The name is kept for compatibility with the Go releases.
    pub modulo: u32,
}

impl HashDescription<'_> {
    /// Returns the partitioner for this description. For a custom hash, the partitioner lacks the
    /// [function](CustomHash::has_function).
    ///
    /// # Errors
    /// [`ConfigError`] when this version does not know the algorithm, or knows it with another
    /// encoding, reduction or seed, or when the count is out of range. The caller must then stop: a
    /// guess would send keys to the wrong partitions.
    pub fn partitioner(&self) -> Result<Partitioner, ConfigError> {
        let config: HashConfig = self.algorithm.parse()?;
        let ours = config.describe(self.modulo);
        let same = |field, published, known| {
            if published == known {
                Ok(())
            } else {
                Err(ConfigError::new(field, published, known))
            }
        };
        same("hash.encoding", self.encoding, ours.encoding)?;
        same("hash.reduce", self.reduce, ours.reduce)?;
        if self.seed.unwrap_or(0) != ours.seed.unwrap_or(0) {
            return Err(ConfigError::new("hash.seed", self.seed.unwrap_or(0), 0));
        }
        Partitioner::new(config, self.modulo)
    }
}

/// Maps a key to its partition, without allocation.
///
/// ```
/// use clusterkit_core::hash::{HashAlgorithm, HashConfig, Partitioner};
/// use clusterkit_core::id::PartitionId;
///
/// let partitioner = Partitioner::new(HashConfig::new(HashAlgorithm::Md5), 64)?;
/// assert_eq!(partitioner.partition(b"user:123"), PartitionId(48));
/// # Ok::<(), clusterkit_core::config::ConfigError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Partitioner {
    config: HashConfig,
    count: NonZeroU32,
}

impl Partitioner {
    /// Returns the partitioner over `count` partitions.
    ///
    /// # Errors
    /// [`ConfigError`] when `count` is not 1 to [`PARTITIONS_MAX`].
    pub fn new(config: HashConfig, count: u32) -> Result<Self, ConfigError> {
        match NonZeroU32::new(count) {
            Some(nonzero) if count <= PARTITIONS_MAX => Ok(Self {
                config,
                count: nonzero,
            }),
            _ => Err(ConfigError::new(
                "partition_count",
                count,
                format_args!("1 to {PARTITIONS_MAX}"),
            )),
        }
    }

    /// Returns the configuration.
    #[must_use]
    pub const fn config(&self) -> HashConfig {
        self.config
    }

    /// Returns the partition count.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count.get()
    }

    /// Returns the hash of `key`.
    ///
    /// # Panics
    /// For a custom hash without its [function](CustomHash::has_function).
    #[must_use]
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.config.algorithm.hash_key(self.config.hashed(key))
    }

    /// Returns the partition of `key`.
    ///
    /// # Panics
    /// For a custom hash without its [function](CustomHash::has_function), or one that returns no
    /// valid partition.
    #[must_use]
    #[inline]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        // The code of all algorithms together is too large to be inlined into a lookup, so only the
        // default algorithm is inlined.
        match (&self.config.algorithm, self.config.key_groups) {
            (HashAlgorithm::Xxh3_64, false) => {
                let reduction = HashAlgorithm::Xxh3_64.reduction();
                reduction.apply(xxh3_64(key), self.count)
            }
            _ => self.partition_by_any_algorithm(key),
        }
    }

    #[inline(never)]
    fn partition_by_any_algorithm(&self, key: &[u8]) -> PartitionId {
        let key = self.config.hashed(key);
        self.config.algorithm.partition(key, self.count)
    }

    /// Supplies the function of the custom hash, if `own` is that hash.
    pub(crate) fn supply(&mut self, own: CustomHash) {
        if self.config.algorithm.custom() == Some(own) {
            self.config.algorithm = HashAlgorithm::Custom(own);
        }
    }
}

/// A hash algorithm supplied by the application. Every node and client of a cluster receives it
/// through the option `key_hasher`.
///
/// [`HashAlgorithm`] implements this trait. An implementation must be a pure function of the key
/// and the same on every machine and in every version of the application. If it changes, keys are
/// no longer found. It must accept any bytes as a key. [`check_hasher`] tests an implementation.
///
/// ```
/// use core::num::NonZeroU32;
/// use clusterkit_core::hash::{KeyHasher, Reduction};
///
/// /// Keys that start with their tenant's number stay together.
/// #[derive(Debug)]
/// struct ByTenant;
///
/// impl KeyHasher for ByTenant {
///     fn name(&self) -> &str { "by_tenant" }
///     fn hash(&self, key: &[u8]) -> u64 { key.first().copied().map_or(0, u64::from) }
///     fn reduction(&self) -> Reduction { Reduction::Modulo }
/// }
///
/// let hasher: &dyn KeyHasher = &ByTenant;
/// let count = NonZeroU32::new(16).expect("16 is not zero");
/// assert_eq!(hasher.partition(b"\x21orders", count), hasher.partition(b"\x21users", count));
/// ```
pub trait KeyHasher: fmt::Debug + Send + Sync {
    /// Returns the name under which the algorithm is published: 1 to 64 ASCII letters, digits, `_`,
    /// `-` or `.`, and not one of [`HashAlgorithm::ALL`].
    fn name(&self) -> &str;

    /// Returns the hash of `key`.
    fn hash(&self, key: &[u8]) -> u64;

    /// Returns the method that maps the hash to a partition number. Multiply-shift needs a hash
    /// that uses all 64 bits.
    fn reduction(&self) -> Reduction;

    /// Returns the partition of `key` among `count`.
    fn partition(&self, key: &[u8], count: NonZeroU32) -> PartitionId {
        self.reduction().apply(self.hash(key), count)
    }
}

impl KeyHasher for HashAlgorithm {
    fn name(&self) -> &str {
        match self {
            Self::Custom(custom) => custom.name(),
            built_in => built_in.as_str(),
        }
    }

    fn hash(&self, key: &[u8]) -> u64 {
        self.hash_key(key)
    }

    fn reduction(&self) -> Reduction {
        Self::reduction(*self)
    }

    #[inline]
    fn partition(&self, key: &[u8], count: NonZeroU32) -> PartitionId {
        match self {
            Self::Custom(custom) => custom.partition(key, count),
            built_in => Self::reduction(*built_in).apply(built_in.hash_key(key), count),
        }
    }
}
