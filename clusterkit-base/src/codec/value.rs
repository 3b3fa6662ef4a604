//! The records of an application's types: its operations, answers and states, and the inputs of its
//! calls.
//!
//! MessagePack has only one nil, so it cannot tell `Some(None)` or `Some(())` from `None`. A record
//! with such a value has a different version byte, and a marker byte before that value. Every other
//! record is identical to what [`super::encode`] writes.

use std::cell::Cell;

use serde::Serialize;
use serde::de::value::Error;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor};
use xxhash_rust::xxh3::xxh3_128;

use super::reader::{Reader, Token};
use super::writer::Writer;
use super::{CodecError, RECORD, RECORD_BYTES, read_strictly};

/// The version byte in front of a record with a marked `Some`.
pub const MARKED: u8 = 5;

/// A hash that is the same for equal values, regardless of the order in their maps and sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Digest {
    /// The hash. It also ignores the fields of a struct that are `None`, zero, false or empty.
    pub hash: u128,
    /// About how many bytes were hashed.
    pub bytes: usize,
}

fn write<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    writer: &mut Writer,
) -> Result<(), CodecError> {
    writer.bytes().push(RECORD);
    value.serialize(writer).map_err(|error| CodecError::Encode {
        what,
        source: Box::new(error),
    })
}

/// Encodes `value`. `what` names the kind of value in errors.
///
/// # Errors
/// [`CodecError::Encode`] if the value cannot be serialized.
pub fn encode<T: Serialize + ?Sized>(what: &'static str, value: &T) -> Result<Vec<u8>, CodecError> {
    let mut record = Vec::with_capacity(RECORD_BYTES);
    append(what, value, &mut record).map(|()| record)
}

/// Appends the record of `value` to `records`. After an error, `records` ends with a part of it.
///
/// # Errors
/// As [`encode`].
#[inline]
pub fn append<T: Serialize + ?Sized>(
    what: &'static str,
    value: &T,
    records: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let start = records.len();
    let mut writer = Writer::new(std::mem::take(records), false);
    let written = write(what, value, &mut writer);
    if writer.has_marks {
        writer.bytes()[start] = MARKED;
    }
    *records = std::mem::take(writer.bytes());
    written
}

/// Decodes a record that [`encode`] wrote, in this build or in another one.
///
/// # Errors
/// As [`super::decode`].
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, CodecError> {
    if bytes.first() == Some(&MARKED) {
        read_strictly(what, bytes, MARKED)
    } else {
        super::decode(what, bytes)
    }
}

/// Returns the digest of `value`.
///
/// # Errors
/// As [`encode`].
pub fn digest<T: Serialize + ?Sized>(what: &'static str, value: &T) -> Result<Digest, CodecError> {
    let mut writer = Writer::new(Vec::with_capacity(RECORD_BYTES), true);
    write(what, value, &mut writer)?;
    Ok(Digest {
        hash: xxh3_128(writer.bytes()),
        bytes: writer.bytes().len() + writer.hashed_bytes,
    })
}

/// Returns a float in `value` that JSON cannot represent.
pub fn non_finite<T: Serialize + ?Sized>(value: &T) -> Option<f64> {
    let mut writer = Writer::new(Vec::new(), false);
    write("value", value, &mut writer).ok()?;
    writer.non_finite
}

/// Returns the names of the variants of `T`. The list is empty unless `T` is an enum in serde's
/// default representation.
#[must_use]
pub fn variants<T: DeserializeOwned>() -> &'static [&'static str] {
    let found = Cell::default();
    let _refusal = T::deserialize(VariantProbe(&found));
    found.get()
}

/// Returns the variant of the enum in `record`.
#[must_use]
pub fn variant(record: &[u8]) -> Option<&str> {
    let mut reader = Reader::new(record.get(1..)?);
    match reader.token().ok()? {
        Token::Text(name) => Some(name),
        Token::Map(1) if let Ok(Token::Text(name)) = reader.token() => Some(name),
        _ => None,
    }
}

/// A deserializer without data, which notes the variants that a type asks for.
struct VariantProbe<'a>(&'a Cell<&'static [&'static str]>);

