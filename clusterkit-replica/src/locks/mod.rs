//! Locks for the clients of a cluster, each with a time to live and a fencing token. The manual's
//! page "Locks" has the guarantees and the HTTP API; `clusterkit_client::lock` and the Python
//! client have guards that renew them.
//!
//! [`ReplicaBuilder::locks`] adds their state to a node, and [`routes`] serves it.

// This folder owns only its state and its waiters. It reads and writes through `Replica`.

mod holdback;
mod queue;
mod state;

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use clusterkit::ClusterKit;
use clusterkit::id::PartitionId;
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit_base::net::Caller;
use clusterkit_http::headers::NO_EFFECT;
use clusterkit_http::query::Query;

use self::holdback::{Holdback, Promise};
use self::queue::{Queues, Ticket};
use self::state::{Action, Locks, Standing};
use crate::engine::reads::Fresh;
use crate::error::Error;
use crate::replica::Replica;
use crate::states::ReplicaBuilder;
use crate::store::Store;
use crate::store::in_memory::InMemory;

/// The name of the state.
const NAME: &str = "locks";

const TEXT_MAX_BYTES: usize = 1_024;
const TTL_MS: RangeInclusive<u64> = 100..=24 * 3_600_000;

/// The allowed range of `wait_ms`. It is limited because a forwarded request must get its response
/// within 30 s.
const WAIT_MS: RangeInclusive<u64> = 0..=20_000;

const OUTLIVES_GRACE: &str = "a lock has a longer time to live than CLUSTERKIT_LOCK_GRACE_MS, so \
                              it can have two holders after a loss of data: raise that setting";

struct Service {
    node: Replica<InMemory<Locks>>,
    holdback: Mutex<Holdback>,
    queues: Mutex<Queues>,
}

impl Service {
    fn holdback(&self) -> MutexGuard<'_, Holdback> {
        self.holdback.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request for a lock. It leaves its queue when it is dropped, so also when its client
/// disconnects.
struct Waiter<'a> {
    service: &'a Service,
    ticket: Ticket,
    keeps_place: bool,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let now = self.service.node.cluster().now();
        self.service
            .queues()
            .leave(&self.ticket, self.keeps_place, now);
    }
}

impl<S: Store> ReplicaBuilder<S> {
    /// Adds the state `locks`, which [`routes`] serves.
    pub fn locks(self) -> Self {
        self.state(NAME, InMemory::<Locks>::default())
    }
}

/// Returns the routes `/locks/acquire`, `/locks/renew` and `/locks/release`. They find the owner of
/// a lock themselves, so merge them into the application's router after its own `OwnerLayer`. The
/// cluster port must serve them.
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
        queues: Mutex::default(),
    };
    let limit = from_fn_with_state(node.cluster().clone(), limit_waiters);
    Ok(router
        .route_layer(to_owner)
        .route_layer(limit)
        .with_state(Arc::new(service)))
}

/// Refuses a waiter that would take a connection slot which a renewal needs. This applies both on
/// the owner and on a forwarding node.
async fn limit_waiters(State(node): State<ClusterKit>, request: Request, next: Next) -> Response {
    let waits = matches!(number(request.uri(), "wait_ms", WAIT_MS, None), Ok(1..));
    // The application's own server has no such connection slots.
    let caller = request.extensions().get::<Caller>().filter(|_| waits);
    match caller.map(|caller| node.admit_waiting(caller)).transpose() {
        Ok(_permit) => next.run(request).await,
        Err(reason) => {
            let headers = [(NO_EFFECT, "1"), ("retry-after", "1")];
            (StatusCode::SERVICE_UNAVAILABLE, headers, reason + "\n").into_response()
        }
    }
}

