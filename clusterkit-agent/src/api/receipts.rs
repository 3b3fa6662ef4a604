//! The local API's routes for retried requests, which return the first response and what the first
//! attempt has written.

use axum::body::Body;
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use clusterkit_objects::model::{ObjectId, Remembered};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::state::{IDEMPOTENCY_KEY, LOCK, id, missing, object_id, objects, read_value};
use crate::partitions::Agent;
use crate::problem::Problem;

/// Tells the application under which key to keep the response to a request with an id.
pub(crate) const RESPONSE_KEY: HeaderName = HeaderName::from_static("x-clusterkit-key");

/// Stands in for a key that is missing, or that no object can have.
const NO_KEY: &str = "clusterkit:responses";

/// Returns the value of [`RESPONSE_KEY`]. It is the `key` of the request if possible, so that
/// storing the response involves no other partition.
pub(crate) fn response_key(key: Option<&[u8]>) -> HeaderValue {
    let key = key
        .and_then(|key| str::from_utf8(key).ok())
        .filter(|key| ObjectId::new(key, "").is_ok());
    let escaped = utf8_percent_encode(key.unwrap_or(NO_KEY), NON_ALPHANUMERIC).to_string();
    escaped
        .try_into()
        .expect("invariant: it is printable ASCII")
}

pub(super) async fn written(State(agent): Agent, head: Parts) -> Result<Response, Problem> {
    let request_id = id(&head, &IDEMPOTENCY_KEY)?
        .ok_or_else(|| Problem::invalid("the header Idempotency-Key is missing"))?;
    respond(
        objects(&agent)?
            .recall(object_id(&head)?, request_id)
            .await?,
    )
}

pub(super) async fn response(State(agent): Agent, head: Parts) -> Result<Response, Problem> {
    respond(
        objects(&agent)?
            .response(object_id(&head)?, id(&head, &LOCK)?)
            .await?,
    )
}

pub(super) async fn keep_response(
    State(agent): Agent,
    head: Parts,
    body: Body,
) -> Result<StatusCode, Problem> {
    let response = read_value(&head, body).await?;
    objects(&agent)?
        .keep_response(object_id(&head)?, response, id(&head, &LOCK)?)
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn respond(found: Remembered) -> Result<Response, Problem> {
    match found {
        Remembered::Unknown => Err(missing("nothing is kept for this request id")),
        Remembered::Deletion => Ok(StatusCode::NO_CONTENT.into_response()),
        Remembered::Value(value) => Ok(value.into_response()),
    }
}
