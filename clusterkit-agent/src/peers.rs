//! Requests between the instances of the application. They travel as messages of the cluster, so
//! only members can send them, and the application needs no port for them. The module `api` accepts
//! them from the application.
//!
//! A message is one line of JSON, followed by the body.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request};
use axum::response::{IntoResponse, Response};
use clusterkit::cluster::Node;
use clusterkit::error::{GuardError, RpcError};
use clusterkit::id::{Epoch, PartitionId, RaftId};
use clusterkit::options::Answerer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::SetOnce;
use tokio::time::timeout;

use crate::application::{FENCING_TOKEN, HOOK, PARTITION, Run};
use crate::partitions::Partitions;
use crate::problem::Problem;

pub(crate) const PROTOCOL: &str = "agent";

/// The maximum size of the body of a request or a response.
pub(crate) const BODY_MAX_BYTES: usize = 8 << 20;

const TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request waits for the sender's topology, and for the hook `acquired`.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct RequestHead {
    method: String,
    /// The path below `peer`, with the query.
    target: String,
    content_type: Option<String>,
    /// The sender's epoch. The receiver waits until its own topology has reached it, so a primary
    /// reads a partition for a copy only once the copying node is in its write set.
    epoch: Epoch,
    /// The partition that the receiver must own.
    partition: Option<PartitionId>,
}

#[derive(Serialize, Deserialize)]
struct ResponseHead {
    status: u16,
    content_type: Option<String>,
}

/// Sends a request to the application on `to`. With a `partition`, it runs only while that
/// application owns it.
pub(crate) async fn send(
    partitions: &Partitions,
    to: &Node,
    partition: Option<PartitionId>,
    head: &Parts,
    target: String,
    body: &[u8],
) -> Result<Response, Problem> {
    let request = RequestHead {
        method: head.method.to_string(),
        target,
        content_type: content_type(&head.headers),
        epoch: partitions.node.topology().epoch(),
        partition,
    };
    let asked = partitions
        .node
        .ask_or_relay(to.raft_id, PROTOCOL, encode(&request, body), TIMEOUT);
    let answer = asked.await.map_err(|error| match error {
        RpcError::NotDelivered(_) => Problem::unavailable(format!("{}: {error}", to.id)),
        _ => Problem::unknown(format!("{}: {error}", to.id)),
    })?;
    let (head, body) = decode::<ResponseHead>(&answer).map_err(Problem::unknown)?;
    let mut response = Response::builder().status(head.status);
    if let Some(content_type) = head.content_type {
        response = response.header(CONTENT_TYPE, content_type);
    }
    response.body(Body::from(body)).map_err(Problem::unknown)
}

/// Passes the requests of other instances to the application.
pub(crate) struct Receiver(pub(crate) Arc<SetOnce<Arc<Partitions>>>);

#[async_trait::async_trait]
impl Answerer for Receiver {
    fn accepts_relayed(&self) -> bool {
        true
    }

    async fn answer(&self, _from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let (head, body) = decode(&message)?;
        let delivered = deliver(self.0.wait().await, head, body).await;
        let (head, body) = delivered.into_response().into_parts();
        let head = ResponseHead {
            status: head.status.as_u16(),
            content_type: content_type(&head.headers),
        };
        let body = to_bytes(body, BODY_MAX_BYTES).await;
        Ok(encode(&head, &body.map_err(|error| error.to_string())?))
    }
}

async fn deliver(
    partitions: &Partitions,
    head: RequestHead,
    body: Bytes,
) -> Result<Response, Problem> {
    let node = &partitions.node;
    let id = partitions.node.node_id();
    let Some(prefix) = &partitions.hooks.prefix else {
        return Err(Problem::invalid(format!(
            "the agent of {id} runs without --hooks"
        )));
    };
    let mut request = Request::builder()
        .method(head.method.as_str())
        .uri(format!("{prefix}/peer/{}", head.target))
        .header(HOOK, "peer");
    if let Some(content_type) = head.content_type {
        request = request.header(CONTENT_TYPE, content_type);
    }
    let mut request = request.body(Body::from(body)).map_err(Problem::invalid)?;
    let late = |_| Problem::unavailable(format!("{id} is not ready for this request"));
    timeout(READY_TIMEOUT, node.wait_for_epoch(head.epoch))
        .await
        .map_err(late)?;
    let Some(partition) = head.partition else {
        return exchange(&*partitions.application.current()?, request).await;
    };
    let guarded = node.guard(partition, async |token| {
        let acquired = timeout(READY_TIMEOUT, partitions.acquired(partition, token.epoch()));
        let run = acquired.await.map_err(late)?;
        request.headers_mut().insert(PARTITION, partition.0.into());
        request
            .headers_mut()
            .insert(FENCING_TOKEN, token.epoch().0.into());
        exchange(&run, request).await
    });
    guarded.await.map_err(|error| match error {
        GuardError::NotOwner(_) => Problem::unavailable(format!("{id}: {error}")),
        _ => Problem::unknown(format!("{id}: {error}")),
    })?
}

/// Sends `request`, and reads the whole response.
async fn exchange(run: &Run, request: Request<Body>) -> Result<Response, Problem> {
    let (head, body) = run.send(request).await?.into_parts();
    let body = to_bytes(body, BODY_MAX_BYTES).await.map_err(|error| {
        Problem::unknown(format!(
            "cannot read the response, which may have {BODY_MAX_BYTES} bytes: {error}"
        ))
    })?;
    Ok(Response::from_parts(head, Body::from(body)))
}

fn content_type(headers: &HeaderMap) -> Option<String> {
    Some(headers.get(CONTENT_TYPE)?.to_str().ok()?.to_owned())
}

fn encode(head: &impl Serialize, body: &[u8]) -> Bytes {
    let head = serde_json::to_vec(head).expect("invariant: a head is plain data");
    [&head, b"\n".as_slice(), body].concat().into()
}

fn decode<T: DeserializeOwned>(message: &Bytes) -> Result<(T, Bytes), String> {
    let end = message
        .iter()
        .position(|byte| *byte == b'\n')
        .ok_or("the message has no head")?;
    let head = serde_json::from_slice(&message[..end]).map_err(|error| error.to_string())?;
    Ok((head, message.slice(end + 1..)))
}
