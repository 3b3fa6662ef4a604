//! [`GrpcTransport`]: sends RPCs to other nodes as calls of the gRPC service `Peer`.
//!
//! A new connection is probed with an empty `Identify`, which has no effect. So the transport knows
//! whether the peer has the service before it sends a real request, and never sends a real request
//! twice.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_base::net::{Destination, Expect, Network};
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::{ClusterId, RaftId};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tower_service::Service;

use super::http1::HttpTransport;
use super::rpc::{self, SNAPSHOT_MAX_BYTES};
use crate::client::{ClientLimits, HttpError, HttpResponse, split_address};
use crate::grpc::method::peer_path;
use crate::grpc::proto::PeerMessage;
use crate::grpc::{codec, status};
use crate::http2::{Http2Connection, Http2Error};

/// How long HTTP/1.1 is used for a peer that lacks the service, before the peer is probed again.
const FALLBACK_PERIOD: Duration = Duration::from_secs(10);

/// Opening a connection has three steps: the connect, the HTTP/2 handshake and the probe. The
/// overall timeout allows one connect timeout for each step.
const OPEN_STEPS: u32 = 3;

const GRPC_STATUS: &str = "grpc-status";

/// The gRPC implementation of [`Transport`]. It uses HTTP/1.1 for a peer that speaks no HTTP/2 or
/// lacks the service. Clones share connections and identity.
#[derive(Clone, Debug)]
pub struct GrpcTransport {
    fallback: HttpTransport,
    network: Arc<dyn Network>,
    limits: ClientLimits,
    /// Drives the connections. They are shared, so a caller that blocks its own runtime must not
    /// stall them.
    runtime: Handle,
    slots: Arc<Mutex<BTreeMap<SlotKey, Arc<Slot>>>>,
}

type SlotKey = (String, Expect, Lane);

/// Each lane to a peer has its own connection, so that no heartbeat waits behind a large body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Consensus,
    Forwarded,
    Application,
    Snapshot,
}

impl Lane {
    const fn of(kind: RpcKind) -> Self {
        match kind {
            RpcKind::Propose | RpcKind::Join | RpcKind::Identify => Self::Forwarded,
            RpcKind::Program => Self::Application,
            RpcKind::Snapshot | RpcKind::FollowSnapshot => Self::Snapshot,
            _ => Self::Consensus,
        }
    }
}

/// The state of one lane to one peer.
#[derive(Debug)]
struct Slot {
    /// Locked while a connection is opened, so that concurrent requests share it.
    protocol: tokio::sync::Mutex<Option<Protocol>>,
    /// When the last probe ended, or the last gRPC response arrived.
    confirmed_at: Mutex<Instant>,
}

#[derive(Clone, Debug)]
enum Protocol {
    Grpc(Http2Connection),
    Http1,
}

impl Slot {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            protocol: tokio::sync::Mutex::default(),
            confirmed_at: Mutex::new(clock::now()),
        })
    }

    fn confirm(&self) {
        *lock(&self.confirmed_at) = clock::now();
    }

    fn age(&self) -> Duration {
        clock::now().saturating_duration_since(*lock(&self.confirmed_at))
    }
}

