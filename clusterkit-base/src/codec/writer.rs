//! [`Writer`]: the MessagePack serializer for the values of an application. `reader` is the other
//! half.
//!
//! It writes the same bytes as `rmp_serde`, except that it marks a `Some` whose content would read
//! as `None`. For a digest, it replaces each map, set and struct by the sum of the hashes of its
//! items, so that their order does not matter.

use std::any::type_name;

use rmp::encode::{self, ByteBuf};
use serde::de::value::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_128;

use super::reader::{NIL, SOME};

const EMPTY_MAP: u8 = 0x80;

/// The byte that precedes a sum of hashes. In MessagePack it marks an extension of 16 bytes, which
/// this serializer never writes.
const SUM: u8 = 0xd8;

type Result<T = ()> = std::result::Result<T, Error>;

pub(super) struct Writer {
    out: ByteBuf,
    is_digest: bool,
    /// The number of bytes that were replaced by sums of hashes.
    pub(super) hashed_bytes: usize,
    /// Whether it has written [`SOME`].
    pub(super) has_marks: bool,
    /// The first float that is infinite or not a number.
    pub(super) non_finite: Option<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Collection {
    List,
    Set,
    Map,
    Struct,
}

/// A collection whose items are being written.
pub(super) struct Items<'a> {
    writer: &'a mut Writer,
    collection: Collection,
    start: usize,
    /// The number of items so far, if the header is still missing.
    uncounted: Option<usize>,
    sum: u128,
}

/// Returns whether `bytes` are the usual default of their type: nothing, zero, false or empty.
fn is_default(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [NIL | EMPTY_MAP | 0x00 | 0x90 | 0xa0 | 0xc2]
            | [0xc4, 0]
            | [0xca, 0, 0, 0, 0]
            | [0xcb, 0, 0, 0, 0, 0, 0, 0, 0]
    )
}

/// Returns whether the type with this name is an ordered list, whose equal values have their items
/// in the same order. serde passes sets and lists to a serializer in the same way, so only the type
/// name tells them apart. A list of references does not count, because it is a view of another
/// collection.
fn is_list(name: &str) -> bool {
    let name = name.trim_start_matches('&');
    let (container, items) = name.split_once(['<', '[']).unwrap_or((name, ""));
    let is_sequence = container.is_empty()
        || ["::Vec", "::VecDeque", "::LinkedList"]
            .iter()
            .any(|sequence| container.ends_with(sequence));
    is_sequence && !items.trim_start_matches('(').starts_with('&')
}

fn length(count: usize) -> Result<u32> {
    u32::try_from(count).map_err(Error::custom)
}

impl Writer {
    /// Begins to write after the bytes in `out`.
    pub(super) fn new(out: Vec<u8>, is_digest: bool) -> Self {
        Self {
            out: ByteBuf::from_vec(out),
            is_digest,
            hashed_bytes: 0,
            has_marks: false,
            non_finite: None,
        }
    }

    pub(super) fn bytes(&mut self) -> &mut Vec<u8> {
        self.out.as_mut_vec()
    }

    fn header(&mut self, collection: Collection, count: usize) -> Result {
        let write = match collection {
            Collection::List | Collection::Set => encode::write_array_len,
            Collection::Map | Collection::Struct => encode::write_map_len,
        };
        let written = write(&mut self.out, length(count)?);
        written.map(drop).map_err(Error::custom)
    }

    fn begin(&mut self, collection: Collection, count: Option<usize>) -> Result<Items<'_>> {
        let is_summed = self.is_digest && collection != Collection::List;
        if let Some(count) = count.filter(|_| !is_summed) {
            self.header(collection, count)?;
        }
        Ok(Items {
            start: self.bytes().len(),
            writer: self,
            collection,
            uncounted: count.is_none().then_some(0),
            sum: 0,
        })
    }

    fn variant(&mut self, name: &str) -> Result<&mut Self> {
        self.header(Collection::Map, 1)?;
        self.serialize_str(name)?;
        Ok(self)
    }

    /// Marks the content of a `Some`, which begins at `start`, if that is needed to tell it from
    /// `None`.
    fn mark_some(&mut self, start: usize) {
        let content = &self.out.as_slice()[start..];
        if matches!(content.first(), Some(&(NIL | SOME))) || (self.is_digest && is_default(content))
        {
            self.bytes().insert(start, SOME);
            self.has_marks = true;
        }
    }

    fn check_finite(&mut self, number: f64) {
        if !number.is_finite() {
            self.non_finite.get_or_insert(number);
        }
    }
}

impl Items<'_> {
    fn is_summed(&self) -> bool {
        self.writer.is_digest && self.collection != Collection::List
    }

    /// Writes the next element, or the value of the next key.
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
        let value_at = self.writer.bytes().len();
        value.serialize(&mut *self.writer)?;
        self.count(value_at);
        Ok(())
    }

    fn count(&mut self, value_at: usize) {
        self.uncounted = self.uncounted.map(|count| count + 1);
        if !self.is_summed() {
            return;
        }
        let bytes = self.writer.out.as_mut_vec();
        // Fields with a default value are left out, so that a build with a new field computes the
        // same digest until that field gets a value.
        if self.collection != Collection::Struct || !is_default(&bytes[value_at..]) {
            self.sum = self.sum.wrapping_add(xxh3_128(&bytes[self.start..]));
        }
        self.writer.hashed_bytes += bytes.len() - self.start;
        bytes.truncate(self.start);
    }

    fn key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result {
        key.serialize(&mut *self.writer)
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result {
        self.writer.serialize_str(name)?;
        self.item(value)
    }

    fn finish(self) -> Result {
        if self.is_summed() {
            let bytes = self.writer.bytes();
            if self.sum == 0 {
                bytes.push(EMPTY_MAP);
            } else {
                bytes.push(SUM);
                bytes.extend(self.sum.to_le_bytes());
            }
        } else if let Some(count) = self.uncounted {
            let items_end = self.writer.bytes().len();
            self.writer.header(self.collection, count)?;
            let bytes = self.writer.bytes();
            let header_bytes = bytes.len() - items_end;
            bytes[self.start..].rotate_right(header_bytes);
        }
        Ok(())
    }
}

