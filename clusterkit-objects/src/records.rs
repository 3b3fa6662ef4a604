//! The records of a partition, which `state` writes. The manual's page "Storage and wire formats"
//! defines them.
//!
//! A record's key is its kind, a big-endian time if the kind is an index, and then the object's
//! key, name and any request id, separated by NUL.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit_base::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::model::{Object, ObjectAlarm, ObjectId, Position};

/// An [`Object`].
pub(crate) const OBJECT: u8 = b'o';
/// A [`Receipt`].
pub(crate) const RECEIPT: u8 = b'r';
/// The index of the receipts, by the time of their change.
pub(crate) const RECEIPT_TIME: u8 = b't';
/// The index of the alarms that have not failed.
pub(crate) const ALARM: u8 = b'a';
/// The index of the alarms that have failed. It is separate, so that a backlog of retries delays no
/// first attempt.
pub(crate) const FAILED_ALARM: u8 = b'f';
/// The indexes of the alarms with strikes.
pub(crate) const SUSPECT_ALARM: u8 = b's';
pub(crate) const PARKED_ALARM: u8 = b'p';
/// The bytes of a [`Base`], and the list of an object's bases, oldest first.
pub(crate) const BASE: u8 = b'b';
pub(crate) const BASES: u8 = b'h';
/// The whole key of the [`Count`].
pub(crate) const COUNT: &[u8] = b"c";

/// The object as a change with a request id found it, and what that change wrote.
#[derive(Serialize, Deserialize)]
pub(crate) struct Receipt {
    pub(crate) found: Option<Object>,
    pub(crate) version: Position,
    /// Set from feature level 10 on. The value in `found` is then empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) values: Option<ReceiptValues>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ReceiptValues {
    pub(crate) found: Packed,
    pub(crate) written: Option<Packed>,
}

/// A value in a receipt.
#[derive(Serialize, Deserialize)]
pub(crate) enum Packed {
    Whole(Bytes),
    Delta { base: String, pieces: Vec<Piece> },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Piece {
    /// The start and the end of a range of the base.
    Copy(usize, usize),
    Insert(Bytes),
}

/// An earlier value of an object. The object's receipts store only their differences from such a
/// base.
#[derive(Serialize, Deserialize)]
pub(crate) struct Base {
    pub(crate) id: String,
    pub(crate) bytes: usize,
    /// The total size of all deltas that refer to this base, and the time of the last delta.
    pub(crate) delta_bytes: usize,
    pub(crate) used_at: UnixMillis,
}

/// The number of objects in the partition. This record is missing until the objects are counted,
/// and while there are no objects.
#[derive(Serialize, Deserialize)]
pub(crate) struct Count {
    pub(crate) objects: u64,
    /// The first object that is not counted yet.
    pub(crate) next: Option<ObjectId>,
}

/// The parts of a record's key.
pub(crate) struct RecordKey<'a> {
    pub(crate) kind: u8,
    /// Zero outside the indexes.
    pub(crate) time: UnixMillis,
    pub(crate) object: ObjectId,
    /// Empty except for receipts. A base has its own id here.
    pub(crate) request_id: &'a str,
}

impl<'a> RecordKey<'a> {
    /// Returns `None` for the record of another application.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (&kind, rest) = bytes.split_first()?;
        let (time, rest) = match kind {
            OBJECT | RECEIPT | BASE | BASES => (&[0; 8], rest),
            ALARM | FAILED_ALARM | SUSPECT_ALARM | PARKED_ALARM | RECEIPT_TIME => {
                rest.split_first_chunk()?
            }
            _ => return None,
        };
        let mut parts = str::from_utf8(rest).ok()?.splitn(3, '\0');
        let key = parts.next()?.to_owned();
        let name = parts.next()?.to_owned();
        Some(Self {
            kind,
            time: UnixMillis(u64::from_be_bytes(*time)),
            object: ObjectId { key, name },
            request_id: parts.next()?,
        })
    }

    pub(crate) fn of_stored(bytes: &'a [u8]) -> Self {
        Self::parse(bytes).expect("invariant: the store has only our records")
    }
}

fn key(kind: u8, time: &[u8], object: &ObjectId, request_id: &str) -> Vec<u8> {
    let key = object.key.as_bytes();
    let name = object.name.as_bytes();
    [&[kind], time, key, &[0], name, &[0], request_id.as_bytes()].concat()
}

pub(crate) fn object_key(object: &ObjectId) -> Vec<u8> {
    key(OBJECT, &[], object, "")
}

pub(crate) fn alarm_key(object: &ObjectId, alarm: ObjectAlarm) -> Vec<u8> {
    let kind = match (alarm.strikes, alarm.failures) {
        (ObjectAlarm::PARKED.., _) => PARKED_ALARM,
        (ObjectAlarm::SUSPECT.., _) => SUSPECT_ALARM,
        (_, 1..) => FAILED_ALARM,
        _ => ALARM,
    };
    key(kind, &alarm.due.0.to_be_bytes(), object, "")
}

pub(crate) fn receipt_key(object: &ObjectId, request_id: &str) -> Vec<u8> {
    key(RECEIPT, &[], object, request_id)
}

pub(crate) fn receipt_time_key(object: &ObjectId, request_id: &str, time: UnixMillis) -> Vec<u8> {
    key(RECEIPT_TIME, &time.0.to_be_bytes(), object, request_id)
}

pub(crate) fn base_key(object: &ObjectId, id: &str) -> Vec<u8> {
    key(BASE, &[], object, id)
}

pub(crate) fn bases_key(object: &ObjectId) -> Vec<u8> {
    key(BASES, &[], object, "")
}

pub(crate) fn is_valid(key: &[u8], value: &[u8]) -> bool {
    if key == COUNT {
        return codec::decode::<Count>("count", value).is_ok();
    }
    RecordKey::parse(key).is_some_and(|key| match key.kind {
        OBJECT => codec::decode::<Object>("object", value).is_ok(),
        RECEIPT => codec::decode::<Receipt>("receipt", value).is_ok(),
        BASE => codec::decode::<Bytes>("base", value).is_ok(),
        BASES => codec::decode::<Vec<Base>>("bases", value).is_ok(),
        _ => value.is_empty(),
    })
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode("object", value).expect("invariant: objects are plain data")
}

pub(crate) fn decode<T: DeserializeOwned>(value: impl AsRef<[u8]>) -> T {
    codec::decode("object", value.as_ref())
        .expect("invariant: the store has verified the checksum of our record")
}
