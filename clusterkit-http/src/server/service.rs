//! Serves connections: converts hyper's requests and responses, and enforces the limits.

mod calls;
mod parked;
mod session;
mod shared;
mod stream;

use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

use bytes::Bytes;
use clusterkit_base::net::{Arrival, Caller};
use clusterkit_base::tasks::Task;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::Version;
use hyper::body::{Body, Incoming};
use hyper::header::UPGRADE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::body::{self, ReadError, ResponseBody};
use super::budget::Budget;
use super::handler::{HEAD_BYTES, Handler, RequestClass, ServerLimits};
#[cfg(feature = "tower")]
use super::http2;
#[cfg(feature = "tower")]
use super::message::Content;
use super::message::{Closing, Request, Response};
use super::stall::StallGuard;
#[cfg(feature = "tower")]
use super::tunnel::Tunnel;
use super::usage::{InFlight, TrackedBody, Usage};
use crate::Method;
use crate::headers::FORWARDED;
use crate::limit::ProcessLimit;
use crate::link;
use calls::PendingCalls;
use session::PendingLink;
pub(crate) use shared::finish;
#[cfg(feature = "tower")]
pub(crate) use shared::mark_refusal;
use shared::{BODY_TIMEOUT, REJECTED_BODY_TIMEOUT, Shared, overloaded};
use stream::PendingStream;

/// The response to a connection above the limit.
const OVERLOADED: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n\
    retry-after: 1\r\nx-clusterkit-no-effect: 1\r\ncontent-length: 0\r\n\r\n";

/// Serves connections. Clones share the handler and the limits.
#[derive(Clone)]
pub(crate) struct Service {
    shared: Arc<Shared>,
}

/// What the requests of one connection share.
struct ConnectionState {
    caller: Caller,
    /// Set by a response with status 101.
    upgrade: Mutex<Option<Upgrade>>,
}

/// What a connection carries after its upgrade.
enum Upgrade {
    Link(Box<PendingLink>),
    Calls(Box<PendingCalls>, Handle),
    Stream(Box<PendingStream>),
    #[cfg(feature = "tower")]
    Tunnel(Tunnel),
}

impl ConnectionState {
    fn upgrade(&self) -> MutexGuard<'_, Option<Upgrade>> {
        self.upgrade.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Service {
    pub(super) fn new(
        handler: Arc<dyn Handler>,
        limits: ServerLimits,
        closing: CancellationToken,
    ) -> Self {
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new())
            .header_read_timeout(limits.header_read_timeout)
            .max_buf_size(HEAD_BYTES)
            .half_close(false);
        Self {
            shared: Arc::new(Shared {
                handler,
                budget: Budget::new(limits.body_budget),
                parked: parked::Parked::new(limits.reserved_connections),
                limits,
                closing,
                http,
                clock: Arc::default(),
            }),
        }
    }

    pub(crate) fn limits(&self) -> &ServerLimits {
        &self.shared.limits
    }

    pub(crate) fn closing(&self) -> &CancellationToken {
        &self.shared.closing
    }

    /// Returns the usage tracker for a new connection from `site`.
    pub(super) fn usage(&self, site: IpAddr, is_reserved: bool) -> Usage {
        Usage::begin(
            &self.shared.clock,
            self.shared.closing.child_token(),
            site,
            is_reserved,
        )
    }

    /// Responds with 503 on a connection above the limit and closes it, without waiting. If the
    /// handshake is not ready at once, there is no response.
    pub(crate) fn reject(arrival: Arrival) {
        let Some(Ok((mut stream, _))) = arrival.handshake.now_or_never() else {
            return;
        };
        // The connection is closed here even if nothing could be written.
        let mut context = Context::from_waker(Waker::noop());
        let _ = Pin::new(&mut *stream).poll_write(&mut context, OVERLOADED);
    }

