//! [`CustomHash`]: an application's [`KeyHasher`] as a setting of the cluster.
//!
//! `conformance.rs` tests an implementation.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use core::hash::{Hash, Hasher};
use core::num::NonZeroU32;
use core::panic::RefUnwindSafe;

use serde::{Deserialize, Serialize};

use super::{HashAlgorithm, KeyHasher, Reduction, fnv1a_32};
use crate::id::PartitionId;
use crate::limits::ConfigError;

/// The start of the published name of every custom hash.
pub(super) const PREFIX: &str = "custom:";

const NAME_MAX_BYTES: usize = 64;

/// The inputs of a fingerprint. Clusters store the fingerprint, so the keys and the counts must
/// never change.
pub(super) const PROBE_KEYS: [&[u8]; 10] = [
    b"",
    b"a",
    b"1234567890",
    b"user:123",
    b"Tenant-7/orders/42",
    b"{user:1}:cart",
    b" a_b.c|d#e@f,g;h=i ",
    b"550e8400-e29b-41d4-a716-446655440000",
    b"\x00\x01\x02\x03\x7f\x80\xc3\xa9\xfe\xff",
    &[0x5a; 300],
];
pub(super) const PROBE_COUNTS: [u32; 4] = [1, 7, 256, 65_536];

/// The identity of an application's [`KeyHasher`]. In a process that has the hasher, the value also
/// holds the hash function.
///
/// The cluster stores and publishes the identity as `custom:NAME:REDUCTION:FINGERPRINT`. The
/// fingerprint is a checksum of the results for a few fixed keys: it tells most functions with the
/// same name apart. A decoded value has no function, and is equal to the original.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct CustomHash {
    /// The name, padded with zeros. It is stored inline, and `function` is a reference, because
    /// [`HashAlgorithm`] is `Copy`.
    name: [u8; NAME_MAX_BYTES],
    pub(super) reduction: Reduction,
    fingerprint: u32,
    function: Option<&'static (dyn KeyHasher + RefUnwindSafe)>,
}

impl CustomHash {
    /// Returns the setting for `hasher`, and calls it with a few keys to compute the fingerprint.
    ///
    /// # Errors
    /// [`ConfigError`] if its [name](KeyHasher::name) is invalid.
    pub fn new(hasher: &'static (impl KeyHasher + RefUnwindSafe)) -> Result<Self, ConfigError> {
        let name = padded_name(hasher.name())?;
        let mut results = Vec::new();
        for key in PROBE_KEYS {
            results.extend(hasher.hash(key).to_be_bytes());
            for count in PROBE_COUNTS.into_iter().filter_map(NonZeroU32::new) {
                results.extend(hasher.partition(key, count).0.to_be_bytes());
            }
        }
        Ok(Self {
            name,
            reduction: hasher.reduction(),
            fingerprint: fnv1a_32(&results),
            function: Some(hasher),
        })
    }

    /// Returns the name of the hasher.
    #[must_use]
    pub fn name(&self) -> &str {
        let name = core::str::from_utf8(&self.name).expect("invariant: a name is ASCII");
        name.trim_end_matches('\0')
    }

    /// Returns whether this value has the function, and not only its identity.
    #[must_use]
    pub const fn has_function(&self) -> bool {
        self.function.is_some()
    }

    // Out of line, so that lookups with a built-in algorithm stay small.
    #[inline(never)]
    pub(super) fn hash_key(&self, key: &[u8]) -> u64 {
        self.function().hash(key)
    }

    #[inline(never)]
    pub(super) fn partition(&self, key: &[u8], count: NonZeroU32) -> PartitionId {
        let partition = self.function().partition(key, count);
        assert!(
            partition.0 < count.get(),
            "the key hasher `{}` returned partition {partition}, must be below {count}",
            self.name()
        );
        partition
    }

    fn function(&self) -> &dyn KeyHasher {
        match self.function {
            Some(function) => function,
            // Falling back to another hash would send the key to a node that does not hold it.
            None => panic!(
                "cannot map a key without the key hasher `{}`: use the topology of a node or \
                 client that has it",
                self.name()
            ),
        }
    }

    const fn identity(&self) -> (&[u8; NAME_MAX_BYTES], Reduction, u32) {
        (&self.name, self.reduction, self.fingerprint)
    }
}

impl HashAlgorithm {
    /// Returns the custom hash, `None` for a built-in algorithm.
    #[must_use]
    pub const fn custom(self) -> Option<CustomHash> {
        match self {
            Self::Custom(custom) => Some(custom),
            _ => None,
        }
    }

    /// Checks that a process with the key hasher `own`, or with none, can use a cluster with this
    /// algorithm.
    ///
    /// # Errors
    /// [`ConfigError`] if the process lacks the cluster's hasher, has a different one, or has a
    /// hasher although the algorithm is built in.
    pub fn check_key_hasher(self, own: Option<CustomHash>) -> Result<(), ConfigError> {
        if self.custom() == own {
            return Ok(());
        }
        let given = own.as_ref().map_or("", CustomHash::name);
        let limit = match self.custom() {
            None => format!("unset: the cluster uses `{self}`"),
            Some(custom) if custom.name() == given => String::from(
                "the same function as in the cluster: it has that name, but maps keys differently",
            ),
            Some(custom) => format!("`{}`, as in the cluster", custom.name()),
        };
        Err(ConfigError::new("key_hasher", given, limit))
    }
}

/// Validates `name`, and pads it with zeros.
pub(super) fn padded_name(name: &str) -> Result<[u8; NAME_MAX_BYTES], ConfigError> {
    let invalid = |limit| Err(ConfigError::new("key_hasher.name", name, limit));
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if !(1..=NAME_MAX_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
        return invalid("1 to 64 ASCII letters, digits, `_`, `-` or `.`");
    }
    if name.parse::<HashAlgorithm>().is_ok() {
        return invalid("different from the names of the built-in algorithms");
    }
    let mut padded = [0; NAME_MAX_BYTES];
    padded[..name.len()].copy_from_slice(name.as_bytes());
    Ok(padded)
}

impl PartialEq for CustomHash {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for CustomHash {}

impl Hash for CustomHash {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Display for CustomHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        let reduction = self.reduction;
        let fingerprint = self.fingerprint;
        f.pad(&format!("{PREFIX}{name}:{reduction}:{fingerprint:08x}"))
    }
}

// Leaves out the hasher, which may contain a secret key.
impl fmt::Debug for CustomHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<CustomHash> for String {
    fn from(custom: CustomHash) -> Self {
        custom.to_string()
    }
}

impl TryFrom<String> for CustomHash {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        let parse = || {
            let (name, rest) = text.strip_prefix(PREFIX)?.split_once(':')?;
            let (reduction, fingerprint) = rest.split_once(':')?;
            let mut reductions = [Reduction::Modulo, Reduction::MultiplyShift].into_iter();
            Some(Self {
                name: padded_name(name).ok()?,
                reduction: reductions.find(|known| known.as_str() == reduction)?,
                fingerprint: u32::from_str_radix(fingerprint, 16).ok()?,
                function: None,
            })
        };
        let form = "custom:NAME:REDUCTION:FINGERPRINT";
        parse().ok_or_else(|| ConfigError::new("hash.algorithm", &text, form))
    }
}
