//! The local API, through which the application sends requests to its agent. The manual's page "The
//! agent's hooks and local API" describes it.

mod data;
pub(crate) mod operator;
pub(crate) mod receipts;
pub(crate) mod state;

use std::sync::{Arc, Once};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Json, Router};
use clusterkit::id::PartitionId;
use clusterkit::input;
use clusterkit_base::clock;
use futures_util::stream;
use serde::Deserialize;
use serde_json::{Value, json};
use subtle::ConstantTimeEq;
use tokio::time::timeout;

use crate::hooks::describe;
use crate::key::KeySource;
use crate::partitions::{Agent, Partitions};
use crate::peers;
use crate::problem::Problem;

/// The minimum and maximum interval between two lines of `/v1/owned`. Within these bounds, the
/// interval is a quarter of the remaining lease.
const RENEWAL: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));

pub(crate) fn router(partitions: Arc<Partitions>, token: &str) -> Router {
    static REFUSED: Once = Once::new();
    let token = Arc::<str>::from(token);
    let authenticate = move |request: Request, next: Next| {
        let header = request.headers().get(AUTHORIZATION);
        let given = header.and_then(|header| input::bearer(header.to_str().ok()?));
        let is_valid = given.is_some_and(|given| given.as_bytes().ct_eq(token.as_bytes()).into());
        if !is_valid {
            REFUSED.call_once(|| {
                tracing::warn!(
                    "a request to the local API has no valid CLUSTERKIT_AGENT_TOKEN; further ones \
                     are not logged"
                )
            });
        }
        async move {
            let message =
                "the header `Authorization: Bearer` must have the value of CLUSTERKIT_AGENT_TOKEN";
            if is_valid {
                Ok(next.run(request).await)
            } else {
                Err(Problem::new(
                    StatusCode::UNAUTHORIZED,
                    "unauthorized",
                    message,
                ))
            }
        }
    };
    let unknown = async |head: Parts| {
        let message = format!("the local API has no path `{}`", head.uri.path());
        Problem::new(StatusCode::NOT_FOUND, "not_found", message)
    };
    Router::new()
        .route("/v1/locate", get(locate))
        .route("/v1/partitions/{partition}", get(partition))
        .route("/v1/partitions/{partition}/load", post(report_load))
        .route(
            "/v1/partitions/{partition}/primary/{*path}",
            any(to_primary),
        )
        .route("/v1/nodes/{node}/{*path}", any(to_node))
        .route("/v1/owned", get(owned))
        .route("/v1/data", get(data::list))
        .route(
            "/v1/data/{*key}",
            get(data::get).put(data::put).delete(data::delete),
        )
        .route("/v1/state", get(state::list))
        .route(
            "/v1/state/{*object}",
            get(state::get).put(state::put).delete(state::delete),
        )
        .route("/v1/unlock/{*object}", post(state::unlock))
        .route("/v1/renew", post(state::renew))
        .route("/v1/receipts/{*object}", get(receipts::written))
        .route(
            "/v1/responses/{*request}",
            get(receipts::response).put(receipts::keep_response),
        )
        .fallback(unknown)
        .layer(DefaultBodyLimit::max(peers::BODY_MAX_BYTES))
        .layer(from_fn(authenticate))
        .with_state(partitions)
}

async fn locate(State(agent): Agent, head: Parts) -> Result<Json<Value>, Problem> {
    let key = KeySource::Query(String::from("key")).values(&head).pop();
    let key = key.ok_or_else(|| Problem::invalid("the query parameter `key` is missing"))?;
    Ok(placement(&agent, agent.node.partition(&key)))
}

async fn partition(State(agent): Agent, Path(given): Path<String>) -> Result<Json<Value>, Problem> {
    Ok(placement(&agent, parse_partition(&agent, &given)?))
}

