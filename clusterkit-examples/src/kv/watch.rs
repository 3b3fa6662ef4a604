//! `GET /kv/watch`: the change feed as server-sent events.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use clusterkit::ClusterKit;
use clusterkit::error::ConfigError;
use clusterkit::net::Caller;
use clusterkit_http::headers::NO_EFFECT;
use clusterkit_http::query::Query;
use clusterkit_replica::feed::{ChangeEvent, Feed};
use clusterkit_replica::{Error, Replica};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use serde_json::json;
use tokio::time::timeout;

use super::records::{KvStore, Op};
use super::{KvLimits, query_parameter};

/// How often a stream without events sends its cursor, so that the client's position advances past
/// the changes of other keys.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// The maximum number of events in one chunk of the stream.
const BATCH_MAX: usize = 64;

/// After this many heartbeats on a node that is not ready, the stream ends, so that the client can
/// try another node.
const UNREADY_MAX: u32 = 3;

/// A stream also sends its cursor this many times while changes of other keys fill the history
/// once, which can take less than a heartbeat interval.
const CURSORS_PER_HISTORY: usize = 8;

/// The overhead that the history charges for a change, in addition to its key and its value, in
/// bytes.
const CHANGE_BYTES: usize = 200;

const EVENT_STREAM: &str = "text/event-stream";

const HEAD: [(&str, &str); 3] = [
    ("content-type", EVENT_STREAM),
    ("cache-control", "no-cache"),
    // nginx would hold the events back until its buffer is full.
    ("x-accel-buffering", "no"),
];

type Change = ChangeEvent<Op, Option<i64>>;

pub(super) async fn watch<S: KvStore>(
    replica: Replica<S>,
    limits: KvLimits,
    uri: Uri,
    headers: HeaderMap,
    caller: Option<Extension<Caller>>,
) -> Response {
    // Subscribers must not take the connection slots that writes need.
    let permit = match caller
        .map(|caller| replica.cluster().admit_waiting(&caller))
        .transpose()
    {
        Ok(permit) => permit,
        Err(reason) => return unavailable(&headers, &reason),
    };
    let opened = tokio::select! {
        biased;
        () = replica.cluster().left() => return unavailable(&headers, "this node has stopped"),
        opened = Watcher::open(&replica, limits, &uri, &headers) => opened,
    };
    let (watcher, first) = match opened {
        Ok(opened) => opened,
        Err(error) if error.status() == 503 => return unavailable(&headers, &error.to_string()),
        Err(error) => return error.into_response(),
    };
    let events = stream::unfold((watcher, permit), async |(mut watcher, permit)| {
        Some((watcher.next().await?, (watcher, permit)))
    });
    // One system call for the events that are ready together.
    let batches = stream::iter([first]).chain(events).ready_chunks(BATCH_MAX);
    let body = Body::from_stream(batches.map(|batch| Ok::<_, !>(batch.concat())));
    (HEAD, body).into_response()
}

/// Tells the client to try again. An `EventSource` gives up after any status but 200, so it gets an
/// empty stream.
fn unavailable(headers: &HeaderMap, reason: &str) -> Response {
    if is_event_source(headers) {
        return (HEAD, format!(": {reason}\nretry: 1000\n")).into_response();
    }
    let head = [(NO_EFFECT, "1"), ("retry-after", "1")];
    (StatusCode::SERVICE_UNAVAILABLE, head, reason.to_owned()).into_response()
}

fn is_event_source(headers: &HeaderMap) -> bool {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok());
    accept.is_some_and(|types| types.contains(EVENT_STREAM))
}

/// Subscribes after the event with this `id`. `field` names the part of the request that contained
/// the id.
async fn resume<S: KvStore>(
    replica: &Replica<S>,
    field: &str,
    id: &str,
) -> Result<Feed<Op, Option<i64>>, Error> {
    match replica.resolve_bookmark(id).await {
        Err(Error::Invalid(_)) => {
            let limit = "the whole id of an event of /kv/watch";
            Err(Error::Invalid(ConfigError::new(field, id, limit)))
        }
        cursor => replica.feed(cursor?).await,
    }
}

/// Returns a filter that passes the changes of keys with `prefix`, and one other change after every
/// `skipped_max` bytes of skipped changes.
fn filter(prefix: String, skipped_max: usize) -> impl Fn(&Change) -> bool {
    let skipped = AtomicUsize::new(0);
    move |change| {
        let (_, key, value) = parts(&change.op);
        if key.starts_with(&prefix) {
            return true;
        }
        let size = CHANGE_BYTES + key.len() + value.map_or(0, Bytes::len);
        let total = skipped.load(Ordering::Relaxed) + size;
        let is_due = total >= skipped_max;
        skipped.store(if is_due { 0 } else { total }, Ordering::Relaxed);
        is_due
    }
}

