//! Finds a value in a record that is changed by decoding the record into a type. The module
//! `ignored` finds the fields that decoding drops.
//!
//! An application may convert values on purpose, with an alias for example. So only two changes are
//! reported, both of which lose information: a number is rounded, or a name decodes to the same
//! value as a nonsense name does, as with `#[serde(other)]`.

use std::collections::BTreeSet;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::ignored::{NONSENSE, PROBES_MAX};
use super::reader::{DEPTH_MAX, Reader, Token};

/// An encoded string that is not the name of any variant.
const NONSENSE_NAME: &[u8] = b"\xa3\x01?\x02";

/// An `f32` represents all integers up to this one.
const EXACT_MAX: u64 = 1 << f32::MANTISSA_DIGITS;

/// A value, or a key of a map.
struct Item<'a> {
    /// A hash of the keys that lead to the item. Positions in lists are left out, because a
    /// `HashSet` changes them.
    path: u64,
    token: Token<'a>,
    bytes: Range<usize>,
    /// For a key, where its value ends.
    entry_end: Option<usize>,
}

/// Describes a value of `record` that decoding changes, if there is one. `recode` decodes a record
/// and encodes it again, and `again` is its result for `record`.
pub fn changed_value(
    record: &[u8],
    again: &[u8],
    recode: fn(&[u8]) -> Option<Vec<u8>>,
) -> Option<String> {
    if record == again {
        return None;
    }
    let values = |record: &[u8]| Some(fingerprint(record)?.values);
    let meaning = values(again)?;
    if values(record)? == meaning {
        return None;
    }
    let mut kept = BTreeSet::new();
    visit_items(again, &mut |item| {
        kept.insert(item.path);
        match item.token {
            Token::Text(text) => kept.insert(xxh3_64_with_seed(text.as_bytes(), item.path)),
            Token::Float(number) => kept.insert(hash_float(number, item.path)),
            Token::Unsigned(EXACT_MAX..) | Token::Signed(_) => {
                kept.insert(xxh3_64_with_seed(&again[item.bytes], item.path))
            }
            _ => false,
        };
    })?;
    let probe = |bytes: Range<usize>, nonsense: &[&[u8]]| {
        recode(
            &[
                &record[..bytes.start],
                &nonsense.concat(),
                &record[bytes.end..],
            ]
            .concat(),
        )
    };
    let falls_back = |item: &Item<'_>| {
        let ignored = match item.entry_end {
            Some(end) => probe(item.bytes.start..end, &[NONSENSE_NAME, NONSENSE]),
            None => probe(item.bytes.clone(), &[NONSENSE]),
        };
        ignored.is_none()
            && probe(item.bytes.clone(), &[NONSENSE_NAME])
                .is_some_and(|other| values(&other) == Some(meaning))
    };
    let mut tried = BTreeSet::new();
    let mut found = None;
    visit_items(record, &mut |item| {
        if found.is_some() || !kept.contains(&item.path) {
            return;
        }
        found = if let Token::Text(name) = item.token {
            let is_lost = !kept.contains(&xxh3_64_with_seed(name.as_bytes(), item.path));
            if is_lost && tried.len() < PROBES_MAX && tried.insert(name) && falls_back(&item) {
                Some(format!(
                    "this build would replace the unknown variant `{}`",
                    name.escape_debug()
                ))
            } else {
                None
            }
        } else if kept.contains(&xxh3_64_with_seed(&record[item.bytes], item.path)) {
            // The integer is unchanged, so a similar float in its tuple is another value.
            None
        } else {
            rounding(&item.token, |number| {
                kept.contains(&hash_float(number, item.path))
            })
        };
    })?;
    found
}

/// Describes how the number `token` was rounded. `is_kept` tells whether the re-encoded record has
/// a given float at the same path.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    reason = "serde rounds in this way"
)]
fn rounding(token: &Token<'_>, is_kept: impl Fn(f64) -> bool) -> Option<String> {
    let integer = match *token {
        Token::Float(number) => {
            let rounded = f64::from(number as f32);
            return if !number.is_nan() && !is_kept(number) && is_kept(rounded) {
                Some(format!("this build would round {number} to {rounded}"))
            } else {
                None
            };
        }
        Token::Unsigned(number) if number > EXACT_MAX => i128::from(number),
        Token::Signed(number) if number.unsigned_abs() > EXACT_MAX => i128::from(number),
        _ => return None,
    };
    let rounded = [integer as f64, f64::from(integer as f32)]
        .into_iter()
        .find(|rounded| is_kept(*rounded))?;
    if rounded as i128 != integer {
        Some(format!("this build would round {integer} to {rounded}"))
    } else {
        None
    }
}

fn hash_float(number: f64, path: u64) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), !path)
}