/// Defines methods of `Serializer` that widen their number and pass it to another method.
macro_rules! widen {
    ($wide:ident: $($method:ident($narrow:ty)),+) => {$(
        fn $method(self, number: $narrow) -> Result {
            self.$wide(number.into())
        }
    )+};
}

impl<'a> Serializer for &'a mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Items<'a>;
    type SerializeTuple = Items<'a>;
    type SerializeTupleStruct = Items<'a>;
    type SerializeTupleVariant = Items<'a>;
    type SerializeMap = Items<'a>;
    type SerializeStruct = Items<'a>;
    type SerializeStructVariant = Items<'a>;

    widen!(serialize_i64: serialize_i8(i8), serialize_i16(i16), serialize_i32(i32));
    widen!(serialize_u64: serialize_u8(u8), serialize_u16(u16), serialize_u32(u32));

    fn serialize_bool(self, value: bool) -> Result {
        encode::write_bool(&mut self.out, value).map_err(Error::custom)
    }

    fn serialize_i64(self, number: i64) -> Result {
        let written = encode::write_sint(&mut self.out, number);
        written.map(drop).map_err(Error::custom)
    }

    fn serialize_u64(self, number: u64) -> Result {
        let written = encode::write_uint(&mut self.out, number);
        written.map(drop).map_err(Error::custom)
    }

    fn serialize_i128(self, number: i128) -> Result {
        self.serialize_bytes(&number.to_be_bytes())
    }

    fn serialize_u128(self, number: u128) -> Result {
        self.serialize_bytes(&number.to_be_bytes())
    }

    fn serialize_f32(self, number: f32) -> Result {
        self.check_finite(number.into());
        encode::write_f32(&mut self.out, number).map_err(Error::custom)
    }

    fn serialize_f64(self, number: f64) -> Result {
        self.check_finite(number);
        // Processors differ in the sign of a NaN that they compute.
        let is_any_nan = self.is_digest && number.is_nan();
        let number = if is_any_nan { f64::NAN } else { number };
        encode::write_f64(&mut self.out, number).map_err(Error::custom)
    }

    fn serialize_char(self, character: char) -> Result {
        self.serialize_str(character.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, text: &str) -> Result {
        length(text.len())?;
        encode::write_str(&mut self.out, text).map_err(Error::custom)
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result {
        length(bytes.len())?;
        encode::write_bin(&mut self.out, bytes).map_err(Error::custom)
    }

    fn serialize_none(self) -> Result {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        let start = self.bytes().len();
        value.serialize(&mut *self)?;
        self.mark_some(start);
        Ok(())
    }

    fn serialize_unit(self) -> Result {
        self.bytes().push(NIL);
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        self.header(Collection::List, 0)
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Result {
        value.serialize(self.variant(variant)?)
    }

    /// Treats the sequence as a set. Only the collections of the standard library are known to be
    /// lists, and they call [`Self::collect_seq`] instead.
    fn serialize_seq(self, count: Option<usize>) -> Result<Items<'a>> {
        self.begin(Collection::Set, count)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result {
        let collection = if self.is_digest && !is_list(type_name::<I>()) {
            Collection::Set
        } else {
            Collection::List
        };
        let mut items = items.into_iter();
        let (least, most) = items.size_hint();
        let mut written = self.begin(collection, most.filter(|most| *most == least))?;
        items.try_for_each(|item| written.item(&item))?;
        written.finish()
    }

    fn serialize_tuple(self, count: usize) -> Result<Items<'a>> {
        self.begin(Collection::List, Some(count))
    }

    fn serialize_tuple_struct(self, _: &str, count: usize) -> Result<Items<'a>> {
        self.serialize_tuple(count)
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        count: usize,
    ) -> Result<Items<'a>> {
        self.variant(variant)?.serialize_tuple(count)
    }

    fn serialize_map(self, count: Option<usize>) -> Result<Items<'a>> {
        self.begin(Collection::Map, count)
    }

    fn serialize_struct(self, _: &str, count: usize) -> Result<Items<'a>> {
        self.begin(Collection::Struct, Some(count))
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        count: usize,
    ) -> Result<Items<'a>> {
        self.variant(variant)?
            .begin(Collection::Struct, Some(count))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// Implements one of serde's traits for collections.
macro_rules! collection {
    ($name:ident: $($method:ident($($key:ident)?) = $write:ident),+) => {
        impl ser::$name for Items<'_> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self,
                $($key: &'static str,)? value: &T) -> Result {
                self.$write($($key,)? value)
            })+

            fn end(self) -> Result {
                self.finish()
            }
        }
    };
}

collection!(SerializeSeq: serialize_element() = item);
collection!(SerializeTuple: serialize_element() = item);
collection!(SerializeTupleStruct: serialize_field() = item);
collection!(SerializeTupleVariant: serialize_field() = item);
collection!(SerializeMap: serialize_key() = key, serialize_value() = item);
collection!(SerializeStruct: serialize_field(name) = field);
collection!(SerializeStructVariant: serialize_field(name) = field);
