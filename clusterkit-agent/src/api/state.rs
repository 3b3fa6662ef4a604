//! Durable objects in the local API: their paths, headers and errors. `clusterkit-objects` has
//! their rules.

use axum::Json;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use clusterkit::cluster::UnixMillis;
use clusterkit::error::ConfigError;
use clusterkit::id::Epoch;
use clusterkit_objects::Objects;
use clusterkit_objects::model::{
    AlarmChange, ObjectChange, ObjectError, ObjectId, Position, VALUE_MAX_BYTES, VersionSet,
};
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::partitions::{Agent, Partitions};
use crate::peers::BODY_MAX_BYTES;
use crate::problem::Problem;

const ALARM: HeaderName = HeaderName::from_static("x-clusterkit-alarm");
pub(super) const LOCK: HeaderName = HeaderName::from_static("x-clusterkit-lock");
const COMPUTED: HeaderName = HeaderName::from_static("x-clusterkit-computed");
const REPLAY: HeaderName = HeaderName::from_static("x-clusterkit-replay");
pub(crate) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

const ID_MAX_BYTES: usize = 255;
const PAGE_MAX: usize = 1_000;

/// The range of valid alarm times, from the year 1973 to 5138. A number outside it was given in
/// seconds or microseconds by mistake.
const ALARM_MIN_MS: u64 = 100_000_000_000;
const ALARM_MAX_MS: u64 = 100_000_000_000_000;

pub(super) async fn get(State(agent): Agent, head: Parts) -> Result<Response, Problem> {
    let if_match = versions(&head, &IF_MATCH)?;
    let if_none_match = versions(&head, &IF_NONE_MATCH)?;
    let reading = objects(&agent)?.read(
        object_id(&head)?,
        id(&head, &IDEMPOTENCY_KEY)?,
        id(&head, &LOCK)?,
    );
    let found = reading.await?;
    let replay = found.is_replay.then_some([(REPLAY, "1")]);
    let Some(object) = found.object else {
        return Ok((replay, missing("the object does not exist")).into_response());
    };
    if if_match.is_some_and(|versions| !versions.contains(Some(&object))) {
        return Err(mismatch());
    }
    let alarm = object.alarm.map(|alarm| [(ALARM, alarm.at.0)]);
    let headers = ([(ETAG, entity_tag(object.version))], alarm, replay);
    if if_none_match.is_some_and(|versions| versions.contains(Some(&object))) {
        return Ok((StatusCode::NOT_MODIFIED, headers, ()).into_response());
    }
    Ok((headers, object.value).into_response())
}

pub(super) async fn put(State(agent): Agent, head: Parts, body: Body) -> Result<Response, Problem> {
    write(&agent, &head, Some(read_value(&head, body).await?)).await
}

/// Rejects a partial PUT, whose body must not be mistaken for the whole value (RFC 9110, section
/// 14.5).
pub(super) fn check_whole(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(CONTENT_RANGE) {
        return Err(Problem::invalid(
            "a PUT replaces the whole value: leave out Content-Range",
        ));
    }
    Ok(())
}

pub(super) async fn read_value(head: &Parts, body: Body) -> Result<Bytes, Problem> {
    let too_large = |bytes: usize| {
        let message = format!("the value has {bytes} bytes, must have at most {VALUE_MAX_BYTES}");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    };
    check_whole(&head.headers)?;
    // Reading beyond the limit lets a client finish its upload, and see the error.
    let value = to_bytes(body, BODY_MAX_BYTES).await.map_err(|error| {
        let announced = head
            .headers
            .get(CONTENT_LENGTH)
            .and_then(|length| length.to_str().ok()?.parse().ok());
        let unreadable = || {
            Problem::invalid(format!(
                "cannot read the value, which may have {VALUE_MAX_BYTES} bytes: {error}"
            ))
        };
        announced
            .filter(|bytes| *bytes > VALUE_MAX_BYTES)
            .map_or_else(unreadable, too_large)
    })?;
    if value.len() > VALUE_MAX_BYTES {
        return Err(too_large(value.len()));
    }
    Ok(value)
}

pub(super) async fn delete(State(agent): Agent, head: Parts) -> Result<Response, Problem> {
    write(&agent, &head, None).await
}

async fn write(
    agent: &Partitions,
    head: &Parts,
    value: Option<Bytes>,
) -> Result<Response, Problem> {
    let objects = objects(agent)?;
    let alarm = alarm(head)?;
    let exists = value.is_some();
    if matches!(alarm, AlarmChange::At(_) | AlarmChange::After(_)) {
        if !exists {
            return Err(Problem::invalid(
                "a deleted object has no alarm: leave out x-clusterkit-alarm",
            ));
        }
        if agent.hooks.prefix.is_none() {
            return Err(Problem::invalid(
                "an alarm needs its hook, but the agent runs without --hooks",
            ));
        }
    }
    let change = ObjectChange {
        object: object_id(head)?,
        value,
        if_match: versions(head, &IF_MATCH)?,
        if_none_match: versions(head, &IF_NONE_MATCH)?,
        alarm,
        request_id: id(head, &IDEMPOTENCY_KEY)?,
    };
    let is_computed = head.headers.get(COMPUTED).is_some_and(|value| value == "1");
    let Some(written) = objects.write(change, id(head, &LOCK)?, is_computed).await? else {
        return Err(mismatch());
    };
    let etag = exists.then(|| [(ETAG, entity_tag(written.version))]);
    Ok((
        StatusCode::NO_CONTENT,
        etag,
        written.is_replay.then_some([(REPLAY, "1")]),
        (),
    )
        .into_response())
}