    /// Performs the handshake and serves the connection until it closes.
    pub(crate) async fn connection(self, arrival: Arrival, usage: Usage) {
        let ending = usage.ending().clone();
        let address = arrival.address;
        let handshake = tokio::select! {
            biased;
            handshake = timeout(self.shared.limits.handshake_timeout, arrival.handshake) =>
                handshake,
            () = ending.cancelled() => return,
        };
        let (stream, proof) = match handshake {
            Ok(Ok(handshake)) => handshake,
            Ok(Err(error)) => {
                tracing::trace!(%address, %error, "handshake failed");
                return;
            }
            Err(_) => {
                tracing::trace!(%address, "handshake timed out");
                return;
            }
        };
        let state = Arc::new(ConnectionState {
            caller: Caller { address, proof },
            upgrade: Mutex::default(),
        });
        #[cfg_attr(
            not(feature = "tower"),
            allow(unused_mut, reason = "only application services need HTTP/2")
        )]
        let mut guarded = StallGuard::new(
            stream,
            self.shared.limits.write_stall_timeout,
            usage.clone(),
        );
        let shared = Arc::clone(&self.shared);
        let known = usage.clone();
        let same = Arc::clone(&state);
        let service = service_fn(move |request| {
            let shared = Arc::clone(&shared);
            let state = Arc::clone(&same);
            let mut in_flight = known.request(&shared.clock);
            async move {
                let response = shared.respond(request, &state, &mut in_flight).await;
                Ok::<_, !>(response.map(|body| TrackedBody::new(body, in_flight)))
            }
        });
        #[cfg(feature = "tower")]
        match self.shared.is_http2(&mut guarded, &ending).await {
            Some(true) => {
                let limits = &self.shared.limits;
                let guarded = guarded.for_http2();
                if let Err(error) = http2::serve(guarded, service, limits, &ending).await {
                    tracing::trace!(%address, %error, "HTTP/2 connection ended early");
                }
                return;
            }
            Some(false) => {}
            None => return,
        }
        let served = self
            .shared
            .http
            .serve_connection(TokioIo::new(guarded), service);
        let mut served = pin!(served.with_upgrades());
        let ended = tokio::select! {
            ended = served.as_mut() => ended,
            () = ending.cancelled() => {
                if !self.shared.closing.is_cancelled() && usage.is_idle() {
                    // A request may still be arriving, but so slowly that others need the slot
                    // more.
                    return;
                }
                served.as_mut().graceful_shutdown();
                served.await
            }
        };
        if let Err(error) = ended {
            // Happens for clients that do not read their response, for invalid requests and for
            // slow ones.
            tracing::trace!(%address, %error, "connection ended early");
            return;
        }
        let upgrade = state.upgrade().take();
        let (runtime, serving) = match upgrade {
            Some(Upgrade::Link(pending)) => (
                pending.runtime.clone(),
                session::serve(self.shared, pending, state.caller.clone(), usage.clone()).boxed(),
            ),
            Some(Upgrade::Calls(pending, runtime)) => (
                runtime,
                calls::serve(self.shared, pending, usage.clone()).boxed(),
            ),
            Some(Upgrade::Stream(pending)) => {
                let ended = Box::pin(stream::serve(&self.shared, pending, &usage)).await;
                return tracing::trace!(%address, ?ended, "a stream ended");
            }
            #[cfg(feature = "tower")]
            Some(Upgrade::Tunnel(tunnel)) => {
                // The connection keeps its slot, and is never evicted as idle.
                let mut in_flight = usage.request(&self.shared.clock);
                in_flight.begin();
                let goodbye = |()| tokio::time::sleep(body::SHUTDOWN_IDLE_TIMEOUT);
                tokio::select! {
                    () = Box::pin(tunnel.run()) => {}
                    () = ending.cancelled().then(goodbye) => {}
                }
                return;
            }
            None => return,
        };
        // The runtime that serves the link may be blocked, and closing an idle link must not wait
        // for that runtime.
        let abandoned = async {
            ending.cancelled().await;
            let was_idle = usage.is_idle();
            tokio::time::sleep(body::SHUTDOWN_IDLE_TIMEOUT).await;
            was_idle && usage.is_idle()
        };
        let mut serving = Task::spawn_on(&runtime, serving);
        tokio::select! {
            biased;
            ended = serving.join() => tracing::trace!(%address, ?ended, "a link ended"),
            true = abandoned => {}
        }
    }
}

impl Shared {
    /// Returns whether the caller begins with the HTTP/2 preface. Returns `None` if the caller
    /// sends nothing in time, or the connection must end.
    #[cfg(feature = "tower")]
    async fn is_http2(&self, stream: &mut StallGuard, ending: &CancellationToken) -> Option<bool> {
        let begins = timeout(
            self.limits.header_read_timeout,
            stream.begins_with(http2::PREFACE),
        );
        tokio::select! {
            biased;
            begins = begins => begins.ok()?.ok(),
            () = ending.cancelled() => None,
        }
    }

    async fn respond(
        &self,
        request: hyper::Request<Incoming>,
        state: &ConnectionState,
        in_flight: &mut InFlight,
    ) -> hyper::Response<ResponseBody> {
        if let Some(parked) = self.parked.take(&request, &state.caller, in_flight) {
            in_flight.begin();
            return parked.unwrap_or_else(|()| finish(Method::Get, *overloaded(), &self.closing));
        }
        let method = Method::from_hyper(request.method());
        // After a panic, this request still gets a response, and other requests continue.
        let result = AssertUnwindSafe(self.dispatch(method, request, state, in_flight))
            .catch_unwind()
            .await;
        let response = result.unwrap_or_else(|_| self.panicked(state.caller.address, method));
        #[cfg(feature = "tower")]
        let response = match response.content {
            Content::Tunnel(tunnel) => {
                *state.upgrade() = Some(Upgrade::Tunnel(tunnel));
                let content = Content::Whole(Bytes::new());
                Response {
                    content,
                    ..response
                }
            }
            _ => response,
        };
        finish(method, response, &self.closing)
    }

