//! Records that are encoded as a list of their fields, without field names.
//!
//! Used for records of which a snapshot holds thousands, where the names would take most of the
//! space. New fields are added at the end only. A reader ignores additional fields that it does not
//! know, and uses the default value for a missing field.

use serde::Deserialize;
use serde::de::{Error, SeqAccess};

/// Implements `Serialize` and `Deserialize` for the struct `$name`. The macro lists all fields in
/// the order of their encoding. Fields after `later` are absent in older records and then get their
/// default. In human-readable formats, like JSON, the fields keep their names.
macro_rules! row {
    ($name:ident $(<$of:ident>)? { $($field:ident),+ } $(later { $($later:ident),+ })?) => {
        impl $(<$of: serde::Serialize>)? serde::Serialize for $name $(<$of>)? {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    use serde::ser::SerializeMap;
                    let mut named = serializer.serialize_map(None)?;
                    $(named.serialize_entry(stringify!($field), &self.$field)?;)+
                    $($(named.serialize_entry(stringify!($later), &self.$later)?;)+)?
                    return named.end();
                }
                let list = ($(&self.$field,)+ $($(&self.$later,)+)?);
                serde::Serialize::serialize(&list, serializer)
            }
        }

        impl<'de $(, $of: serde::Deserialize<'de>)?> serde::Deserialize<'de> for $name $(<$of>)? {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Row<T>(core::marker::PhantomData<T>);

                impl<'de $(, $of: serde::Deserialize<'de>)?> serde::de::Visitor<'de>
                    for Row<$name $(<$of>)?>
                {
                    type Value = $name $(<$of>)?;

                    fn expecting(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
                        f.write_str(concat!("the fields of ", stringify!($name)))
                    }

                    fn visit_seq<A: serde::de::SeqAccess<'de>>(
                        self,
                        mut row: A,
                    ) -> Result<Self::Value, A::Error> {
                        let value = $name {
                            $($field: crate::row::first(&mut row, stringify!($field))?,)+
                            $($($later: row.next_element()?.unwrap_or_default(),)+)?
                        };
                        while row.next_element::<serde::de::IgnoredAny>()?.is_some() {}
                        Ok(value)
                    }

                    fn visit_map<A: serde::de::MapAccess<'de>>(
                        self,
                        mut named: A,
                    ) -> Result<Self::Value, A::Error> {
                        use serde::de::Error;
                        $(let mut $field = None;)+
                        $($(let mut $later = None;)+)?
                        while let Some(name) = named.next_key::<alloc::string::String>()? {
                            match name.as_str() {
                                $(stringify!($field) => $field = Some(named.next_value()?),)+
                                $($(stringify!($later) => $later = Some(named.next_value()?),)+)?
                                _ => drop(named.next_value::<serde::de::IgnoredAny>()?),
                            }
                        }
                        let missing = A::Error::missing_field;
                        Ok($name {
                            $($field: $field.ok_or_else(|| missing(stringify!($field)))?,)+
                            $($($later: $later.unwrap_or_default(),)+)?
                        })
                    }
                }

                deserializer.deserialize_any(Row(core::marker::PhantomData))
            }
        }
    };
}

pub(crate) use row;

/// Reads a field that every record has.
pub(crate) fn first<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(
    row: &mut A,
    field: &'static str,
) -> Result<T, A::Error> {
    row.next_element()?
        .ok_or_else(|| A::Error::missing_field(field))
}

#[cfg(test)]
mod tests {
    use alloc::string::{String, ToString};
    use alloc::vec::Vec;

    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq)]
    struct Old {
        number: u32,
        text: String,
    }

    #[derive(Debug, PartialEq)]
    struct New {
        number: u32,
        text: String,
        more: Vec<u8>,
        least: Option<u64>,
    }

    row!(Old { number, text });
    row!(New { number, text } later { more, least });

    fn through<'a, A: Serialize, B: Deserialize<'a>>(
        value: &A,
        bytes: &'a mut Vec<u8>,
    ) -> Result<B, rmp_serde::decode::Error> {
        *bytes = rmp_serde::to_vec_named(value).unwrap();
        rmp_serde::from_slice(bytes)
    }

    #[test]
    fn builds_before_and_after_a_new_field_read_each_other() {
        let number = 7;
        let text = String::from("seven");
        let more = alloc::vec![1, 2];
        let least = Some(3);
        let old = Old {
            number,
            text: text.clone(),
        };
        let new = New {
            number,
            text,
            more,
            least,
        };
        let mut bytes = Vec::new();
        assert_eq!(through::<_, Old>(&new, &mut bytes).unwrap(), old);
        let read: New = through(&old, &mut bytes).unwrap();
        assert_eq!(
            (read.number, &read.more, read.least),
            (7, &Vec::new(), None)
        );
        assert_eq!(through::<_, New>(&new, &mut bytes).unwrap(), new);
        let error = through::<_, New>(&[7], &mut bytes).unwrap_err();
        assert_eq!(error.to_string(), "missing field `text`");
        let document = r#"{"number":7,"text":"seven","more":[],"least":null}"#;
        assert_eq!(serde_json::to_string(&read).unwrap(), document);
        assert_eq!(serde_json::from_str::<New>(document).unwrap(), read);
    }
}