/// Two hashes of a record, which ignore the order in its maps and lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fingerprint {
    /// Covers every value, and the keys that lead to it.
    pub values: u64,
    /// Covers only the number of fields in each struct. The map with one entry that encodes a
    /// variant does not count.
    pub shape: u64,
}

/// Returns the fingerprint of `record`, or `None` if it is malformed.
#[must_use]
pub fn fingerprint(record: &[u8]) -> Option<Fingerprint> {
    let mut sums = Fingerprint::default();
    visit_items(record, &mut |item| {
        let (sum, hashed) = match item.token {
            Token::List(_) | Token::Map(..=1) => return,
            Token::Map(count) => (&mut sums.shape, &(count as u64).to_le_bytes()[..]),
            _ => (&mut sums.values, &record[item.bytes]),
        };
        *sum = sum.wrapping_add(xxh3_64_with_seed(hashed, item.path));
    })?;
    Some(sums)
}

fn visit_items<'a>(record: &'a [u8], visit: &mut dyn FnMut(Item<'a>)) -> Option<()> {
    let reader = Reader::new(record.get(1..)?);
    let whole = Walk {
        record,
        reader,
        visit,
    }
    .item(0, 0)?;
    visit(whole);
    Some(())
}

struct Walk<'a, 'v> {
    record: &'a [u8],
    reader: Reader<'a>,
    visit: &'v mut dyn FnMut(Item<'a>),
}

impl<'a> Walk<'a, '_> {
    const fn offset(&self) -> usize {
        self.record.len() - self.reader.rest.len()
    }

    /// Reads the next item, and visits the items nested in it.
    fn item(&mut self, path: u64, depth: usize) -> Option<Item<'a>> {
        let start = self.offset();
        let token = self.reader.token().ok().filter(|_| depth < DEPTH_MAX)?;
        match token {
            Token::List(count) => {
                for _ in 0..count {
                    let element = self.item(path, depth + 1)?;
                    (self.visit)(element);
                }
            }
            Token::Map(count) => {
                for _ in 0..count {
                    let mut key = self.item(path, depth + 1)?;
                    let below = xxh3_64_with_seed(&self.record[key.bytes.clone()], path);
                    let value = self.item(below, depth + 1)?;
                    key.entry_end = Some(value.bytes.end);
                    (self.visit)(key);
                    (self.visit)(value);
                }
            }
            _ => {}
        }
        Some(Item {
            path,
            token,
            bytes: start..self.offset(),
            entry_end: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::codec::{decode, encode};

    #[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    enum Plan {
        #[default]
        #[serde(alias = "Gratis")]
        Free,
        #[serde(other)]
        Unknown,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        #[serde(other)]
        Unknown,
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Account {
        plan: Plan,
        #[serde(alias = "memo")]
        note: String,
        #[serde(skip_serializing, rename = "retired")]
        _retired: String,
        #[serde(skip_deserializing)]
        derived: String,
    }

    fn changes<T: Serialize + DeserializeOwned>(written: impl Serialize) -> bool {
        let recode = |bytes: &[u8]| encode("op", &decode::<T>("op", bytes).ok()?).ok();
        let record = encode("op", &written).unwrap();
        changed_value(&record, &recode(&record).unwrap(), recode).is_some()
    }

    #[test]
    fn a_variant_that_falls_back_is_found_in_any_place() {
        assert!(changes::<Plan>("Team"));
        assert!(changes::<Vec<Plan>>(["Unknown", "Free", "Team"]));
        assert!(changes::<Account>(BTreeMap::from([("plan", "Team")])));
        assert!(changes::<Tagged>(BTreeMap::from([
            ("type", "Team"),
            ("size", "3")
        ])));
        assert!(changes::<BTreeMap<Plan, u8>>(BTreeMap::from([("Team", 1)])));
    }

    #[test]
    fn a_rounded_number_is_found() {
        assert!(changes::<f32>(1_234_567.89_f64));
        assert!(changes::<f32>(f64::MAX));
        assert!(changes::<f32>(EXACT_MAX + 1));
        assert!(changes::<f64>(i64::MIN + 1));
        assert!(!changes::<f32>(1.5_f64));
        assert!(!changes::<f64>(0.1_f32));
        assert!(!changes::<f64>(EXACT_MAX + 1));
    }

    #[test]
    fn an_integer_beside_a_similar_float_is_not_rounded() {
        let without_fields = BTreeMap::<String, String>::new();
        assert!(!changes::<(u64, f64, Account)>((
            20_000_001,
            2e7,
            without_fields
        )));
    }

    #[test]
    fn the_changes_that_the_manual_recommends_are_not_reported() {
        for field in ["plan", "memo", "retired", "derived", "tip"] {
            assert!(
                !changes::<Account>(BTreeMap::from([(field, "Gratis")])),
                "{field}"
            );
        }
        assert!(!changes::<BTreeSet<String>>(["b", "a"]));
    }
}
