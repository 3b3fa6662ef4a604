//! Receipts record what each request with an id has read and written. They are kept for as long as
//! the request may be repeated.
//!
//! Most changes touch a small part of a value, so the receipts of an object keep deltas from a few
//! shared bases.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit_replica::{DiskView, Transaction};

use super::delta;
use crate::model::{Object, ObjectError, ObjectId, Position, Remembered};
use crate::records::{
    Base, Packed, Piece, RECEIPT_TIME, Receipt, ReceiptValues, RecordKey, base_key, bases_key,
    decode, encode, receipt_key, receipt_time_key,
};

/// A value up to this size is stored whole, because it is not worth the extra records of a base.
const WHOLE_MAX_BYTES: usize = 1 << 10;

/// Deltas grow as the value drifts from its base. A base is replaced once its deltas add up to more
/// than half the value's size, and to more than this many bytes.
const DELTAS_MIN_BYTES: usize = 64 << 10;

/// Beyond this total size, an object loses its oldest bases. The requests whose receipts refer to
/// them are still deduplicated.
const BASES_MAX_BYTES: usize = 4 << 20;

/// Writes the receipt of one request.
pub(super) struct Recorder<'a> {
    pub(super) object: &'a ObjectId,
    pub(super) request_id: &'a str,
    pub(super) version: Position,
    pub(super) time: UnixMillis,
}

impl Recorder<'_> {
    /// Keeps `found` whole, as builds below feature level 10 do.
    pub(super) fn record_whole(&self, data: &mut Transaction<'_>, found: Option<Object>) {
        self.put(data, found, None);
    }

    pub(super) fn record(
        &self,
        data: &mut Transaction<'_>,
        mut found: Option<Object>,
        written: Option<Bytes>,
    ) {
        let old = found.as_mut().map(|found| std::mem::take(&mut found.value));
        let values = ReceiptValues {
            found: self.pack(data, old.unwrap_or_default(), 'f'),
            written: written.map(|value| self.pack(data, value, 'w')),
        };
        self.put(data, found, Some(values));
    }

    fn put(
        &self,
        data: &mut Transaction<'_>,
        found: Option<Object>,
        values: Option<ReceiptValues>,
    ) {
        let receipt = Receipt {
            found,
            version: self.version,
            values,
        };
        data.put(receipt_key(self.object, self.request_id), encode(&receipt));
        data.put(
            receipt_time_key(self.object, self.request_id, self.time),
            [],
        );
    }

    /// Packs `value` for a receipt. One operation can add two bases, and `role` distinguishes their
    /// ids.
    fn pack(&self, data: &mut Transaction<'_>, value: Bytes, role: char) -> Packed {
        if value.len() <= WHOLE_MAX_BYTES {
            return Packed::Whole(value);
        }
        let mut bases = load_bases(data, self.object);
        let reused = bases.last_mut().and_then(|base| {
            let bytes: Bytes = decode(data.get(base_key(self.object, &base.id))?);
            let pieces = delta::between(&bytes, &value);
            let delta_bytes = base.delta_bytes + encode(&pieces).len();
            if delta_bytes > DELTAS_MIN_BYTES.max(value.len() / 2) {
                return None;
            }
            (base.delta_bytes, base.used_at) = (delta_bytes, self.time.max(base.used_at));
            Some((base.id.clone(), pieces))
        });
        let (base, pieces) = reused.unwrap_or_else(|| {
            let id = format!("{}{role}", self.version);
            data.put(base_key(self.object, &id), encode(&value));
            bases.push(Base {
                id: id.clone(),
                bytes: value.len(),
                delta_bytes: 0,
                used_at: self.time,
            });
            (id, vec![Piece::Copy(0, value.len())])
        });
        let mut total = 0;
        let fitting = bases.iter().rev().take_while(|base| {
            total += base.bytes + base.delta_bytes;
            total <= BASES_MAX_BYTES
        });
        let (displaced, kept) = bases.split_at(bases.len() - fitting.count());
        for base in displaced {
            data.delete(base_key(self.object, &base.id));
        }
        data.put(bases_key(self.object), encode(&kept));
        Packed::Delta { base, pieces }
    }
}

fn load_bases(data: &Transaction<'_>, object: &ObjectId) -> Vec<Base> {
    data.get(bases_key(object)).map(decode).unwrap_or_default()
}

/// Deletes up to `limit` receipts that are older than `before`, and the bases that no later receipt
/// uses.
pub(super) fn forget(data: &mut Transaction<'_>, before: UnixMillis, limit: usize) {
    let keys = data.scan([RECEIPT_TIME]).map(|(key, _)| key).take(limit);
    for key in Vec::from_iter(keys.take_while(|key| RecordKey::of_stored(key).time < before)) {
        let RecordKey {
            object, request_id, ..
        } = RecordKey::of_stored(&key);
        data.delete(receipt_key(&object, request_id));
        // A full disk accepts only deletes, so the list is not rewritten: it keeps the ids of
        // deleted bases until all bases are gone.
        let bases = load_bases(data, &object);
        let unused = bases
            .iter()
            .take_while(|base| base.used_at < before)
            .count();
        for base in &bases[..unused] {
            data.delete(base_key(&object, &base.id));
        }
        if unused == bases.len() {
            data.delete(bases_key(&object));
        }
        data.delete(key);
    }
}

pub(super) fn load(
    data: &DiskView,
    object: &ObjectId,
    request_id: &str,
) -> Result<Option<Receipt>, ObjectError> {
    Ok(data.get(receipt_key(object, request_id))?.map(decode))
}

/// Returns the object as the request of `receipt` has found it.
pub(super) fn found(
    data: &DiskView,
    object: &ObjectId,
    mut receipt: Receipt,
) -> Result<Option<Object>, ObjectError> {
    if let (Some(found), Some(values)) = (&mut receipt.found, receipt.values) {
        found.value = unpack(data, object, values.found)?;
    }
    Ok(receipt.found)
}

pub(crate) fn written(
    data: &DiskView,
    object: &ObjectId,
    request_id: &str,
) -> Result<Remembered, ObjectError> {
    let values = load(data, object, request_id)?.and_then(|receipt| receipt.values);
    match values.map(|values| values.written) {
        None => Ok(Remembered::Unknown),
        Some(None) => Ok(Remembered::Deletion),
        Some(Some(value)) => unpack(data, object, value).map(Remembered::Value),
    }
}

/// Returns the object and the request id under which the receipt for the response to `request` is
/// stored. All responses of a key use the same object, so that they share their bases. No client's
/// id can collide with these ids, because they contain a control character.
pub(crate) fn of_response(request: &ObjectId) -> (ObjectId, String) {
    let shared = ObjectId {
        key: request.key.clone(),
        name: String::from("\u{1}"),
    };
    (shared, format!("\u{1}{}", request.name))
}

fn unpack(data: &DiskView, object: &ObjectId, value: Packed) -> Result<Bytes, ObjectError> {
    match value {
        Packed::Whole(bytes) => Ok(bytes),
        Packed::Delta { base, pieces } => {
            let base = data
                .get(base_key(object, &base))?
                .ok_or(ObjectError::Displaced)?;
            Ok(delta::apply(&decode::<Bytes>(base), &pieces))
        }
    }
}
