//! Reads parameters, conditional headers and JSON bodies. Errors name the invalid field.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;

use clusterkit_base::input;
use clusterkit_core::id::Epoch;
use clusterkit_core::planted;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::query::escape_bytes;
use clusterkit_http::server::{Request, Response};
use serde::de::DeserializeOwned;

/// Rejects unknown parameters. Otherwise a misspelt `dry_run` would apply the change.
pub(super) fn check(request: &Request, known: &[&str]) -> Result<(), Problem> {
    let mut names = request.query().names();
    let Some(name) = names.find(|name| !known.contains(&&**name)) else {
        return Ok(());
    };
    let path = request.path();
    let method = request.method();
    let takes = match known {
        [] => String::from("no parameters"),
        known => known.join(", "),
    };
    let message = format!("the parameter `{name}` does not exist: {method} {path} takes {takes}");
    Err(Problem::new(ProblemCode::InvalidArgument, message))
}

/// Returns the parameter `name`, without white space and quotes around it.
pub(super) fn text(request: &Request, name: &str) -> Option<String> {
    let text = request.query().text(name)?;
    Some(input::clean(&text).to_owned())
}

/// Returns the name in `field` of a body, without white space and quotes around it.
pub(super) fn name<'a>(field: &str, text: &'a str) -> Result<&'a str, Problem> {
    input::value(text).map_err(|limit| Problem::invalid(field, text, limit))
}

/// Returns the parameter `name` without trimming it, because it is a key or a part of a key.
pub(super) fn key(request: &Request, name: &str) -> Result<Option<String>, Problem> {
    let key = request
        .query()
        .bytes(name)
        .map(String::from_utf8)
        .transpose();
    key.map_err(|error| {
        Problem::invalid(name, escape_bytes(error.as_bytes()), "UTF-8 when unescaped")
    })
}

/// Returns the number in the parameter `name`, or `default` if the parameter is missing. A number
/// of milliseconds (`*_ms`) may be a duration with a unit.
pub(super) fn number<T>(
    request: &Request,
    name: &str,
    default: T,
    range: &RangeInclusive<T>,
) -> Result<T, Problem>
where
    T: FromStr + PartialOrd + Display,
{
    let Some(text) = text(request, name) else {
        return Ok(default);
    };
    let digits = match input::duration(&text) {
        Ok(duration) if name.ends_with("_ms") => duration.as_millis().to_string(),
        _ => text.clone(),
    };
    digits
        .parse()
        .ok()
        .filter(|number| range.contains(number))
        .ok_or_else(|| out_of_range(name, &text, range))
}

/// Returns `number`, the value of the field `name`, if it is in `range`.
#[cfg(feature = "grpc")]
pub(super) fn within(
    name: &str,
    number: usize,
    range: &RangeInclusive<usize>,
) -> Result<usize, Problem> {
    if range.contains(&number) {
        Ok(number)
    } else {
        Err(out_of_range(name, number, range))
    }
}

fn out_of_range(name: &str, value: impl Display, range: &RangeInclusive<impl Display>) -> Problem {
    let limit = format!("a whole number from {} to {}", range.start(), range.end());
    Problem::invalid(name, value, limit)
}

/// Returns the boolean parameter `name`, or `false` if it is missing.
pub(super) fn flag(request: &Request, name: &str) -> Result<bool, Problem> {
    match request.query().text(name).as_deref() {
        None => Ok(false),
        Some("") => Ok(true),
        Some(text) => input::switch(text).map_err(|limit| Problem::invalid(name, text, limit)),
    }
}

/// Returns the body, unless its encoding rules out JSON.
pub(super) fn json_body(request: &Request) -> Result<&[u8], Problem> {
    input::check_json_encoding(request.body())
        .map_err(|limit| Problem::new(ProblemCode::BadJson, format!("the body must be {limit}")))?;
    Ok(request.body())
}

/// Decodes the body as JSON. The error names the position.
pub(super) fn json<T: DeserializeOwned>(request: &Request) -> Result<T, Problem> {
    serde_json::from_slice(json_body(request)?).map_err(|error| {
        // The message ends with "at line L column C".
        Problem::new(
            ProblemCode::BadJson,
            format!("the body is not the expected JSON document: {error}"),
        )
    })
}

/// Returns whether the header `Accept` names `kind`.
pub(super) fn accepts(request: &Request, kind: &str) -> bool {
    quality(request, kind).is_some_and(|quality| quality > 0.0)
}

/// Returns the highest weight with which the header `Accept` names `kind` (RFC 9110, section
/// 12.5.1).
pub(super) fn quality(request: &Request, kind: &str) -> Option<f32> {
    let accepted = request.header("accept")?.to_ascii_lowercase();
    let weights = accepted.split(',').filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        parts.next().filter(|named| named.contains(kind))?;
        let weight = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok());
        Some(weight.unwrap_or(1.0))
    });
    weights.reduce(f32::max)
}

/// Returns whether the header `Prefer` (RFC 7240) lists `preference`.
pub(super) fn prefers(request: &Request, preference: &str) -> bool {
    let mut listed = request.header("prefer").unwrap_or_default().split(',');
    listed.any(|entry| entry.trim().eq_ignore_ascii_case(preference))
}

/// Returns the `ETag` of `epoch`.
pub(super) fn etag(epoch: Epoch) -> String {
    planted!(EtagNeverChanges => let epoch = Epoch(1));
    format!("\"{epoch}\"")
}

/// Returns whether the header `If-None-Match` contains `etag`.
pub(super) fn none_match(request: &Request, etag: &str) -> bool {
    request
        .header("if-none-match")
        .is_some_and(|known| known.split(',').any(|one| matches(one, etag)))
}

/// Compares one entry of a conditional header. Accepts the weak prefix `W/` and missing quotes.
fn matches(given: &str, etag: &str) -> bool {
    let given = given.trim();
    let bare = given.trim_prefix("W/").trim_matches('"');
    bare == "*" || bare == etag.trim_matches('"')
}

/// Returns the 304 response for a client that already has `etag`.
pub(super) fn not_modified(etag: &str) -> Response {
    Response::empty(304).header("etag", etag)
}
