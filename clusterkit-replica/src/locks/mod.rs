//! Locks for the clients of a cluster, each with a time to live and a fencing token. `docs/locks.md` has the
//! guarantees and the HTTP API; `clusterkit_client::lock` and the Python client have guards that renew them.
//!
//! [`ReplicaBuilder::locks`] adds their state to a node, and [`routes`] serves it.

// This folder owns only its state. It reads and writes through `Replica`, and uses the engine only to wait.

mod holdback;
mod state;

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use clusterkit::{OwnedKey, OwnerLayer, PartitionId};
use clusterkit_http::query::Query;

use self::holdback::{Holdback, Promise};
use self::state::{Action, Locks, Standing};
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

const OUTLIVES_GRACE: &str = "a lock has a longer time to live than CLUSTERKIT_LOCK_GRACE_MS, so it can have two holders after a loss of data: raise that setting";

struct Service {
    node: Replica<InMemory<Locks>>,
    holdback: Mutex<Holdback>,
}

impl Service {
    fn holdback(&self) -> MutexGuard<'_, Holdback> {
        self.holdback.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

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
    let service = Service {
        node: node.state(NAME)?,
        holdback: Mutex::default(),
    };
    Ok(router.route_layer(to_owner).with_state(Arc::new(service)))
}

async fn acquire(
    State(service): State<Arc<Service>>,
    key: OwnedKey,
    uri: Uri,
) -> Result<Response, Error> {
    let (name, holder) = (text(&uri, "name")?, text(&uri, "holder")?);
    let ttl_ms = number(&uri, "ttl_ms", TTL_MS, None)?;
    let wait = Duration::from_millis(number(&uri, "wait_ms", WAIT_MS, Some(0))?);
    let (node, cluster) = (&service.node, service.node.cluster());
    let (partition, deadline) = (key.partition(), cluster.now() + wait);
    let mut has_written = false;
    loop {
        let (lock, wall) = ((name.clone(), holder.clone()), cluster.wall());
        let find = move |locks: &Locks| locks.standing(&lock.0, &lock.1, wall);
        let (seen, standing) = node
            .read_with_position(partition, Fresh::Latest, find)
            .await?;
        let mut held_back = Duration::ZERO;
        let may_write = match standing {
            Standing::Free => {
                held_back = service.holdback().left(
                    cluster,
                    partition,
                    &name,
                    Duration::from_millis(ttl_ms),
                );
                held_back.is_zero()
            }
            Standing::Own => true,
            Standing::Taken => false,
            Standing::TakenInFuture => !has_written,
        };
        if may_write {
            has_written = true;
            let holder = holder.clone();
            let response = write(
                &service,
                partition,
                &name,
                Action::Acquire { holder, ttl_ms },
            )
            .await?;
            if response.status().is_success() {
                return Ok(response);
            }
        }
        let left = deadline.saturating_since(cluster.now());
        let has_changed =
            |local: &mut LocalPartition| (local.replica.applied() > seen).then_some(());
        let has_changed = !left.is_zero()
            && tokio::select! {
                biased;
                // A handover waits for this request.
                () = key.releasing() => false,
                () = tokio::time::sleep(held_back), if !held_back.is_zero() => true,
                changed = node.0.engine.partitions().wait_for(partition, left, has_changed) => changed.is_some(),
            };
        if !has_changed {
            let text = if held_back.is_zero() {
                String::from("the lock has another holder\n")
            } else {
                format!(
                    "the lock may have another holder for {} s: data was lost or restored, or the time has jumped\n",
                    held_back.as_secs() + 1
                )
            };
            return Ok((StatusCode::CONFLICT, text).into_response());
        }
    }
}

async fn renew(
    State(service): State<Arc<Service>>,
    key: OwnedKey,
    uri: Uri,
) -> Result<Response, Error> {
    let (name, token) = (text(&uri, "name")?, token(&uri)?);
    let ttl_ms = number(&uri, "ttl_ms", TTL_MS, None)?;
    write(
        &service,
        key.partition(),
        &name,
        Action::Renew { token, ttl_ms },
    )
    .await
}

async fn release(
    State(service): State<Arc<Service>>,
    key: OwnedKey,
    uri: Uri,
) -> Result<Response, Error> {
    let (name, token) = (text(&uri, "name")?, token(&uri)?);
    write(&service, key.partition(), &name, Action::Release { token }).await
}

async fn write(
    service: &Service,
    partition: PartitionId,
    name: &str,
    action: Action,
) -> Result<Response, Error> {
    let cluster = service.node.cluster();
    let now = cluster.now();
    let until = match action {
        Action::Acquire { ttl_ms, .. } | Action::Renew { ttl_ms, .. } => {
            let ttl = Duration::from_millis(ttl_ms);
            if ttl > cluster.lock_grace() {
                cluster.warn_in_status(OUTLIVES_GRACE);
            }
            Some(now + ttl)
        }
        // Before the write, which wakes the waiters.
        Action::Release { token } => {
            service.holdback().release(name, token);
            None
        }
        Action::Expire => None,
    };
    let written = service
        .node
        .write(partition, (name.to_owned(), action))
        .await?;
    if let Some((token, until)) = written.answer.zip(until) {
        let epoch = written.position.epoch;
        service.holdback().promise(
            name,
            Promise {
                token,
                epoch,
                until,
                is_released: false,
            },
            now,
        );
    }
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
