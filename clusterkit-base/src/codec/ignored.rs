//! Finds a field of a record that a type ignores when it is decoded.
//!
//! A wrapper around the deserializer would miss the fields of tagged enums and flattened structs,
//! which serde buffers. So the decoded value is encoded again. A field that is missing from the
//! result may still have been read, under an alias for example. It was ignored only if the record
//! also decodes when the field's value is replaced with nonsense.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::reader::{DEPTH_MAX, Reader, Token};

/// A value that no ordinary type accepts: a map whose key is a list.
pub(super) const NONSENSE: &[u8] = b"\x81\x91\xc0\xc0";

/// The maximum number of fields that are probed. Each probe decodes the record once.
pub(super) const PROBES_MAX: usize = 64;

struct Field<'a> {
    name: &'a str,
    /// The field's depth, its index in its map, and the length of that map. These usually
    /// distinguish structs that have fields of the same name.
    place: [usize; 3],
    value: Range<usize>,
}

/// Returns a field of `record` that decoding ignores, except for the `removed` fields and the
/// fields nested in them. `again` is `record` decoded and encoded again, and `decodes` tells
/// whether the type accepts a record.
pub fn ignored_field<'a>(
    record: &'a [u8],
    again: &[u8],
    removed: &[String],
    decodes: fn(&[u8]) -> bool,
) -> Option<&'a str> {
    if record == again {
        return None;
    }
    let missing = count_missing(record, again)?;
    // Where each outermost removed value begins and ends.
    let mut exempt = BTreeMap::new();
    if !removed.is_empty() {
        visit_fields(record, &mut |field| {
            if missing[field.name] > 0 && removed.iter().any(|name| name == field.name) {
                exempt.split_off(&field.value.start);
                exempt.insert(field.value.start, field.value.end);
            }
        })?;
    }
    let is_exempt = |at: usize| {
        exempt
            .range(..=at)
            .next_back()
            .is_some_and(|(_, end)| at < *end)
    };
    let mut tried = BTreeSet::new();
    let mut found = None;
    visit_fields(record, &mut |Field { name, place, value }| {
        let is_suspect = missing[name] > 0
            && !is_exempt(value.start)
            && tried.len() < PROBES_MAX
            && tried.insert((name, place));
        // A field is visited after the fields nested in it, so the outermost ignored field is the
        // one reported.
        if is_suspect && decodes(&[&record[..value.start], NONSENSE, &record[value.end..]].concat())
        {
            found = Some(name);
        }
    })?;
    found
}

/// Returns whether `record` and `again`, its re-encoded value, differ in their fields or in the
/// widths of their values. If so, a different type has written `record`.
#[must_use]
pub fn has_other_fields(record: &[u8], again: &[u8]) -> bool {
    record != again
        && (record.len() != again.len()
            || count_missing(record, again)
                .is_some_and(|missing| missing.values().any(|count| *count != 0)))
}

/// Returns, for each field name, how many more times it occurs in `record` than in `again`.
fn count_missing<'a>(record: &'a [u8], again: &'a [u8]) -> Option<BTreeMap<&'a str, isize>> {
    let mut missing = BTreeMap::new();
    for (bytes, step) in [(record, 1), (again, -1)] {
        visit_fields(bytes, &mut |field| {
            *missing.entry(field.name).or_default() += step;
        })?;
    }
    Some(missing)
}

fn visit_fields<'a>(record: &'a [u8], visit: &mut dyn FnMut(Field<'a>)) -> Option<()> {
    walk(&mut Reader::new(record.get(1..)?), record.len(), 0, visit).map(drop)
}

/// Reads one value of a record with `length` bytes, and returns its first token.
fn walk<'a>(
    reader: &mut Reader<'a>,
    length: usize,
    depth: usize,
    visit: &mut dyn FnMut(Field<'a>),
) -> Option<Token<'a>> {
    let token = reader.token().ok().filter(|_| depth < DEPTH_MAX)?;
    match token {
        Token::List(count) => {
            for _ in 0..count {
                walk(reader, length, depth + 1, visit)?;
            }
        }
        Token::Map(count) => {
            for index in 0..count {
                let key = walk(reader, length, depth + 1, visit)?;
                let start = length - reader.rest.len();
                walk(reader, length, depth + 1, visit)?;
                if let Token::Text(name) = key {
                    visit(Field {
                        name,
                        place: [depth, index, count],
                        value: start..length - reader.rest.len(),
                    });
                }
            }
        }
        _ => {}
    }
    Some(token)
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::codec::{decode, encode};

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Op {
        Pay {
            #[serde(default, alias = "memo")]
            note: String,
            #[serde(default, skip_serializing, rename = "retired")]
            _retired: String,
        },
    }

    #[test]
    fn only_a_field_that_the_type_does_not_read_is_found() {
        for (field, is_ignored) in [
            ("note", false),
            ("memo", false),
            ("retired", false),
            ("tip", true),
        ] {
            let record = encode("op", &BTreeMap::from([("type", "Pay"), (field, "text")])).unwrap();
            let again = encode("op", &decode::<Op>("op", &record).unwrap()).unwrap();
            let found = ignored_field(&record, &again, &[], |bytes| {
                decode::<Op>("op", bytes).is_ok()
            });
            assert_eq!(found, is_ignored.then_some(field));
            assert_eq!(has_other_fields(&record, &again), field != "note");
        }
    }

    #[test]
    fn a_removed_field_is_ignored_with_all_that_it_contains() {
        let stored = serde_json::json!({"type": "Pay", "card": {"number": 1}, "tip": 2});
        let record = encode("op", &stored).unwrap();
        let again = encode("op", &decode::<Op>("op", &record).unwrap()).unwrap();
        let found = |removed: &[String]| {
            ignored_field(&record, &again, removed, |bytes| {
                decode::<Op>("op", bytes).is_ok()
            })
        };
        assert_eq!(found(&["tip".into()]), Some("card"));
        assert_eq!(found(&["card".into()]), Some("tip"));
        assert_eq!(found(&["card".into(), "tip".into()]), None);
    }
}
