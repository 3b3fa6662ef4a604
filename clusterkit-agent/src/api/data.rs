//! The local API's routes for custom data. They use the same paths and headers as a node's HTTP
//! API.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use clusterkit::cluster::Cas;
use clusterkit::id::LogIndex;
use serde::Deserialize;
use serde_json::{Value, json};

use super::state::check_whole;
use crate::partitions::{Agent, Partitions};
use crate::problem::Problem;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Read {
    prefix: String,
    /// Whether the result must include every write that was committed before the request.
    consistent: bool,
}

impl Read {
    async fn barrier(&self, agent: &Partitions) -> Result<(), Problem> {
        if self.consistent {
            agent
                .node
                .read_barrier()
                .await
                .map_err(Problem::unavailable)
        } else {
            Ok(())
        }
    }
}

pub(super) async fn list(
    State(agent): Agent,
    Query(read): Query<Read>,
) -> Result<Json<Value>, Problem> {
    read.barrier(&agent).await?;
    let entries = agent.node.list_data(&read.prefix).into_iter();
    let entries = entries.map(|(key, version)| json!({ "key": key, "version": version }));
    Ok(Json(json!({ "entries": Vec::from_iter(entries) })))
}

pub(super) async fn get(
    State(agent): Agent,
    Path(key): Path<String>,
    Query(read): Query<Read>,
) -> Result<impl IntoResponse, Problem> {
    read.barrier(&agent).await?;
    let Some(found) = agent.node.get_data(&key) else {
        let message = format!("there is no value under `{key}`");
        return Err(Problem::new(StatusCode::NOT_FOUND, "unknown_key", message));
    };
    Ok((etag(found.version), Bytes::from_owner(found.value)))
}

pub(super) async fn put(
    State(agent): Agent,
    Path(key): Path<String>,
    headers: HeaderMap,
    value: Bytes,
) -> Result<impl IntoResponse, Problem> {
    check_writable(&key)?;
    check_whole(&headers)?;
    let expected = match (headers.get(IF_NONE_MATCH), headers.get(IF_MATCH)) {
        (None, None) => return Ok(etag(agent.node.set_data(key, &*value).await?)),
        (Some(any), None) if any == "*" => None,
        (None, Some(given)) => {
            let version = given
                .to_str()
                .ok()
                .and_then(|tag| tag.trim_matches('"').parse().ok());
            let invalid = || {
                Problem::invalid(format!(
                    "If-Match is {given:?}, must be the ETag of a value"
                ))
            };
            Some(LogIndex(version.ok_or_else(invalid)?))
        }
        _ => {
            return Err(Problem::invalid(
                "If-None-Match must be `*`, and come without If-Match",
            ));
        }
    };
    match agent.node.compare_and_set(&key, expected, &*value).await? {
        Cas::Written(version) => Ok(etag(version)),
        Cas::Mismatch(_) => {
            let message = format!("the value under `{key}` does not have the expected version");
            Err(Problem::new(
                StatusCode::PRECONDITION_FAILED,
                "precondition_failed",
                message,
            ))
        }
    }
}

pub(super) async fn delete(
    State(agent): Agent,
    Path(key): Path<String>,
    headers: HeaderMap,
) -> Result<StatusCode, Problem> {
    check_writable(&key)?;
    if headers.contains_key(IF_MATCH) {
        return Err(Problem::invalid(
            "the local API has no conditional delete: leave out If-Match",
        ));
    }
    agent.node.delete_data(key).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_writable(key: &str) -> Result<(), Problem> {
    if key.starts_with("clusterkit:") {
        return Err(Problem::forbidden(format!(
            "the key is `{key}`, must not begin with `clusterkit:`, which is reserved"
        )));
    }
    Ok(())
}

fn etag(version: LogIndex) -> [(axum::http::HeaderName, String); 1] {
    [(ETAG, format!("\"{version}\""))]
}
