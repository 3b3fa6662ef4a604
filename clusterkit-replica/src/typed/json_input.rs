//! Parses the JSON body of a call, for `json`. An input arrives unchanged, or is refused with the
//! name of its field.
//!
//! serde buffers the content of tagged enums and flattened structs, so no wrapper around the parser
//! sees what it ignores there. The parsed input is therefore printed as JSON again. A member that
//! is missing from that output may still have been read, under an alias for example. It counts as
//! ignored only if replacing its value with nonsense gives the same input.

use std::collections::{BTreeMap, BTreeSet};

use clusterkit_base::codec::value;
use clusterkit_http::api::{Problem, ProblemCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const NONSENSE: &str = r#"{"\u0001":[{}]}"#;

/// The maximum number of members that are probed. Each probe parses the body once more.
const PROBES_MAX: usize = 64;

/// The deepest nesting that serde_json parses.
const DEPTH_MAX: usize = 128;

/// A member of an object.
struct Member<'a, 'p> {
    /// Its place, such as `items[2].price`.
    path: &'p str,
    /// A hash of the keys that lead to the member. Array indexes are left out, because parsing into
    /// a set changes them.
    keys: u64,
    /// A hash of its own key, its depth and the size of its object. That mostly tells the fields of
    /// different types apart.
    field: u64,
    value: &'a str,
}

/// Parses `body` as the input of a call. An empty body stands for an input without fields. An
/// unknown field is refused, because its sender may be a later build.
pub(super) fn parse<T: Serialize + DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    let refuse = |message: String| Problem::new(ProblemCode::BadJson, message);
    let body = str::from_utf8(body.trim_ascii()).map_err(|error| {
        refuse(format!(
            "the body is not the expected JSON document: {error}"
        ))
    })?;
    let parsed = match body {
        "" | "{}" => read("null").or_else(|_| read("{}")),
        body => read(body),
    };
    let input: T = parsed.map_err(|(path, error)| refuse(describe_error(body, &path, &error)))?;
    if value::non_finite(&input).is_some() {
        return Err(refuse(format!(
            "a number is too large for its `f32`, whose limit is {:e}",
            f32::MAX
        )));
    }
    let digest = |input: &T| {
        value::digest("the input", input)
            .ok()
            .map(|digest| digest.hash)
    };
    let is_same = |probe: &str| read(probe).is_ok_and(|other| digest(&other) == digest(&input));
    let again = serde_json::to_string(&input).unwrap_or_default();
    match ignored_member(body, &again, &is_same) {
        None => Ok(input),
        Some(path) => Err(refuse(format!(
            "the build of this node does not know the field `{}`",
            path.escape_debug()
        ))),
    }
}

/// An error comes with the path at which the parser has noticed it, which is empty for the whole
/// document.
fn read<T: DeserializeOwned>(body: &str) -> Result<T, (String, serde_json::Error)> {
    let mut reader = serde_json::Deserializer::from_str(body);
    let input = serde_path_to_error::deserialize(&mut reader).map_err(|error| {
        let path = error.path().iter().next().map(|_| error.path().to_string());
        (path.unwrap_or_default(), error.into_inner())
    })?;
    reader.end().map_err(|error| (String::new(), error))?;
    Ok(input)
}

fn describe_error(body: &str, path: &str, error: &serde_json::Error) -> String {
    if body.is_empty() {
        return String::from("the body is empty, must be the input of the call as JSON");
    }
    // For content that serde has buffered, the path stops before the faulty field. The error quotes
    // the faulty value, though, so search for that value.
    let message = error.to_string();
    let mut quoted = None;
    visit_members(body, &mut |member| {
        let shown = match member.value.as_bytes()[0] {
            b'{' => String::from(": map,"),
            b'[' => String::from(": sequence,"),
            b'n' => String::from(": null,"),
            b'"' => format!(" string {},", member.value),
            _ => format!(" `{}`,", member.value),
        };
        if quoted.is_none() && member.path.starts_with(path) && message.contains(&shown) {
            quoted = Some(member.path.to_owned());
        }
    });
    match quoted.as_deref().unwrap_or(path) {
        "" => format!("the body is not the expected JSON document: {message}"),
        field => format!(
            "the body is not the expected JSON document: field `{}`: {message}",
            field.escape_debug()
        ),
    }
}