fn placement(agent: &Partitions, partition: PartitionId) -> Json<Value> {
    let topology = agent.node.topology();
    let me = agent.node.node_id();
    let in_sync = topology
        .in_sync(partition)
        .filter(|node| node.status.is_live());
    Json(json!({
        "partition": partition,
        "node": me,
        "primary": topology.primary(partition).map(describe),
        "replicas": Vec::from_iter(topology.replicas(partition).map(describe)),
        "in_sync": Vec::from_iter(in_sync.map(describe)),
        "min_in_sync": agent.node.min_in_sync(partition),
        "write_set": Vec::from_iter(topology.write_set(partition).map(describe)),
    }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LoadReport {
    #[serde(default)]
    units: u64,
    bytes: Option<u64>,
}

async fn report_load(
    State(agent): Agent,
    Path(given): Path<String>,
    body: Bytes,
) -> Result<StatusCode, Problem> {
    let partition = parse_partition(&agent, &given)?;
    let report: LoadReport = serde_json::from_slice(&body).map_err(|error| {
        Problem::invalid(format!(
            "the body must be JSON with whole numbers in `units` or `bytes`: {error}"
        ))
    })?;
    agent.node.load().add(partition, report.units);
    if let Some(bytes) = report.bytes {
        agent.node.load().set_size(partition, bytes);
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn to_primary(
    State(agent): Agent,
    Path((given, _)): Path<(String, String)>,
    head: Parts,
    body: Bytes,
) -> Result<Response, Problem> {
    let partition = parse_partition(&agent, &given)?;
    let primary = agent.node.primary(partition);
    let primary = primary
        .ok_or_else(|| Problem::unavailable(format!("partition {partition} has no primary")))?;
    peers::send(
        &agent,
        &primary,
        Some(partition),
        &head,
        rest(&head, 4),
        &body,
    )
    .await
}

async fn to_node(
    State(agent): Agent,
    Path((id, _)): Path<(String, String)>,
    head: Parts,
    body: Bytes,
) -> Result<Response, Problem> {
    let node = agent.node.topology().node(&id).cloned();
    let unknown = || {
        Problem::new(
            StatusCode::NOT_FOUND,
            "unknown_node",
            format!("no member is called `{id}`"),
        )
    };
    peers::send(
        &agent,
        &*node.ok_or_else(unknown)?,
        None,
        &head,
        rest(&head, 3),
        &body,
    )
    .await
}

/// Streams the partitions that the application owns, and until when.
///
/// `until_ms` is measured from the arrival of the request. If it were measured from the arrival of
/// each line, the deadline would be too late whenever the application was paused before it read the
/// line.
async fn owned(State(agent): Agent) -> impl IntoResponse {
    let asked_at = clock::now().into_std();
    let changes = agent.changes.subscribe();
    let start = (agent, changes, Duration::ZERO);
    let lines = stream::unfold(start, move |(agent, mut changes, pause)| async move {
        let _ = timeout(pause, changes.changed()).await;
        let (tokens, until) = agent.promise();
        let elapsed = clock::now().into_std() - asked_at;
        let left = until
            .map(|expiry| expiry.saturating_since(agent.node.now()))
            .filter(|remaining| !remaining.is_zero());
        let until_ms = left.map_or(0, |left| (elapsed + left).as_millis());
        let line = format!(
            "{}\n",
            json!({ "until_ms": until_ms, "partitions": tokens })
        );
        let pause = left.map_or(RENEWAL.1, |remaining| {
            (remaining / 4).clamp(RENEWAL.0, RENEWAL.1)
        });
        Some((Ok::<_, !>(line), (agent, changes, pause)))
    });
    (
        [(CONTENT_TYPE, "application/x-ndjson")],
        Body::from_stream(lines),
    )
}

/// Returns the target of a request after its first `segments`, still escaped.
fn rest(head: &Parts, segments: usize) -> String {
    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let rest = target.splitn(segments + 2, '/').last();
    rest.unwrap_or_default().to_owned()
}

fn parse_partition(agent: &Partitions, given: &str) -> Result<PartitionId, Problem> {
    let count = agent.node.topology().partition_count();
    let number = given.parse().ok().filter(|number| *number < count);
    number.map(PartitionId).ok_or_else(|| {
        Problem::invalid(format!(
            "partition is `{given}`, must be a whole number from 0 to {}",
            count - 1
        ))
    })
}