    /// Accepts the upgrade that `request` offers, if it is to a link, a stream or typed calls. Also
    /// returns the name of the protocol.
    fn upgrade(
        &self,
        request: &mut Request,
        in_flight: &InFlight,
    ) -> Option<(Upgrade, &'static str)> {
        let protocol = request.headers.get(UPGRADE)?;
        // A forwarded request may not upgrade, because its client could then send arbitrary
        // requests with the forwarding node's key.
        if request.headers.contains_key(FORWARDED) {
            return None;
        }
        if protocol == crate::calls::PROTOCOL && request.path() == crate::calls::PATH {
            let (service, runtime) = self.handler.calls_on(request)?;
            let pending = PendingCalls {
                upgrade: request.upgrade.take()?,
                head: request.clone(),
                service,
            };
            return Some((
                Upgrade::Calls(Box::new(pending), runtime),
                crate::calls::PROTOCOL,
            ));
        }
        if protocol == crate::stream::PROTOCOL {
            let pending = PendingStream {
                accept: self.handler.takes_stream(request)?,
                upgrade: request.upgrade.take()?,
                head: request.clone(),
            };
            return Some((Upgrade::Stream(Box::new(pending)), crate::stream::PROTOCOL));
        }
        if protocol != link::PROTOCOL {
            return None;
        }
        let is_shared = request.path() == link::PATH && in_flight.may_serve(RequestClass::Client);
        let runtime = if is_shared {
            self.handler.multiplexes_on()?
        } else {
            self.handler.links_on(request)?
        };
        let pending = PendingLink {
            upgrade: request.upgrade.take()?,
            rpc: (!is_shared).then(|| request.clone()),
            runtime,
        };
        Some((Upgrade::Link(Box::new(pending)), link::PROTOCOL))
    }

    async fn dispatch(
        &self,
        method: Method,
        request: hyper::Request<Incoming>,
        state: &ConnectionState,
        in_flight: &mut InFlight,
    ) -> Response {
        let (head, incoming) = request.into_parts();
        let is_http2 = head.version == Version::HTTP_2;
        let address = state.caller.address.ip();
        let closing = Closing(self.closing.clone());
        let mut request = Request::begin(method, head, state.caller.clone(), closing);
        let mut share = self.budget.share(address);
        let accepted = self.handler.accept(&request).and_then(|limit| {
            let is_admitted = in_flight.admit(self.handler.classify(&request));
            if is_admitted {
                Ok(limit)
            } else {
                Err(overloaded())
            }
        });
        let is_streamed = self.handler.streams_body(&request);
        let limit = match accepted {
            Ok(limit) => limit,
            Err(refusal) if incoming.is_end_stream() => return *refusal,
            // The sender of a stream may wait for a response before it ends its request.
            Err(refusal) if is_streamed && is_http2 => return *refusal,
            Err(refusal) => {
                // Most senders read the response only after they have sent their request.
                let _ = timeout(REJECTED_BODY_TIMEOUT, body::read(incoming, 0, &mut share)).await;
                return refusal.closing();
            }
        };
        // A body that announces more than the limit is refused below, like any other.
        if is_streamed && incoming.size_hint().lower() <= limit as u64 {
            in_flight.begin();
            // Another node forwards gRPC over HTTP/1.1, and a call may be idle for any time.
            let kind = request.header("content-type").unwrap_or_default();
            let may_idle = is_http2 || kind.starts_with("application/grpc");
            let idle_timeout = (!may_idle).then_some(BODY_TIMEOUT);
            let streamed = body::Streamed::new(incoming, limit, idle_timeout).boxed_unsync();
            request.streamed = Some(Arc::new(Mutex::new(Some(streamed))));
            return self.handler.handle(request).await;
        }
        let read = if incoming.is_end_stream() {
            Ok(Ok(Bytes::new()))
        } else {
            timeout(BODY_TIMEOUT, body::read(incoming, limit, &mut share)).await
        };
        let (status, message) = match read {
            Ok(Ok(body)) => {
                in_flight.begin();
                request.body = body;
                let Some((upgrade, protocol)) = self.upgrade(&mut request, in_flight) else {
                    return self.handler.handle(request).await;
                };
                *state.upgrade() = Some(upgrade);
                let response = Response::empty(101).header("connection", "upgrade");
                return response.header("upgrade", protocol);
            }
            Ok(Err(ReadError::TooLarge)) => return self.too_large(&request, limit).closing(),
            Ok(Err(ReadError::Broken)) => {
                let message = "the body ended early or is not valid HTTP/1.1";
                (400, String::from(message))
            }
            Ok(Err(ReadError::OverBudget)) => {
                let message = "the memory budget for request bodies is exhausted: try again later";
                ProcessLimit::BODY_BUDGET.report(message);
                (429, String::from(message))
            }
            Err(_) => (
                408,
                format!("the body did not arrive within {BODY_TIMEOUT:?}"),
            ),
        };
        self.handler
            .refuse_body(&request, status, &message)
            .closing()
    }
}