impl GrpcTransport {
    /// Creates a transport that connects over `network` and does not belong to a cluster yet. The
    /// current runtime drives its connections.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn over(network: &Arc<dyn Network>, limits: &ClientLimits) -> Self {
        Self {
            fallback: HttpTransport::over(network, limits),
            network: Arc::clone(network),
            limits: limits.clone(),
            runtime: Handle::current(),
            slots: Arc::default(),
        }
    }

    /// Sets the cluster and the id of this node. All later requests contain them, and peers in
    /// other clusters refuse these requests.
    pub fn identify(&self, cluster: ClusterId, raft_id: RaftId) {
        self.fallback.identify(cluster, raft_id);
    }

    /// Stops reusing the existing connections. Call this when this node presents a new certificate.
    pub fn forget_all(&self) {
        self.fallback.forget_all();
        lock(&self.slots).clear();
    }

    fn slot(&self, to: &PeerAddress, kind: RpcKind) -> Arc<Slot> {
        if rpc::needs_new_connection(to, kind) {
            return Slot::new();
        }
        let key = (to.address.clone(), rpc::expect(to), Lane::of(kind));
        let mut slots = lock(&self.slots);
        if let Some(slot) = slots.get(&key) {
            return Arc::clone(slot);
        }
        // Close the idle connections whenever a new slot is created.
        slots
            .retain(|_, slot| Arc::strong_count(slot) > 1 || slot.age() < self.limits.idle_timeout);
        Arc::clone(slots.entry(key).or_insert_with(Slot::new))
    }

    fn discard(&self, slot: &Arc<Slot>) {
        lock(&self.slots).retain(|_, other| !Arc::ptr_eq(other, slot));
    }

    /// Returns the protocol for the next request in `slot`, and connects if necessary.
    async fn protocol(&self, slot: &Slot, to: &PeerAddress) -> Result<Protocol, HttpError> {
        let mut protocol = slot.protocol.lock().await;
        protocol.take_if(|known| match known {
            Protocol::Grpc(open) => open.is_closed() || slot.age() >= self.limits.idle_timeout,
            Protocol::Http1 => slot.age() >= FALLBACK_PERIOD,
        });
        if let Some(known) = &*protocol {
            return Ok(known.clone());
        }
        let mut opening = Box::pin(self.open(to));
        let opened = poll_fn(|context| {
            let _entered = self.runtime.enter();
            opening.as_mut().poll(context)
        });
        let opened = opened.await?;
        if matches!(opened, Protocol::Http1) {
            tracing::debug!(peer = %to, "the peer does not serve gRPC; using HTTP/1.1 for \
                {FALLBACK_PERIOD:?}");
        }
        slot.confirm();
        Ok(protocol.insert(opened).clone())
    }

    async fn open(&self, to: &PeerAddress) -> Result<Protocol, HttpError> {
        let (host, port) = split_address(&to.address)?;
        let expect = rpc::expect(to);
        let destination = Destination { host, port, expect };
        let mut connection = match Http2Connection::open(&*self.network, &destination).await {
            Ok(connection) => connection,
            Err(Http2Error::Unsupported(_)) => return Ok(Protocol::Http1),
            Err(error) => return Err(from_http2(&to.address, error)),
        };
        let probe = self.call(&mut connection, to, RpcKind::Identify, Bytes::new());
        // A refusal with one of our codes also comes from the service. Without the service, the
        // probe reaches the application, which may forward it and wait for an owner.
        let limit = self.limits.connect_timeout.saturating_mul(OPEN_STEPS - 1);
        let probed = timeout(limit, probe).await.ok().and_then(Result::ok);
        let is_served = probed.is_some_and(|response| {
            response.header(GRPC_STATUS) == Some("0")
                || status::problem(&response.headers).is_some()
        });
        Ok(if is_served {
            Protocol::Grpc(connection)
        } else {
            Protocol::Http1
        })
    }

    /// Makes one call. The headers of the result include the trailers.
    async fn call(
        &self,
        connection: &mut Http2Connection,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<HttpResponse, HttpError> {
        let address = &to.address;
        let mut request = hyper::Request::post(peer_path(kind))
            .header("content-type", codec::CONTENT_TYPE)
            .header("te", "trailers");
        for (name, value) in self.fallback.headers(to).into_pairs() {
            request = request.header(name, value);
        }
        let request = request.body(Full::new(codec::encode(&PeerMessage { body })));
        let request = request.expect("invariant: our paths and ids are valid in a request");
        let response = connection.call(request).await;
        let (mut head, body) = response
            .map_err(|error| from_http2(address, error))?
            .into_parts();

        let limit_bytes = match kind {
            RpcKind::FollowSnapshot => SNAPSHOT_MAX_BYTES,
            _ => self.limits.response_bytes,
        };
        let body = Limited::new(body, limit_bytes.saturating_add(codec::OVERHEAD_BYTES));
        let body = body.collect().await.map_err(|error| {
            if error.is::<LengthLimitError>() {
                HttpError::BodyTooLarge {
                    address: address.clone(),
                    limit_bytes,
                }
            } else {
                HttpError::interrupted(address, error)
            }
        })?;
        head.headers
            .extend(body.trailers().cloned().unwrap_or_default());
        Ok(HttpResponse::new(
            head.status.as_u16(),
            head.headers,
            body.to_bytes(),
        ))
    }
}

#[async_trait]
impl Transport for GrpcTransport {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let failed = |error| rpc::failure(to.clone(), error);
        let slot = &self.slot(to, kind);
        let limit = self.limits.connect_timeout.saturating_mul(OPEN_STEPS);
        let protocol = timeout(limit, self.protocol(slot, to))
            .await
            .unwrap_or_else(|_| {
                Err(HttpError::unreachable(
                    &to.address,
                    "the connection attempt timed out",
                ))
            });
        let Protocol::Grpc(mut connection) = protocol.map_err(failed)? else {
            return self.fallback.send(to, kind, body).await;
        };

        // If the host has vanished, TCP would take minutes to notice. So a request that ends while
        // the peer has been silent for a connect timeout drops the connection. Requests in flight
        // keep it until they end.
        let _guard = DropGuard::new(slot, |slot| {
            if slot.age() >= self.limits.connect_timeout {
                self.discard(slot);
            }
        });
        let after = rpc::timeout_of(kind);
        let Ok(response) = timeout(after, self.call(&mut connection, to, kind, body)).await else {
            let peer = to.clone();
            return Err(TransportError::Timeout { peer, after });
        };
        let result = decode(to, response.map_err(failed)?);
        slot.confirm();
        if matches!(result, Err(TransportError::Refused { .. })) {
            // A stale address may have led to another node. Retries must not keep that connection
            // alive.
            self.discard(slot);
        }
        result
    }
}

fn decode(to: &PeerAddress, response: HttpResponse) -> Result<Bytes, TransportError> {
    if let Some(problem) = status::problem(&response.headers) {
        return Err(rpc::from_problem(to.clone(), problem));
    }
    let detail = match response.header(GRPC_STATUS) {
        Some("0") => match codec::decode(response.into_body()) {
            Ok(PeerMessage { body }) => return Ok(body),
            Err(problem) => problem.message,
        },
        Some(status) => format!("gRPC status {status}"),
        None if response.is_success() => String::from("the response has no gRPC status"),
        None => return Err(rpc::refusal(to.clone(), &response)),
    };
    let peer = to.clone();
    Err(TransportError::Remote { peer, detail })
}

fn from_http2(address: &str, error: Http2Error) -> HttpError {
    match error {
        Http2Error::Unreachable(source) | Http2Error::Unsupported(source) => {
            HttpError::unreachable(address, source)
        }
        Http2Error::Interrupted(source) => HttpError::interrupted(address, source),
    }
}

/// Locks `mutex`, even after a panic: its plain value stays valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