struct Watcher {
    feed: Feed<Op, Option<i64>>,
    cluster: ClusterKit,
    prefix: String,
    id_max_len: usize,
    /// Whether the client is a web page, which gets the events `reset` and `cursor`. A page sees
    /// neither an HTTP status nor an id that comes without an event.
    is_page: bool,
    /// The number of heartbeats in a row at which the node was not ready.
    unready: u32,
    has_ended: bool,
}

impl Watcher {
    /// Opens the watcher, and returns it with the first part of the stream.
    async fn open<S: KvStore>(
        replica: &Replica<S>,
        limits: KvLimits,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<(Self, String), Error> {
        let parameter = Query::new(uri.query().unwrap_or_default()).text("cursor");
        let is_page = parameter.is_some() && is_event_source(headers);
        // An `EventSource` reconnects with its first URL, so the header is newer.
        let (field, id) = match headers.get("last-event-id").filter(|id| !id.is_empty()) {
            Some(id) => ("Last-Event-ID", String::from_utf8_lossy(id.as_bytes())),
            None => ("cursor", parameter.unwrap_or_default()),
        };
        let from_now = async || replica.feed(replica.cursor().await?).await;
        let (feed, reset) = if id.is_empty() {
            (from_now().await?, is_page.then_some("start"))
        } else {
            match resume(replica, field, &id).await {
                Err(Error::CursorExpired { .. }) if is_page => (from_now().await?, Some("expired")),
                feed => (feed?, None),
            }
        };
        let prefix = query_parameter(uri, "prefix").into_owned();
        let mut watcher = Self {
            feed: feed.filter(filter(
                prefix.clone(),
                limits.feed_bytes / CURSORS_PER_HISTORY,
            )),
            cluster: replica.cluster().clone(),
            prefix,
            id_max_len: limits.event_id_max_len,
            is_page,
            unready: 0,
            has_ended: false,
        };
        let first = match reset.map(|reason| json!({"reason": reason})) {
            Some(data) => {
                watcher
                    .with_id(&format!("event: reset\ndata: {data}\n"))
                    .await?
            }
            None => watcher.heartbeat().await?,
        };
        Ok((watcher, first))
    }

    /// Returns the next part of the stream, or `None` at its end. The client then reconnects, and
    /// learns the reason.
    async fn next(&mut self) -> Option<String> {
        if self.has_ended {
            return None;
        }
        let mut has_skipped = false;
        let mut next = timeout(HEARTBEAT, self.feed.next()).await.ok();
        while let Some(result) = next {
            let Some(change) = result.ok()? else {
                self.has_ended = true;
                break;
            };
            if parts(&change.op).1.starts_with(&self.prefix)
                && let Some(data) = describe(&change)
            {
                return self.with_id(&format!("data: {data}\n")).await.ok();
            }
            // The cursor advances past the filtered changes of a batch only at the end of that
            // batch.
            next = self.feed.next().now_or_never();
            has_skipped = true;
        }
        if self.cluster.is_ready() {
            self.unready = 0;
        } else if !has_skipped {
            self.unready += 1;
        }
        self.has_ended |= self.unready == UNREADY_MAX;
        self.heartbeat().await.ok()
    }

    /// Returns a heartbeat. A message without data sets the client's `Last-Event-ID`, but is not an
    /// event.
    async fn heartbeat(&mut self) -> Result<String, Error> {
        let fields = if self.is_page {
            "event: cursor\ndata: {}\n"
        } else {
            ""
        };
        self.with_id(fields).await
    }

    async fn with_id(&mut self, fields: &str) -> Result<String, Error> {
        let id = self.feed.bookmark(self.id_max_len).await?;
        Ok(format!("id: {id}\n{fields}\n"))
    }
}

/// Returns the name, the key and the value of `op`.
const fn parts(op: &Op) -> (&'static str, &String, Option<&Bytes>) {
    match op {
        Op::Set(key, value) | Op::SetExpiring(key, value, _) => ("set", key, Some(value)),
        Op::Increment(key) => ("incr", key, None),
        Op::Delete(key) => ("delete", key, None),
        Op::Expire(key) => ("expire", key, None),
    }
}

/// Returns the JSON of `change`, if it has changed its key.
fn describe(change: &Change) -> Option<serde_json::Value> {
    let (name, key, value) = parts(&change.op);
    let value = match change.op {
        Op::Increment(_) => Some(change.answer??.to_string().into()),
        _ => value.map(|bytes| String::from_utf8_lossy(bytes)),
    };
    Some(json!({
        "key": key,
        "value": value,
        "op": name,
        "partition": change.partition,
        "version": change.position.to_string(),
        "time": change.time,
    }))
}
