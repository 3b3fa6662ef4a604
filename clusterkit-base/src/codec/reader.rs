//! [`Reader`]: a MessagePack deserializer that accepts only the kind of value that a type asks for.
//!
//! `rmp_serde` offers every kind of value to every type, so each type compiles the whole parser and
//! all methods of its visitor. Here the parser, [`Reader::token`], is compiled once.
//! `check_own_golden` compares the two deserializers.

use serde::de::value::Error;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};

/// The maximum nesting depth of lists and maps. The limit prevents a stack overflow.
pub(super) const DEPTH_MAX: usize = 128;

pub(super) const NIL: u8 = 0xc0;

/// Stands for `Some` before a value that would read as `None`. MessagePack does not use this byte.
pub(super) const SOME: u8 = 0xc1;

type Result<T> = std::result::Result<T, Error>;

/// A deserializer for the MessagePack in a record.
#[derive(Debug)]
pub struct Reader<'de> {
    pub(super) rest: &'de [u8],
    /// The items left in the innermost list or map.
    left: usize,
    depth: usize,
}

/// A scalar, or the beginning of a list or map with its length.
pub(super) enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    List(usize),
    Map(usize),
}

impl<'de> Reader<'de> {
    /// Begins to read `rest`, which follows the version byte.
    #[must_use]
    pub const fn new(rest: &'de [u8]) -> Self {
        Self {
            rest,
            left: 0,
            depth: 0,
        }
    }

    fn take(&mut self, length: usize) -> Result<&'de [u8]> {
        self.rest
            .split_off(..length)
            .ok_or_else(|| expected("more bytes"))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(Error::custom)
    }

    /// Reads a big-endian number that is `2^power` bytes long.
    fn number(&mut self, power: u8) -> Result<u64> {
        let bytes = self.take(1 << power)?.iter();
        Ok(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn length(&mut self, power: u8) -> Result<usize> {
        self.number(power)?.try_into().map_err(Error::custom)
    }

    fn text(&mut self, length: usize) -> Result<Token<'de>> {
        str::from_utf8(self.take(length)?)
            .map(Token::Text)
            .map_err(Error::custom)
    }

    /// Skips the next byte if it is [`SOME`].
    fn take_some(&mut self) -> bool {
        let rest = self.rest.strip_prefix(&[SOME]);
        rest.map(|rest| self.rest = rest).is_some()
    }

    #[inline(never)]
    pub(super) fn token(&mut self) -> Result<Token<'de>> {
        while self.take_some() {}
        let [marker] = self.array()?;
        Ok(match marker {
            0x00..=0x7f => Token::Unsigned(marker.into()),
            0x80..=0x8f => Token::Map((marker - 0x80).into()),
            0x90..=0x9f => Token::List((marker - 0x90).into()),
            0xa0..=0xbf => self.text((marker - 0xa0).into())?,
            NIL => Token::Nil,
            0xc2 | 0xc3 => Token::Bool(marker == 0xc3),
            0xc4..=0xc6 => Token::Bytes(
                self.length(marker - 0xc4)
                    .and_then(|length| self.take(length))?,
            ),
            0xca => Token::Float(f32::from_be_bytes(self.array()?).into()),
            0xcb => Token::Float(f64::from_be_bytes(self.array()?)),
            0xcc..=0xcf => Token::Unsigned(self.number(marker - 0xcc)?),
            0xd0..=0xd3 => {
                let unused = 64 - (8 << (marker - 0xd0));
                Token::Signed((self.number(marker - 0xd0)? << unused).cast_signed() >> unused)
            }
            0xd9..=0xdb => self
                .length(marker - 0xd9)
                .and_then(|length| self.text(length))?,
            0xdc | 0xdd => Token::List(self.length(marker - 0xdb)?),
            0xde | 0xdf => Token::Map(self.length(marker - 0xdd)?),
            0xe0..=0xff => Token::Signed(marker.cast_signed().into()),
            _ => return Err(expected("no extension")),
        })
    }

    /// Counts the next value as an item of the innermost list or map.
    fn item(&mut self) -> Result<&mut Self> {
        self.left = self
            .left
            .checked_sub(1)
            .ok_or_else(|| expected("another item"))?;
        Ok(self)
    }

    /// Calls `visit` to read the next `length` items, and fails unless it reads all of them.
    fn within<T>(
        &mut self,
        length: usize,
        visit: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        if self.depth == DEPTH_MAX {
            return Err(expected("less nesting"));
        }
        let outer = std::mem::replace(&mut self.left, length);
        self.depth += 1;
        let value = visit(self);
        self.depth -= 1;
        if std::mem::replace(&mut self.left, outer) == 0 || value.is_err() {
            value
        } else {
            Err(expected("fewer items"))
        }
    }
}

