//! Encodes and decodes *records*: a version byte, followed by MessagePack with field names.
//!
//! A new field needs `#[serde(default)]`: older builds then skip it, and this build uses the
//! default when it reads older bytes. [`encode`] and [`decode`] are for the types of this library,
//! and [`value`] is for an application's types. The manual's page "Storage and wire formats" has
//! the rules. `clusterkit-raft` adds the encoding of Raft frames.

mod changed;
mod ignored;
mod reader;
pub mod value;
mod writer;

use std::error::Error;

use clusterkit_core::state::ClusterState;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

pub use changed::{Fingerprint, changed_value, fingerprint};
pub use ignored::{has_other_fields, ignored_field};
pub use reader::Reader;

/// The version byte in front of a record.
pub const RECORD: u8 = 2;

/// The initial capacity of a record's buffer, in bytes. Most records need no more.
const RECORD_BYTES: usize = 256;

/// Why a value could not be decoded or encoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The input is empty.
    #[error("{what} is empty, expected a version byte")]
    Empty {
        /// The kind of value, for messages.
        what: &'static str,
    },
    /// The version byte is not the one that this build reads.
    #[error("{what} has format version {found}, this build reads version {known}")]
    Version {
        /// The kind of value, for messages.
        what: &'static str,
        /// The version byte in the input.
        found: u8,
        /// The expected version byte.
        known: u8,
    },
    /// The bytes are not a value of the expected type.
    #[error("{what} is malformed ({length} bytes)")]
    Malformed {
        /// The kind of value, for messages.
        what: &'static str,
        /// The length of the input.
        length: usize,
        /// The error of the decoder.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The input has more bytes than the value needs.
    #[error("{what} is followed by {extra} unexpected bytes")]
    Trailing {
        /// The kind of value, for messages.
        what: &'static str,
        /// The number of unexpected bytes.
        extra: usize,
    },
    /// The value cannot be encoded.
    #[error("{what} cannot be encoded")]
    Encode {
        /// The kind of value, for messages.
        what: &'static str,
        /// The error of the encoder.
        source: Box<dyn Error + Send + Sync>,
    },
}

/// Encodes `value` as a record. `what` names the kind of value in errors.
///
/// # Errors
/// [`CodecError::Encode`] if the value cannot be serialized.
pub fn encode<T: Serialize + ?Sized>(what: &'static str, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::with_capacity(RECORD_BYTES);
    bytes.push(RECORD);
    let written = rmp_serde::encode::write_named(&mut bytes, value);
    written.map_err(|error| CodecError::Encode {
        what,
        source: Box::new(error),
    })?;
    Ok(bytes)
}

/// Decodes a record that [`encode`] wrote, in this build or in another one. The record must fill
/// all of `bytes`.
///
/// # Errors
/// [`CodecError`] if `bytes` is not a valid record. Never panics, for any input.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    let mut rest = body(what, bytes, RECORD)?;
    let malformed = |error: rmp_serde::decode::Error| CodecError::Malformed {
        what,
        length: bytes.len(),
        source: Box::new(error),
    };
    // This decoder copies no field names, but it cannot tell how many bytes are left.
    let mut decoder = rmp_serde::Deserializer::from_read_ref(rest);
    let value = T::deserialize(&mut decoder).map_err(malformed)?;
    if let Err(rmp_serde::decode::Error::InvalidMarkerRead(_)) = bool::deserialize(&mut decoder) {
        return Ok(value);
    }
    // This decoder counts the trailing bytes. It decodes `IgnoredAny` instead of `T`, or binaries
    // would contain the decoding code of each type twice.
    let IgnoredAny = rmp_serde::from_read(&mut rest).map_err(malformed)?;
    whole(what, rest.len(), value)
}

/// A variant of [`decode`] for the types of this library, which compiles to far less code for each
/// type. It is stricter: a value must be of the MessagePack kind that its type writes.
pub fn decode_own<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    read_strictly(what, bytes, RECORD)
}

fn read_strictly<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    version: u8,
) -> Result<T, CodecError> {
    let mut reader = Reader::new(body(what, bytes, version)?);
    let value = T::deserialize(&mut reader).map_err(|error| CodecError::Malformed {
        what,
        length: bytes.len(),
        source: Box::new(error),
    })?;
    whole(what, reader.rest.len(), value)
}

/// Returns the bytes after the version byte, which must be `known`.
///
/// # Errors
/// [`CodecError::Empty`] and [`CodecError::Version`].
pub fn body<'a>(what: &'static str, bytes: &'a [u8], known: u8) -> Result<&'a [u8], CodecError> {
    match bytes.split_first() {
        None => Err(CodecError::Empty { what }),
        Some((&found, rest)) if found == known => Ok(rest),
        Some((&found, _)) => Err(CodecError::Version { what, found, known }),
    }
}

/// Returns `value`, or fails if `extra`, the number of bytes that followed it, is not zero.
///
/// # Errors
/// [`CodecError::Trailing`].
pub fn whole<T>(what: &'static str, extra: usize, value: T) -> Result<T, CodecError> {
    match extra {
        0 => Ok(value),
        extra => Err(CodecError::Trailing { what, extra }),
    }
}

/// [`encode`] for the cluster state. It is not generic, because each crate that called the generic
/// function would get its own copy of the large generated code.
#[inline(never)]
pub fn encode_state(what: &'static str, state: &ClusterState) -> Result<Vec<u8>, CodecError> {
    encode(what, state)
}

/// [`decode`] for the cluster state. It is not generic, for the same reason as [`encode_state`].
#[inline(never)]
pub fn decode_state(what: &'static str, bytes: &[u8]) -> Result<ClusterState, CodecError> {
    decode_own(what, bytes)
}