pub(super) async fn unlock(State(agent): Agent, head: Parts) -> Result<StatusCode, Problem> {
    let lock = id(&head, &LOCK)?
        .ok_or_else(|| Problem::invalid("the header x-clusterkit-lock is missing"))?;
    objects(&agent)?.unlock(object_id(&head)?, lock).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Holder {
    key: String,
    #[serde(default)]
    name: String,
    lock: String,
    #[serde(default)]
    overdue: bool,
}

pub(super) async fn renew(State(agent): Agent, body: Bytes) -> Result<StatusCode, Problem> {
    let holders: Vec<Holder> = serde_json::from_slice(&body).map_err(|error| {
        Problem::invalid(format!(
            "the body must be a JSON list with `key`, `name` and `lock`: {error}"
        ))
    })?;
    if holders.iter().any(|holder| holder.overdue) {
        agent.overdue_lock_at.send_replace(Some(agent.node.now()));
    }
    let parse = |holder: &Holder| {
        let object = ObjectId::new(&holder.key, &holder.name).map_err(Problem::invalid)?;
        Ok::<_, Problem>((object, parse_id("lock", &holder.lock)?))
    };
    let holders = holders.iter().map(parse).collect::<Result<_, _>>()?;
    objects(&agent)?.renew(holders).await;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Listing {
    prefix: String,
    cursor: String,
    limit: Option<String>,
}

pub(super) async fn list(
    State(agent): Agent,
    query: Result<Query<Listing>, QueryRejection>,
) -> Result<Json<Value>, Problem> {
    let Query(Listing {
        prefix,
        cursor,
        limit,
    }) = query.map_err(Problem::invalid)?;
    let limit = limit.map_or(Ok(PAGE_MAX), |given| {
        let limit = given
            .trim()
            .parse()
            .ok()
            .filter(|limit| (1..=PAGE_MAX).contains(limit));
        limit.ok_or_else(|| invalid("limit", &given, &format!("from 1 to {PAGE_MAX}")))
    })?;
    let after = match cursor.trim() {
        "" => None,
        given => Some(
            parse_cursor(given)
                .ok_or_else(|| invalid("cursor", given, "that of the previous page"))?,
        ),
    };
    let page = objects(&agent)?.list(&prefix, after, limit).await?;
    let last = page.objects.last().filter(|_| page.has_more);
    let cursor = last
        .map(|last| BASE64URL_NOPAD.encode([last.id.key(), last.id.name()].join("\0").as_bytes()));
    let objects = page.objects.iter().map(|object| {
        json!({
            "key": object.id.key(),
            "name": object.id.name(),
            "etag": entity_tag(object.version),
            "bytes": object.bytes,
            "alarm": object.alarm.map(|alarm| alarm.at),
            "failures": object.alarm.map_or(0, |alarm| alarm.failures),
            "next_attempt": object.alarm.map(|alarm| alarm.due),
            "failing": object.alarm.is_some_and(|alarm| alarm.is_failing()),
            "parked": object.alarm.is_some_and(|alarm| alarm.is_parked()),
        })
    });
    Ok(Json(
        json!({ "objects": Vec::from_iter(objects), "cursor": cursor }),
    ))
}

fn parse_cursor(text: &str) -> Option<ObjectId> {
    let bytes = BASE64URL_NOPAD.decode(text.as_bytes()).ok()?;
    let (key, name) = str::from_utf8(&bytes).ok()?.split_once('\0')?;
    ObjectId::new(key, name).ok()
}

pub(super) fn objects(agent: &Partitions) -> Result<&Objects, Problem> {
    // A 404 would look like a missing object.
    agent
        .objects
        .as_ref()
        .ok_or_else(|| Problem::invalid("the agent runs without --state"))
}

/// Parses the object id from `/v1/ROUTE/KEY` or `/v1/ROUTE/KEY/NAME`. The path is split before it
/// is decoded, so that a key can contain a slash.
pub(super) fn object_id(head: &Parts) -> Result<ObjectId, Problem> {
    let mut parts = head.uri.path().splitn(5, '/').skip(3);
    let [key, name] = ["the key", "the name"].map(|field| {
        let escaped = parts.next().unwrap_or_default();
        percent_decode_str(escaped)
            .decode_utf8()
            .map_err(|_| invalid(field, escaped, "UTF-8"))
    });
    ObjectId::new(&key?, &name?).map_err(Problem::invalid)
}

/// Returns the lines of a header as one list.
fn header(head: &Parts, name: &HeaderName) -> Option<String> {
    let lines = head
        .headers
        .get_all(name)
        .iter()
        .map(|line| String::from_utf8_lossy(line.as_bytes()).into_owned());
    lines.reduce(|list, line| list + ", " + &line)
}

pub(super) fn id(head: &Parts, name: &HeaderName) -> Result<Option<String>, Problem> {
    header(head, name)
        .map(|given| parse_id(name.as_str(), &given))
        .transpose()
}

fn parse_id(field: &str, given: &str) -> Result<String, Problem> {
    let id = given.trim().trim_matches('"');
    if !(1..=ID_MAX_BYTES).contains(&id.len())
        || !id.bytes().all(|byte| matches!(byte, b' '..=b'~'))
    {
        return Err(invalid(
            field,
            given,
            &format!("1 to {ID_MAX_BYTES} printable ASCII characters"),
        ));
    }
    Ok(id.to_owned())
}

/// Parses a precondition header as in RFC 9110, section 13.1. An ETag that no object can have is
/// valid, and matches nothing.
fn versions(head: &Parts, name: &HeaderName) -> Result<Option<VersionSet>, Problem> {
    let Some(given) = header(head, name) else {
        return Ok(None);
    };
    if given.trim() == "*" {
        return Ok(Some(VersionSet::Any));
    }
    let malformed = || invalid(name.as_str(), &given, "`*` or a list of ETags");
    // An empty header, as from an unset shell variable, must not turn a conditional write into an
    // unconditional one.
    if given.trim().is_empty() {
        return Err(malformed());
    }
    let mut listed = Vec::new();
    let mut rest = given.as_str();
    loop {
        rest = rest.trim_start_matches([',', ' ', '\t']);
        if rest.is_empty() {
            return Ok(Some(VersionSet::Listed(listed)));
        }
        let weak = rest.strip_prefix("W/");
        let tag = weak.unwrap_or(rest);
        let version;
        (version, rest) = if let Some(quoted) = tag.strip_prefix('"') {
            let (tag, rest) = quoted.split_once('"').ok_or_else(malformed)?;
            (parse_version(tag), rest)
        } else {
            // A shell has removed the quotes.
            let (tag, rest) = tag.split_once(',').unwrap_or((tag, ""));
            (Some(parse_version(tag.trim()).ok_or_else(malformed)?), rest)
        };
        // Only `If-Match` uses the strong comparison, in which a weak ETag matches nothing.
        listed.extend(version.filter(|_| weak.is_none() || name != IF_MATCH));
    }
}

fn parse_version(tag: &str) -> Option<Position> {
    let (epoch, seq) = tag.split_once('.')?;
    let version = Position {
        epoch: Epoch(epoch.parse().ok()?),
        seq: seq.parse().ok()?,
    };
    // Tags are opaque, so `01.2` is not `1.2`.
    if version.to_string() == tag {
        Some(version)
    } else {
        None
    }
}

fn alarm(head: &Parts) -> Result<AlarmChange, Problem> {
    let Some(given) = header(head, &ALARM) else {
        return Ok(AlarmChange::Keep);
    };
    let given = given.trim();
    match (given.starts_with('+'), given.parse()) {
        (true, Ok(millis @ ..=ALARM_MAX_MS)) => Ok(AlarmChange::After(millis)),
        (false, Ok(millis @ ALARM_MIN_MS..=ALARM_MAX_MS)) => {
            Ok(AlarmChange::At(UnixMillis(millis)))
        }
        _ if given.eq_ignore_ascii_case("none") => Ok(AlarmChange::Cancel),
        _ => {
            let limit = format!(
                "`+` and a delay in milliseconds, milliseconds since 1970 from {ALARM_MIN_MS} to \
                 {ALARM_MAX_MS}, or `none`"
            );
            Err(invalid(ALARM.as_str(), given, &limit))
        }
    }
}

fn entity_tag(version: Position) -> String {
    format!("\"{version}\"")
}

fn invalid(field: &str, value: &str, limit: &str) -> Problem {
    Problem::invalid(ConfigError::new(field, value, limit))
}

pub(super) fn missing(message: &str) -> Problem {
    Problem::new(StatusCode::NOT_FOUND, "unknown_key", message)
}

fn mismatch() -> Problem {
    Problem::new(
        StatusCode::PRECONDITION_FAILED,
        "precondition_failed",
        "the object does not have the expected version",
    )
}

impl From<ObjectError> for Problem {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::NoPrimary(_) | ObjectError::Unavailable(_) => Self::unavailable(error),
            ObjectError::DiskFull(_) => Self::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "disk_full",
                format_args!("{error}. Only a DELETE without Idempotency-Key works meanwhile"),
            ),
            ObjectError::Displaced => Self::new(StatusCode::CONFLICT, "already_applied", error),
            ObjectError::OtherRequest(_) => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "idempotency_key_reused",
                error,
            ),
            ObjectError::Unknown(_) => Self::unknown(error),
        }
    }
}