impl<'de> Deserializer<'de> for VariantProbe<'_> {
    type Error = Error;

    serde::forward_to_deserialize_any!(bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str
        string bytes byte_buf option
        unit unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("there is no data"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.set(variants);
        self.deserialize_any(visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, VecDeque};
    use std::fmt::Debug;
    use std::net::IpAddr;

    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Nothing;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Op<T> {
        Unit,
        Wrapped(T),
        Pair(u8, Nothing),
        Named {
            name: char,
            #[serde(flatten)]
            rest: BTreeMap<String, T>,
        },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Patch { value: Option<Value> },
    }

    fn hash(value: impl Serialize) -> u128 {
        digest("value", &value).unwrap().hash
    }

    #[test]
    fn a_some_without_content_is_read_back() {
        fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(values: &[T]) {
            for value in values {
                let record = encode("value", value).unwrap();
                assert_eq!(decode::<T>("value", &record).unwrap(), *value);
            }
        }
        check(&[None, Some(())]);
        check(&[None, Some(None), Some(Some(None)), Some(Some(Some(7)))]);
        check(&[None, Some(Value::Null)].map(|value| Tagged::Patch { value }));
        let others = (IpAddr::from([127, 0, 0, 1]), u128::MAX, -1.5_f32, Nothing);
        check(&[(Op::Wrapped(Some(())), others, json!({"a": [null, -1]}))]);
    }

    #[test]
    fn an_endless_some_is_an_error() {
        let record = [&[MARKED][..], &vec![0xc1; 1 << 20]].concat();
        decode::<Value>("value", &record).unwrap_err();
    }

    #[test]
    fn a_digest_ignores_the_order_of_maps_and_sets_but_not_of_lists() {
        let sets =
            || HashMap::<_, _>::from_iter((0..9).map(|key| (key, HashSet::<_>::from_iter(0..key))));
        assert_eq!(hash(sets()), hash(sets()));
        assert_eq!(hash(Vec::from_iter(&sets())), hash(Vec::from_iter(&sets())));
        let heap = |items: [u8; 3]| items.into_iter().collect::<BinaryHeap<_>>();
        assert_eq!(hash(heap([3, 1, 2])), hash(heap([3, 2, 1])));

        assert_ne!(hash(vec![1, 2]), hash(vec![2, 1]));
        assert_ne!(hash(&[1, 2][..]), hash(&[2, 1][..]));
        assert_ne!(hash(VecDeque::from([1, 2])), hash(VecDeque::from([2, 1])));
        let map = |pairs: [(u8, u8); 2]| hash(BTreeMap::from(pairs));
        assert_ne!(map([(1, 3), (2, 4)]), map([(1, 4), (2, 3)]));
        assert_ne!(map([(1, 3), (2, 0)]), map([(1, 3), (1, 3)]));
    }

    #[test]
    fn a_digest_ignores_a_new_field_until_that_has_a_value() {
        #[derive(Serialize)]
        struct Old {
            cents: u8,
        }
        #[derive(Serialize)]
        struct New<T> {
            tip: T,
            cents: u8,
        }
        fn is_ignored(tip: impl Serialize) -> bool {
            hash(New { tip, cents: 1 }) == hash(Old { cents: 1 })
        }
        assert!(is_ignored(0) && is_ignored("") && is_ignored(None::<u8>));
        assert!(is_ignored(HashSet::<u8>::new()) && is_ignored(Old { cents: 0 }));
        assert!(!is_ignored(1) && !is_ignored(Some(0)));
    }

    #[test]
    fn only_an_enum_has_variants() {
        assert_eq!(variants::<Op<u8>>(), ["Unit", "Wrapped", "Pair", "Named"]);
        assert!(variants::<(Op<u8>, String)>().is_empty());
        for (op, name) in [(Op::Unit, "Unit"), (Op::Wrapped(1), "Wrapped")] {
            assert_eq!(variant(&encode("op", &op).unwrap()), Some(name));
        }
    }

    proptest! {
        #[test]
        fn other_values_have_the_bytes_of_earlier_releases(number: i64, shift in 0..64_u32,
            count in 0..40_usize, float: f32) {
            let number = number >> shift;
            let scalars = (number, number.unsigned_abs(), i128::from(number), float,
                f64::from(float), Some(true), ());
            let rest = BTreeMap::from_iter((0..count).map(|key|
                (key.to_string(), vec![scalars; key % 3])));
            let ops = [Op::Unit, Op::Wrapped(vec![scalars; count]), Op::Pair(200, Nothing),
                Op::Named { name: 'é', rest }];
            let value = (ops, "a".repeat(count * count), Bytes::from(vec![0xc0; count * count]),
                Tagged::Patch { value: None });
            prop_assert_eq!(encode("value", &value).unwrap(),
                crate::codec::encode("value", &value).unwrap());
        }
    }
}