async fn acquire(
    State(service): State<Arc<Service>>,
    key: OwnedKey,
    uri: Uri,
) -> Result<Response, Error> {
    let name = text(&uri, "name")?;
    let holder = text(&uri, "holder")?;
    let ttl_ms = number(&uri, "ttl_ms", TTL_MS, None)?;
    let wait = Duration::from_millis(number(&uri, "wait_ms", WAIT_MS, Some(0))?);
    let waited_ms = number(&uri, "waited_ms", 0..=u64::MAX, Some(0))?;
    let node = &service.node;
    let cluster = service.node.cluster();
    let partition = key.partition();
    let deadline = cluster.now() + wait;
    let mut waiter = Waiter {
        service: &service,
        ticket: service
            .queues()
            .join(&name, &holder, waited_ms, cluster.now()),
        keeps_place: !wait.is_zero(),
    };
    let mut has_written = false;
    let mut has_place = true;
    loop {
        // The turn is checked before the read, so that the read sees the grant to the previous
        // waiter.
        let now = cluster.now();
        let turn = service.queues().turn(&waiter.ticket, now, deadline);
        let find = |locks: &Locks| {
            let rewound = holdback::last_rewind(node.host(), partition);
            let end = turn.and_then(|_| locks.watch_end(&name));
            (locks.standing(&name, &holder, cluster.wall(), rewound), end)
        };
        let (standing, end) = node.read(partition, Fresh::Latest, find).await?;
        let mut held_back = Duration::ZERO;
        let writes_in = match standing {
            Standing::Free => {
                let ttl = Duration::from_millis(ttl_ms);
                held_back = service
                    .holdback()
                    .left(service.node.host(), partition, &name, ttl);
                turn.map(|reserved| reserved.max(held_back))
            }
            Standing::Own => Some(Duration::ZERO),
            Standing::TakenInFuture if turn.is_some() && !has_written => Some(Duration::ZERO),
            Standing::Taken | Standing::TakenInFuture => None,
        };
        if writes_in == Some(Duration::ZERO) {
            let holder = holder.clone();
            let action = Action::Acquire { holder, ttl_ms };
            let response = write(&service, partition, &name, action).await?;
            if response.status().is_success() {
                waiter.keeps_place = false;
                return Ok(response);
            }
            has_written = true;
            continue;
        }
        let wakes_at = match writes_in {
            Some(reserved) if held_back.is_zero() => now + reserved,
            Some(pause) => deadline.min(now + pause),
            None => deadline,
        };
        if wakes_at <= now || !has_place {
            return Ok(refusal(held_back));
        }
        tokio::select! {
            biased;
            // Return at once, because a handover waits for this request.
            () = key.releasing() => return Ok(refusal(held_back)),
            woken = waiter.ticket.woken.changed() => has_place = woken.is_ok(),
            Some(_) = async { Some(end?.changed().await) } => {}
            () = tokio::time::sleep(wakes_at.saturating_since(cluster.now())) => {}
        }
    }
}

fn refusal(held_back: Duration) -> Response {
    let text = if held_back.is_zero() {
        String::from("the lock has another holder\n")
    } else {
        format!(
            "the lock may have another holder for {} s: data was lost or restored, or the time \
             has jumped\n",
            held_back.as_secs() + 1
        )
    };
    (StatusCode::CONFLICT, text).into_response()
}

async fn renew(
    State(service): State<Arc<Service>>,
    key: OwnedKey,
    uri: Uri,
) -> Result<Response, Error> {
    let name = text(&uri, "name")?;
    let token = token(&uri)?;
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
    let name = text(&uri, "name")?;
    let token = token(&uri)?;
    write(&service, key.partition(), &name, Action::Release { token }).await
}

async fn write(
    service: &Service,
    partition: PartitionId,
    name: &str,
    action: Action,
) -> Result<Response, Error> {
    let host = service.node.host();
    let now = host.now();
    let until = match action {
        Action::Acquire { ttl_ms, .. } | Action::Renew { ttl_ms, .. } => {
            let ttl = Duration::from_millis(ttl_ms);
            if ttl > host.handle().lock_grace() {
                host.warn(OUTLIVES_GRACE);
            }
            Some(now + ttl)
        }
        // The promise is released before the write, because the write wakes the first waiter.
        Action::Release { token } => {
            service.holdback().release(name, token);
            // The state may have lost the grant, so that only the promise held the waiter back.
            service.queues().wake(name, now);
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
    let number = text
        .as_ref()
        .map_or(default, |digits| digits.trim().parse().ok());
    number
        .filter(|number| range.contains(number))
        .ok_or_else(|| {
            let limit = format_args!("a whole number from {} to {}", range.start(), range.end());
            Error::invalid(field, text.unwrap_or_default(), limit)
        })
}
