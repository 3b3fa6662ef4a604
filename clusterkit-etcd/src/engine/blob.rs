//! Blobs: snapshots and large commands, stored in chunks because etcd limits the size of a request.
//!
//! A blob is complete before anything refers to it. Blobs, including unfinished ones, are deleted
//! with their segment.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::layout::{Blob, Root, Stored, holds};
use super::shared::Shared;
use crate::client::EtcdError;
use crate::client::messages::{Compare, EtcdId, RequestOp, TxnRequest};

const CHUNK_BYTES: usize = 512 << 10;

/// Why reading from the log has stopped.
#[derive(Debug)]
pub(super) enum ReadError {
    Etcd(EtcdError),
    /// The log has changed in another way than by the expected entries, and must be read again.
    Outdated,
    /// This process cannot follow the log.
    Fatal(String),
}

impl From<EtcdError> for ReadError {
    fn from(error: EtcdError) -> Self {
        Self::Etcd(error)
    }
}

impl From<String> for ReadError {
    fn from(reason: String) -> Self {
        Self::Fatal(reason)
    }
}

/// Writes `bytes` as the blob `name` to `etcd`. Returns `None` if `root` is no longer current.
pub(super) async fn write(
    shared: &Shared,
    etcd: Option<EtcdId>,
    root: &Stored<Root>,
    name: String,
    bytes: &Bytes,
) -> Result<Option<Blob>, EtcdError> {
    for (number, chunk) in bytes.chunks(CHUNK_BYTES).enumerate() {
        let key = shared.keys.chunk(&name, number);
        let txn = TxnRequest {
            compare: vec![holds(&shared.keys.root, Some(root))],
            success: vec![RequestOp::put(&key, bytes.slice_ref(chunk))],
            failure: Vec::new(),
        };
        if !shared.link.send_large(etcd, &txn).await?.succeeded {
            return Ok(None);
        }
    }
    let length = bytes.len();
    let checksum = xxh3_64(bytes);
    Ok(Some(Blob {
        name,
        length,
        checksum,
    }))
}

/// Reads `blob` from `etcd`. The blob must exist there as long as the comparisons `current` hold.
pub(super) async fn read(
    shared: &Shared,
    etcd: Option<EtcdId>,
    blob: &Blob,
    current: &[Compare],
) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::new();
    for number in 0..blob.length.div_ceil(CHUNK_BYTES) {
        let key = shared.keys.chunk(&blob.name, number);
        let txn = TxnRequest {
            compare: current.to_vec(),
            success: vec![RequestOp::get(&key)],
            failure: vec![RequestOp::get(&key)],
        };
        let response = shared.link.send_large(etcd, &txn).await?;
        match response.kvs(0) {
            [chunk, ..] => bytes.extend_from_slice(&chunk.value),
            [] if response.succeeded => {
                return Err(format!("the key {key:?} is missing from etcd").into());
            }
            [] => return Err(ReadError::Outdated),
        }
    }
    if (bytes.len(), xxh3_64(&bytes)) != (blob.length, blob.checksum) {
        let key = format!("{}{}", shared.keys.blobs, blob.name);
        return Err(format!("the chunks of {key:?} in etcd have a wrong checksum").into());
    }
    Ok(bytes)
}
