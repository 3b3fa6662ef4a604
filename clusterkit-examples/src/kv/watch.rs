//! `GET /kv/watch`: the change feed as server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse as _, Response};
use clusterkit::{ClusterKit, ConfigError};
use clusterkit_replica::feed::{ChangeEvent, Feed};
use clusterkit_replica::{Error, Replica};
use futures_util::{StreamExt as _, stream};
use serde_json::json;

use super::query_parameter;
use super::records::{KvStore, Op};

/// How often a stream without events sends its cursor, which passes the changes of other keys.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// The most events in one chunk of the stream.
const BATCH_MAX: usize = 64;

/// After so many heartbeats on a node that is not ready, the client had better ask another one.
const UNREADY_MAX: u32 = 3;

pub(super) async fn watch<S: KvStore>(
    State(replica): State<Replica<S>>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let last_id = headers.get("last-event-id").filter(|it| !it.is_empty());
    let cursor = match last_id.map(|it| String::from_utf8_lossy(it.as_bytes())) {
        None => replica.cursor().await?,
        Some(text) => text.parse().map_err(|_| {
            let limit = "the whole id of an event of /kv/watch, which is a cursor";
            Error::Invalid(ConfigError::new("Last-Event-ID", text, limit))
        })?,
    };
    let prefix = query_parameter(&uri, "prefix").into_owned();
    let feed = replica.feed(cursor).await?;
    let watcher = Watcher {
        feed: feed.filter(move |it| parts(&it.op).1.starts_with(&prefix)),
        cluster: replica.cluster().clone(),
        unready: 0,
    };
    let first = stream::iter([watcher.heartbeat()]);
    let events = stream::unfold(watcher, async |mut it| Some((it.next().await?, it)));
    // One system call for the events that are ready together.
    let batches = first.chain(events).ready_chunks(BATCH_MAX);
    let body = Body::from_stream(batches.map(|it| Ok::<_, Infallible>(it.concat())));
    let head = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    Ok((head, body).into_response())
}

struct Watcher {
    feed: Feed<Op, Option<i64>>,
    cluster: ClusterKit,
    /// The number of heartbeats in a row at which the node was not ready.
    unready: u32,
}

impl Watcher {
    /// Returns the next part of the stream. After its end, the client connects again, and learns the reason.
    async fn next(&mut self) -> Option<String> {
        let next_event = async {
            loop {
                let change = self.feed.next().await.ok()??;
                if let Some(data) = describe(&change) {
                    return Some(format!("id: {}\ndata: {data}\n\n", self.feed.cursor()));
                }
            }
        };
        if let Ok(event) = tokio::time::timeout(HEARTBEAT, next_event).await {
            return event;
        }
        self.unready = if self.cluster.is_ready() {
            0
        } else {
            self.unready + 1
        };
        (self.unready < UNREADY_MAX).then(|| self.heartbeat())
    }

    /// Without data, this sets the client's `Last-Event-ID`, but is no event.
    fn heartbeat(&self) -> String {
        format!("id: {}\n\n", self.feed.cursor())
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
fn describe(change: &ChangeEvent<Op, Option<i64>>) -> Option<serde_json::Value> {
    let (name, key, value) = parts(&change.op);
    let value = match change.op {
        Op::Increment(_) => Some(change.answer??.to_string().into()),
        _ => value.map(|it| String::from_utf8_lossy(it)),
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