/// Returns the path of a member of `body` that its type ignores. `again` is the parsed input,
/// printed again.
fn ignored_member(body: &str, again: &str, is_same: &dyn Fn(&str) -> bool) -> Option<String> {
    if body == again {
        return None;
    }
    let mut missing = BTreeMap::<u64, isize>::new();
    for (document, step) in [(body, 1), (again, -1)] {
        visit_members(document, &mut |member| {
            *missing.entry(member.keys).or_default() += step
        });
    }
    missing.retain(|_, count| *count > 0);
    if missing.is_empty() {
        return None;
    }
    let mut tried = BTreeSet::new();
    let mut found = None;
    visit_members(body, &mut |member| {
        if found.is_none()
            && missing.contains_key(&member.keys)
            && tried.len() < PROBES_MAX
            && tried.insert(member.field)
        {
            let start = member.value.as_ptr().addr() - body.as_ptr().addr();
            let probe = [
                &body[..start],
                NONSENSE,
                &body[start + member.value.len()..],
            ]
            .concat();
            found = if is_same(&probe) {
                Some(member.path.to_owned())
            } else {
                None
            };
        }
    });
    found
}

/// Visits the members of all objects in `document`. Each member is visited before the members that
/// are nested in its value.
fn visit_members<'a>(document: &'a str, visit: &mut dyn FnMut(Member<'a, '_>)) {
    walk(document, &mut String::new(), 0, 0, visit);
}

fn walk<'a>(
    value: &'a str,
    path: &mut String,
    keys: u64,
    depth: usize,
    visit: &mut dyn FnMut(Member<'a, '_>),
) {
    let length = path.len();
    if depth == DEPTH_MAX || !value.ends_with(['}', ']']) || !value.contains('{') {
        return;
    }
    if let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(value) {
        for (index, element) in elements.into_iter().enumerate() {
            path.extend(["[", &index.to_string(), "]"]);
            walk(element.get(), path, keys, depth + 1, visit);
            path.truncate(length);
        }
    } else if let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(value) {
        let place = (members.len() * DEPTH_MAX + depth) as u64;
        for (key, value) in members {
            path.extend([if length == 0 { "" } else { "." }, &key]);
            let keys = xxh3_64_with_seed(key.as_bytes(), keys);
            let field = xxh3_64_with_seed(key.as_bytes(), place);
            let value = value.get();
            visit(Member {
                path,
                keys,
                field,
                value,
            });
            walk(value, path, keys, depth + 1, visit);
            path.truncate(length);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Line {
        #[serde(alias = "cost")]
        price: f32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<serde_json::Value>,
    }

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Order { lines: Vec<Line> },
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Input {
        Plain(u128, Line),
        Tagged(Tagged),
        Flat {
            name: String,
            #[serde(flatten)]
            line: Line,
        },
    }

    #[test]
    fn a_refusal_names_its_field_also_where_serde_buffers() {
        let plain = format!(r#"{{"Plain": [{}, LINE]}}"#, u128::MAX);
        for (template, path) in [
            (&*plain, "Plain[1]"),
            (
                r#"{"Tagged": {"lines": [{"price": 1}, LINE], "type": "Order"}}"#,
                "Tagged.lines[1]",
            ),
            (r#"{"Flat": LINE}"#, "Flat"),
        ] {
            let refusal = |members: &str| {
                let name = if path == "Flat" {
                    r#", "name": "a""#
                } else {
                    ""
                };
                let body = template.replace("LINE", &format!("{{{members}{name}}}"));
                parse::<Input>(body.as_bytes())
                    .err()
                    .map(|problem| problem.message)
            };
            assert_eq!(refusal(r#""cost": 2, "note": null"#), None);
            for (members, field) in [
                (r#""price": 2, "nota": null"#, "nota"),
                (r#""price": "2""#, "price"),
                (r#""price": null"#, "price"),
                (r#""price": true"#, "price"),
            ] {
                let message = refusal(members).unwrap();
                assert!(
                    message.contains(&format!("field `{path}.{field}`")),
                    "{message}"
                );
            }
            assert!(refusal(r#""price": 1e39"#).is_some());
        }
    }

    #[test]
    fn a_float_keeps_its_last_digit() {
        let parsed = parse::<f64>(b"94.95886283158103").unwrap();
        assert_eq!(parsed.to_string(), "94.95886283158103");
    }
}