#[cold]
#[inline(never)]
fn expected(what: &str) -> Error {
    Error::custom(format_args!("expected {what}"))
}

/// Defines methods of `Deserializer` that accept one kind of token.
macro_rules! expect {
    ($what:literal: $($method:ident($($unused:ty),*))+, |$this:ident, $visitor:ident| $token:pat =>
        $visit:expr) => {$(
        fn $method<V: Visitor<'de>>($this, $(_: $unused,)* $visitor: V) -> Result<V::Value> {
            match $this.token()? {
                $token => $visit,
                _ => Err(expected($what)),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Reader<'de> {
    type Error = Error;

    expect!("a number": deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64(),
        |self, visitor| Token::Unsigned(content) => visitor.visit_u64(content));
    expect!("16 bytes": deserialize_u128(),
        |self, visitor| Token::Bytes(content) =>
            visitor.visit_u128(u128::from_be_bytes(Reader::new(content).array()?)));
    expect!("16 bytes": deserialize_i128(),
        |self, visitor| Token::Bytes(content) =>
            visitor.visit_i128(i128::from_be_bytes(Reader::new(content).array()?)));
    expect!("a text": deserialize_str() deserialize_string() deserialize_identifier(),
        |self, visitor| Token::Text(content) => visitor.visit_borrowed_str(content));
    expect!("a unit": deserialize_unit() deserialize_unit_struct(&str),
        |self, visitor| Token::Nil | Token::List(0) => visitor.visit_unit());
    expect!("a list": deserialize_seq() deserialize_tuple(usize) deserialize_tuple_struct(&str,
        usize),
        |self, visitor| Token::List(length) =>
            self.within(length, |reader| visitor.visit_seq(reader)));
    expect!("a map": deserialize_map() deserialize_struct(&str, &[&str]),
        |self, visitor| Token::Map(length) =>
            self.within(length, |reader| visitor.visit_map(reader)));

    serde::forward_to_deserialize_any!(bool i8 i16 i32 i64 f32 f64 char bytes byte_buf ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.take_some() {
            return self.within(0, |reader| visitor.visit_some(reader));
        }
        match self.token()? {
            Token::Nil => visitor.visit_unit(),
            Token::Bool(content) => visitor.visit_bool(content),
            Token::Unsigned(content) => visitor.visit_u64(content),
            Token::Signed(content) => visitor.visit_i64(content),
            Token::Float(content) => visitor.visit_f64(content),
            Token::Text(content) => visitor.visit_borrowed_str(content),
            Token::Bytes(content) => visitor.visit_borrowed_bytes(content),
            Token::List(length) => self.within(length, |reader| visitor.visit_seq(reader)),
            Token::Map(length) => self.within(length, |reader| visitor.visit_map(reader)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let [NIL, rest @ ..] = self.rest else {
            self.take_some();
            return visitor.visit_some(self);
        };
        self.rest = rest;
        visitor.visit_none()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value> {
        // A variant without content is only its name. Any other one is a map with one entry.
        let has_content = self
            .rest
            .strip_prefix(b"\x81")
            .map(|rest| self.rest = rest)
            .is_some();
        self.within(has_content.into(), |reader| visitor.visit_enum(reader))
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> SeqAccess<'de> for Reader<'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        match self.left {
            0 => Ok(None),
            _ => seed.deserialize(self.item()?).map(Some),
        }
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.left.min(self.rest.len()))
    }
}

impl<'de> MapAccess<'de> for Reader<'de> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(self)
    }
}

impl<'de> EnumAccess<'de> for &mut Reader<'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self)> {
        Ok((seed.deserialize(&mut *self)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Reader<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        self.next_element::<()>().map(drop)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.item()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.item()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value> {
        self.item()?.deserialize_map(visitor)
    }
}
