//! Locks for the clients of a cluster, each with a time to live and a fencing token. `docs/locks.md` has the
//! guarantees and the HTTP API; `clusterkit_client::lock` and the Python client have guards that renew them.
//!
//! [`ReplicaBuilder::locks`] adds their state to a node, and [`routes`] serves it.

// This folder owns only its state. It reads and writes through `Replica`, and uses the engine only to wait.

mod state;

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use clusterkit::{OwnedKey, OwnerLayer, PartitionId};
use clusterkit_http::query::Query;

use self::state::{Action, Locks};
use crate::error::Error;
use crate::partitions::local::LocalPartition;
use crate::replica::{Fresh, Replica};
use crate::states::ReplicaBuilder;
use crate::store::{InMemory, Store};

/// The name of the state.
const NAME: &str = "locks";

const TEXT_MAX_BYTES: usize = 1_024;
const TTL_MS: RangeInclusive<u64> = 100..=24 * 3_600_000;

/// A forwarded request must get its response within 30 s.
const WAIT_MS: RangeInclusive<u64> = 0..=20_000;

type Node = Replica<InMemory<Locks>>;

impl<S: Store> ReplicaBuilder<S> {
    /// Adds the state `locks`, which [`routes`] serves.
    pub fn locks(self) -> Self {
        self.state(NAME, InMemory::<Locks>::default())
    }
}

/// Returns the routes `/locks/acquire`, `/locks/renew` and `/locks/release`. They find the owner of a lock themselves,
/// so merge them into the application's router after its own `OwnerLayer`. The cluster port must serve them.
///
/// # Errors
/// [`Error::NotConfigured`] when the node was built without [`ReplicaBuilder::locks`].
pub fn routes<S: Store, T: Clone + Send + Sync + 'static>(
    node: &Replica<S>,
) -> Result<Router<T>, Error> {
    let to_owner = OwnerLayer::by(node.cluster(), |request| {
        // Without a valid name, the handler refuses the request on any node.
        Some(text(&request.uri, "name").unwrap_or_default().into_bytes())
    });
    let router = Router::new()
        .route("/locks/acquire", post(acquire))
        .route("/locks/renew", post(renew))
        .route("/locks/release", post(release));
    Ok(router.route_layer(to_owner).with_state(node.state(NAME)?))
}

async fn acquire(State(node): State<Node>, key: OwnedKey, uri: Uri) -> Result<Response, Error> {
    let (name, holder) = (text(&uri, "name")?, text(&uri, "holder")?);
    let ttl_ms = number(&uri, "ttl_ms", TTL_MS, None)?;
    let wait = Duration::from_millis(number(&uri, "wait_ms", WAIT_MS, Some(0))?);
    let (partition, deadline) = (key.partition(), node.0.engine.host().now() + wait);
    loop {
        let lock = (name.clone(), holder.clone());
        let is_free = move |locks: &Locks| locks.is_free_for(&lock.0, &lock.1);
        let read = node.read_with_position(partition, Fresh::Latest, is_free);
        let (seen, is_free) = read.await?;
        if is_free {
            let holder = holder.clone();
            let response =
                write(&node, partition, &name, Action::Acquire { holder, ttl_ms }).await?;
            if response.status().is_success() {
                return Ok(response);
            }
        }
        let left = deadline.saturating_since(node.0.engine.host().now());
        let has_changed =
            |local: &mut LocalPartition| (local.replica.applied() > seen).then_some(());
        let has_changed = !left.is_zero()
            && tokio::select! {
                biased;
                // A handover waits for this request.
                () = key.releasing() => false,
                changed = node.0.engine.partitions().wait_for(partition, left, has_changed) => changed.is_some(),
            };
        if !has_changed {
            return Ok((StatusCode::CONFLICT, "the lock has another holder\n").into_response());
        }
    }
}

async fn renew(State(node): State<Node>, key: OwnedKey, uri: Uri) -> Result<Response, Error> {
    let (name, token) = (text(&uri, "name")?, token(&uri)?);
    let ttl_ms = number(&uri, "ttl_ms", TTL_MS, None)?;
    write(
        &node,
        key.partition(),
        &name,
        Action::Renew { token, ttl_ms },
    )
    .await
}

async fn release(State(node): State<Node>, key: OwnedKey, uri: Uri) -> Result<Response, Error> {
    let (name, token) = (text(&uri, "name")?, token(&uri)?);
    write(&node, key.partition(), &name, Action::Release { token }).await
}

async fn write(
    node: &Node,
    partition: PartitionId,
    name: &str,
    action: Action,
) -> Result<Response, Error> {
    let written = node.write(partition, (name.to_owned(), action)).await?;
    Ok(written.answer.map_or_else(conflict, |token| {
        let json = [(header::CONTENT_TYPE, "application/json")];
        (json, format!(r#"{{"token":{token}}}"#)).into_response()
    }))
}

fn conflict() -> Response {
    (StatusCode::CONFLICT, "the caller does not hold the lock\n").into_response()
}

fn text(uri: &Uri, field: &str) -> Result<String, Error> {
    let bytes = Query::new(uri.query().unwrap_or_default()).bytes(field);
    let bytes = bytes.unwrap_or_default();
    match str::from_utf8(&bytes) {
        Ok(text) if (1..=TEXT_MAX_BYTES).contains(&text.len()) => Ok(text.to_owned()),
        _ => {
            let limit = format_args!("1 to {TEXT_MAX_BYTES} bytes of UTF-8");
            Err(Error::invalid(
                field,
                String::from_utf8_lossy(&bytes),
                limit,
            ))
        }
    }
}

fn token(uri: &Uri) -> Result<u64, Error> {
    number(uri, "token", 0..=u64::MAX, None)
}

fn number(
    uri: &Uri,
    field: &str,
    range: RangeInclusive<u64>,
    default: Option<u64>,
) -> Result<u64, Error> {
    let text = Query::new(uri.query().unwrap_or_default()).text(field);
    let number = text.as_ref().map_or(default, |it| it.trim().parse().ok());
    number.filter(|it| range.contains(it)).ok_or_else(|| {
        let limit = format_args!("a whole number from {} to {}", range.start(), range.end());
        Error::invalid(field, text.unwrap_or_default(), limit)
    })
}
