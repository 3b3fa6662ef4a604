//! Encodes inputs and decodes answers as records: a version byte, and MessagePack with field names. Nodes use the codec of
//! `clusterkit-raft`, which a client must not link.

use serde::Serialize;
use serde::de::DeserializeOwned;

const RECORD: u8 = 2;

/// Most inputs need no more.
const INITIAL_BYTES: usize = 256;

pub(super) fn encode<T: Serialize>(input: &T) -> Result<Vec<u8>, String> {
    let mut record = Vec::with_capacity(INITIAL_BYTES);
    record.push(RECORD);
    match rmp_serde::encode::write_named(&mut record, input) {
        Ok(()) => Ok(record),
        Err(error) => Err(format!("the input cannot be encoded: {error}")),
    }
}

pub(super) fn decode<T: DeserializeOwned>(record: &[u8]) -> Result<T, String> {
    let answer = record.strip_prefix(&[RECORD]).unwrap_or_default();
    rmp_serde::from_slice(answer).map_err(|error| format!("the answer cannot be decoded: {error}"))
}
