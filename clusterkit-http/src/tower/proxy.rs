//! [`Proxy`]: forwards a request to another node over HTTP/1.1, with its streams and its upgrade.
//! `OwnerLayer` in the crate `clusterkit` chooses the node, and decides when a stream ends.
//!
//! A stream has a connection of its own, so TCP applies back-pressure and a stalled stream delays
//! no other. Small exchanges share links (`multiplexed.rs`), or else a bounded pool for each
//! address. A stream, or a request whose handler waits, takes a stream slot instead of a connection
//! slot in the pool, so that it cannot starve the small exchanges.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use clusterkit_base::clock;
use clusterkit_base::net::{Caller, Network, Proof};
use futures_util::{TryFutureExt, stream};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body, Frame, SizeHint};
use hyper::ext::Protocol;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, FORWARDED, HOST, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT,
    SEC_WEBSOCKET_KEY, TE, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

pub use super::ending::{until, without_errors};
use super::multiplexed::{Call, Muxes, Outcome};
use super::upload::{SMALL_BYTES, Upload};
use super::{BodyError, REROUTED_GRACE, StreamedBody, WholeBody, fields, is_grpc, rules};
use crate::api::{Problem, ProblemCode};
use crate::client::{ClientLimits, Download, HttpClient, HttpError};
use crate::limit::ProcessLimit;
use crate::server::mark_refusal;
pub use crate::server::tunnel::Tunnel;
use crate::server::tunnel::is_upgrade;
use crate::{headers, link, trace};

/// How long a request waits for a connection slot in the pool.
const POOL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an exchange keeps its connection slot in the pool before it is treated as a long poll
/// and takes a stream slot.
const POOL_USE_MAX: Duration = Duration::from_millis(100);

/// How often a request without a response checks that the owner is reachable. TCP can take 15
/// minutes to give up.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// For how long other requests share the result of such a check.
const PROBE_LIFETIME: Duration = Duration::from_secs(5);

/// The maximum number of stream slots.
const STREAMS_MAX: usize = 8_192;

/// The delay before a parked response is fetched again from an owner without a free connection
/// slot.
const FETCH_BACKOFF: Duration = Duration::from_millis(200);

const NO_SLOT: &str = "this node forwards as many streams as it may: 8,192, and at most an eighth \
                       of its open-file limit (ulimit -n)";

/// The parsed name of the relay header. A lookup by a string would parse the name for each request.
static RELAY_NAME: HeaderName = HeaderName::from_static(headers::RELAY);

/// The slots for the streams that a node forwards. Clones share them.
#[derive(Clone, Debug)]
pub struct StreamSlots(Arc<Semaphore>);

impl StreamSlots {
    /// Returns the slots for a process on `network`.
    #[must_use]
    pub fn new(network: &dyn Network) -> Self {
        let share = network
            .open_file_limit()
            .map_or(usize::MAX, |files| files / 8);
        Self(Arc::new(Semaphore::new(share.min(STREAMS_MAX))))
    }

    fn take(&self) -> Option<OwnedSemaphorePermit> {
        let slot = Arc::clone(&self.0).try_acquire_owned().ok();
        if slot.is_none() {
            ProcessLimit::STREAMS.report(format_args!("no stream slot is free: {NO_SLOT}"));
        }
        slot
    }
}

/// Forwards requests. Clones share the connections.
#[derive(Clone, Debug)]
pub struct Proxy {
    client: HttpClient,
    slots: StreamSlots,
    muxes: Option<Arc<Muxes>>,
    probes: Arc<Mutex<BTreeMap<String, Probe>>>,
}

/// A recent attempt to connect to an address.
#[derive(Debug)]
struct Probe {
    has_succeeded: bool,
    expires_at: Instant,
}

/// A request that is ready to be forwarded, perhaps several times.
pub struct Outgoing {
    method: Method,
    target: Uri,
    headers: HeaderMap,
    upload: Upload,
    upgrade: Option<OnUpgrade>,
    /// Whether the client has asked for the upgrade over HTTP/2.
    is_connect: bool,
    slot: Option<OwnedSemaphorePermit>,
    /// The instant up to which the time spent on this node has already been deducted from
    /// `grpc-timeout`.
    deducted_at: Instant,
}

/// What follows the head of a forwarded response.
#[derive(Debug)]
#[allow(clippy::exhaustive_enums, reason = "the caller must handle each")]
pub enum Reply {
    /// A small body, which has arrived.
    Whole(WholeBody),
    /// A body that is still arriving.
    Stream(StreamedBody),
    /// The connection is upgraded to another protocol. The caller runs the tunnel, and keeps the
    /// stream slot until the tunnel ends.
    Upgrade(Tunnel, Option<OwnedSemaphorePermit>),
}

impl fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Headers may contain secrets.
        f.debug_struct("Outgoing")
            .field("method", &self.method)
            .finish_non_exhaustive()
    }
}

impl Outgoing {
    /// Returns whether the request can be sent again. Only the beginning of a long body is kept for
    /// a retry.
    #[must_use]
    pub fn can_retry(&self) -> bool {
        self.upload.can_replay()
    }

    /// Returns the error for the client if the request's body could not be read.
    #[must_use]
    pub fn failure(&self) -> Option<Problem> {
        self.upload.failure()
    }

    /// Sets whether the next attempt goes to a relay.
    pub fn set_relayed(&mut self, is_relayed: bool) {
        if is_relayed {
            self.headers.insert(&RELAY_NAME, 1.into());
        } else {
            self.headers.remove(&RELAY_NAME);
        }
    }

    fn message(&self, address: &str) -> Result<Request<StreamedBody>, HttpError> {
        let body = self.upload.replay();
        let gone = || HttpError::unreachable(address, "the body cannot be sent again");
        let mut message = Request::new(body.ok_or_else(gone)?);
        *message.method_mut() = self.method.clone();
        *message.uri_mut() = self.target.clone();
        *message.headers_mut() = self.headers.clone();
        if !self.headers.contains_key(HOST)
            && let Ok(host) = HeaderValue::try_from(address)
        {
            message.headers_mut().insert(HOST, host);
        }
        Ok(message)
    }
}

impl Proxy {
    /// Returns a proxy that connects over `network`.
    #[must_use]
    pub fn new(network: Arc<dyn Network>, slots: StreamSlots) -> Self {
        let mut limits = ClientLimits::default();
        if let Some(files) = network.open_file_limit() {
            // The servers of the process may use more than half of the file descriptors, and there
            // is one pool for each other node.
            limits.connections_per_address = limits.connections_per_address.min(files / 16);
        }
        let client = HttpClient::over(network, limits);
        Self {
            client,
            slots,
            muxes: None,
            probes: Arc::default(),
        }
    }

    /// Multiplexes small requests on shared links. Use this only for requests to cluster ports.
    #[must_use]
    pub fn multiplexed(mut self) -> Self {
        self.muxes = Some(Arc::default());
        self
    }

    /// Prepares a request for forwarding by the node `by`. `client` is the sender's address, unless
    /// the extensions have a [`Caller`].
    ///
    /// # Errors
    /// The body cannot be read, or the request needs a stream slot and none is free.
    ///
    /// # Cancel safety
    /// Dropping the future drops the request.
    pub async fn prepare(
        &self,
        mut head: Parts,
        body: StreamedBody,
        client: Option<IpAddr>,
        by: &str,
    ) -> Result<Outgoing, Box<Problem>> {
        let prepared_at = clock::now();
        // On a relay, the last element of the header `Forwarded` already describes the client.
        if head.headers.remove(&RELAY_NAME).is_none() {
            append_forwarded(&mut head, client);
        }
        let is_connect = connect_to_upgrade(&mut head);
        let upgrade = head.extensions.remove::<OnUpgrade>();
        let upgrade = upgrade.filter(|_| is_upgrade(&head.headers));
        let is_chunked = !is_grpc(&head.headers) && rules::is_chunked(&head.headers, &body);
        let upload = Upload::begin(body).await?;
        let is_small = upgrade.is_none() && matches!(upload, Upload::Whole(_));
        let slot = if is_small { None } else { self.slots.take() };
        if slot.is_none() && (upgrade.is_some() || !upload.is_bounded()) {
            return Err(Box::new(Problem::new(ProblemCode::TooMany, NO_SLOT)));
        }

        let mut headers = head.headers;
        let accepts_trailers = is_grpc(&headers) || fields::accepts_trailers(&headers);
        let length = upload.length().filter(|_| !is_chunked);
        rules::prepare_hop(&mut headers, upgrade.is_some(), length.is_none());
        if accepts_trailers {
            headers.insert(TE, HeaderValue::from_static("trailers"));
            headers.append(CONNECTION, HeaderValue::from_static("te"));
        }
        if let Some(length) =
            length.filter(|length| *length > 0 || headers.contains_key(CONTENT_LENGTH))
        {
            headers.insert(CONTENT_LENGTH, length.into());
        }
        if let Some(host) = authority(&head.uri) {
            headers.entry(HOST).or_insert(host);
        }
        let by = HeaderValue::try_from(by).unwrap_or(const { HeaderValue::from_static("unknown") });
        headers.insert(headers::FORWARDED, by);
        headers.insert(headers::FROM_NODE, HeaderValue::from_static("1"));
        trace::inject(&mut headers);
        Ok(Outgoing {
            method: head.method,
            target: head
                .uri
                .path_and_query()
                .cloned()
                .map(Uri::from)
                .unwrap_or_default(),
            headers,
            upload,
            upgrade,
            is_connect,
            slot,
            deducted_at: prepared_at,
        })
    }

    /// Sends `request` to `address`. Gives up when `rerouted` completes, because another node is
    /// responsible now. A request that was sent gets one more second for its response, which is
    /// often on its way after a planned change.
    ///
    /// # Errors
    /// The errors of [`HttpClient::send`]. After `rerouted`, [`HttpError::Unreachable`] if nothing
    /// was sent, and otherwise [`HttpError::Timeout`].
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The server may have acted on the request.
    pub async fn send(
        &self,
        address: &str,
        request: &mut Outgoing,
        rerouted: impl Future<Output = ()>,
    ) -> Result<Response<Reply>, HttpError> {
        // There is no timeout: the handler may take arbitrarily long, as it may for a client that
        // is connected to the owner directly.
        let unreachable = async {
            sleep(PROBE_INTERVAL).await;
            while Box::pin(self.is_reachable(address)).await {
                sleep(PROBE_INTERVAL).await;
            }
        };
        let begun = clock::now();
        let is_sent = AtomicBool::new(false);
        let sending = self.exchange(address, request, &is_sent);
        let mut sending = pin!(sending.map_ok(|mut response| {
            mark_refusal(response.status().as_u16(), response.headers_mut(), false);
            response
        }));
        let grace = tokio::select! {
            biased;
            () = rerouted => REROUTED_GRACE,
            response = &mut sending => return response,
            () = unreachable => Duration::ZERO,
        };
        if !is_sent.load(Ordering::Relaxed) {
            return Err(HttpError::unreachable(
                address,
                "the request was not sent in time",
            ));
        }
        let response = timeout(grace, sending).await;
        response.map_err(|_| HttpError::Timeout {
            address: address.to_owned(),
            after: begun.elapsed(),
        })?
    }

    async fn is_reachable(&self, address: &str) -> bool {
        // The lock is held while connecting, so that a thousand long polls need one connection.
        let mut probes = self.probes.lock().await;
        probes.retain(|_, probe| clock::now() < probe.expires_at);
        if !probes.contains_key(address) {
            let probe = Probe {
                has_succeeded: self.client.can_connect(address).await,
                expires_at: clock::deadline(PROBE_LIFETIME),
            };
            probes.insert(address.to_owned(), probe);
        }
        probes[address].has_succeeded
    }

    async fn exchange(
        &self,
        address: &str,
        request: &mut Outgoing,
        is_sent: &AtomicBool,
    ) -> Result<Response<Reply>, HttpError> {
        let mut parked = None;
        if let Some(mut call) = self.multiplex(address, request).await {
            is_sent.store(true, Ordering::Relaxed);
            let broken = |error| HttpError::interrupted(address, error);
            match call.outcome().await.map_err(broken)? {
                Outcome::Whole(response) => {
                    let (mut head, data) = response.into_parts();
                    fields::remove_hop_by_hop(&mut head.headers, false);
                    let reply = Reply::Whole(Full::new(data).boxed_unsync());
                    return Ok(Response::from_parts(head, reply));
                }
                Outcome::Parked(ticket) => parked = Some((ticket, call)),
                Outcome::Refused => is_sent.store(false, Ordering::Relaxed),
            }
        }
        // The box keeps the future of a multiplexed request small.
        Box::pin(self.exchange_alone(address, request, parked, is_sent)).await
    }

    /// Sends `request` on a connection of its own, or fetches its `parked` response there.
    async fn exchange_alone(
        &self,
        address: &str,
        request: &mut Outgoing,
        parked: Option<(HeaderValue, Call)>,
        is_sent: &AtomicBool,
    ) -> Result<Response<Reply>, HttpError> {
        let broken = |error: io::Error| HttpError::interrupted(address, error);
        let mut permit = None;
        if request.slot.is_none() {
            permit = match self.client.permit(address, POOL_TIMEOUT).await {
                Err(error) if parked.is_some() => {
                    return Err(broken(io::Error::other(error.to_string())));
                }
                acquired => Some(acquired?),
            };
        }
        let since = std::mem::replace(&mut request.deducted_at, clock::now());
        fields::deduct_timeout(&mut request.headers, request.deducted_at - since);
        let message = request.message(address)?;
        let mut responding = pin!(async {
            match parked {
                // The owner keeps the response until the call is dropped.
                Some((ticket, _call)) => self.fetch(address, ticket).await.map_err(broken),
                None => self.client.begin(address, message, is_sent).await,
            }
        });
        let response = match timeout(POOL_USE_MAX, &mut responding).await {
            Ok(response) => response,
            Err(_) => {
                request.slot = request.slot.take().or_else(|| self.slots.take());
                permit.take_if(|_| request.slot.is_some());
                responding.await
            }
        };
        self.reply(address, request, response?, permit).await
    }

    /// Sends `request` on the shared link, if there is one and the request is simple enough.
    async fn multiplex(&self, address: &str, request: &mut Outgoing) -> Option<Call> {
        let (Upload::Whole(body), headers) = (&request.upload, &request.headers) else {
            return None;
        };
        let muxes = self.muxes.as_ref().filter(|_| request.slot.is_none())?;
        if request.method == Method::HEAD || headers.contains_key(TE) || !headers.contains_key(HOST)
        {
            return None;
        }
        let target = request.target.path_and_query()?.as_str();
        let mux = muxes.get(&self.client, address);
        mux.opened().await;
        mux.send(request.method.as_str(), target, headers, body)
    }

    /// Fetches a parked response. Its handler has already run, so an error here never means that
    /// the request was not sent.
    async fn fetch(&self, address: &str, ticket: HeaderValue) -> io::Result<Response<Download>> {
        let attempt = || async {
            let message = Request::get(link::PATH).header(HOST, address);
            let message = message.header(link::TICKET, &ticket);
            let message = message.body(StreamedBody::default());
            let message = message.map_err(io::Error::other)?;
            let is_sent = AtomicBool::new(false);
            let response = self.client.begin(address, message, &is_sent).await;
            response.map_err(|error| io::Error::other(error.to_string()))
        };
        loop {
            let mut response = match attempt().await {
                Ok(response) => response,
                // The pooled connection may have been stale. A ticket works only once.
                Err(_) => attempt().await?,
            };
            if response.headers_mut().remove(link::TICKET).as_ref() == Some(&ticket) {
                return Ok(response);
            }
            if response.status() != StatusCode::SERVICE_UNAVAILABLE {
                return Err(io::Error::other("the owner has lost the response"));
            }
            // The owner has no free slot, and keeps the response for a limited time.
            drop(response);
            sleep(FETCH_BACKOFF).await;
        }
    }

    /// Receives a small body, or hands over a stream or an upgraded connection.
    async fn reply(
        &self,
        address: &str,
        request: &mut Outgoing,
        response: Response<Download>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Response<Reply>, HttpError> {
        let (mut head, mut body) = response.into_parts();
        let broken = |error: io::Error| HttpError::interrupted(address, error);
        let is_upgraded = head.status == StatusCode::SWITCHING_PROTOCOLS;
        fields::remove_hop_by_hop(&mut head.headers, is_upgraded);
        if request.is_connect && is_upgraded {
            head.status = StatusCode::OK;
            for name in [CONNECTION, UPGRADE, SEC_WEBSOCKET_ACCEPT] {
                head.headers.remove(name);
            }
        } else if request.is_connect && head.status.is_success() {
            // The client would mistake this response for an open tunnel.
            return Err(HttpError::protocol(address, "the upgrade was ignored"));
        }
        let reply = if is_upgraded {
            let Some((client, server)) = request.upgrade.take().zip(head.extensions.remove())
            else {
                return Err(HttpError::protocol(
                    address,
                    "an upgrade that was not requested",
                ));
            };
            let server = body.upgraded(server).await.map_err(broken)?;
            Reply::Upgrade(Tunnel::new(client, server), request.slot.take())
        } else if body
            .size_hint()
            .exact()
            .is_some_and(|length| length <= SMALL_BYTES)
        {
            let data = (&mut body).collect().await.map_err(broken)?.to_bytes();
            let is_sized = head.headers.contains_key(CONTENT_LENGTH);
            Reply::Whole(whole(data, is_sized))
        } else {
            let body = self.stream(body, request.slot.take(), permit);
            Reply::Stream(fields::unpack_trailers(body, &mut head.headers))
        };
        // The version and the extensions describe the connection between the nodes.
        let mut response = Response::new(reply);
        *response.status_mut() = head.status;
        *response.headers_mut() = head.headers;
        Ok(response)
    }

    /// Moves a streamed response from its slot in the pool, which `permit` holds, to a stream slot.
    fn stream(
        &self,
        mut body: Download,
        slot: Option<OwnedSemaphorePermit>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> StreamedBody {
        body.permit = slot.or_else(|| self.slots.take());
        if body.permit.is_some() {
            return body.boxed_unsync();
        }
        // No stream slot is free. Allow a grace period, because the handler has already run and
        // most such responses end at once.
        body.permit = permit;
        until(body.boxed_unsync(), async {
            sleep(REROUTED_GRACE).await;
            tracing::warn!("aborting a forwarded response: {NO_SLOT}");
            NO_SLOT
        })
    }
}

fn whole(data: Bytes, is_sized: bool) -> WholeBody {
    if is_sized {
        return Full::new(data).boxed_unsync();
    }
    // This is the response to a `HEAD` request for a stream. Given a plain empty body, a server
    // would derive a content length of 0.
    StreamBody::new(stream::empty::<Result<Frame<Bytes>, !>>()).boxed_unsync()
}

/// Marks a response of the application with status 429 or 503 as one that had no effect.
pub fn mark_own<B>(mut response: Response<B>) -> Response<B> {
    mark_refusal(response.status().as_u16(), response.headers_mut(), true);
    response
}

/// Returns whether `head` asks for an upgrade that its connection allows.
#[must_use]
pub fn can_upgrade(head: &Parts) -> bool {
    let asks = is_upgrade(&head.headers) || connect_protocol(head).is_some();
    asks && head.extensions.get::<OnUpgrade>().is_some()
}

/// Returns the protocol of an extended `CONNECT`, the upgrade of HTTP/2 (RFC 8441).
fn connect_protocol(head: &Parts) -> Option<HeaderValue> {
    let head = Some(head).filter(|head| head.method == Method::CONNECT)?;
    HeaderValue::from_str(head.extensions.get::<Protocol>()?.as_str()).ok()
}

/// Turns an extended `CONNECT` into an upgrade of HTTP/1.1. Returns whether `head` was one.
fn connect_to_upgrade(head: &mut Parts) -> bool {
    let Some(protocol) = connect_protocol(head) else {
        return false;
    };
    head.method = Method::GET;
    head.headers.insert(UPGRADE, protocol);
    // HTTP/2 has no WebSocket key, so use a fixed one. The key protects against caches, and there
    // is no cache between nodes.
    let key = HeaderValue::from_static("AAAAAAAAAAAAAAAAAAAAAA==");
    head.headers.insert(SEC_WEBSOCKET_KEY, key);
    true
}

/// Appends an element that describes the client to the header `Forwarded`. `client` is its address,
/// unless the extensions have a [`Caller`].
pub fn append_forwarded(head: &mut Parts, client: Option<IpAddr>) {
    let caller = head.extensions.get::<Caller>();
    let scheme = caller.map(|caller| match caller.proof {
        Proof::Plain => "http",
        _ => "https",
    });
    let client = caller.map(|caller| caller.address.ip()).or(client);
    let host = head
        .headers
        .get(HOST)
        .cloned()
        .or_else(|| authority(&head.uri));
    if let Ok(element) = HeaderValue::try_from(fields::forwarded(client, host.as_ref(), scheme)) {
        head.headers.append(FORWARDED, element);
    }
}

/// Shortens the `grpc-timeout` of a request by the time that it has `spent` before
/// [`Proxy::prepare`].
pub fn deduct_timeout(head: &mut Parts, spent: Duration) {
    fields::deduct_timeout(&mut head.headers, spent);
}

/// Returns the host of a request over HTTP/2, which has it in the pseudo-header `:authority`.
fn authority(uri: &Uri) -> Option<HeaderValue> {
    HeaderValue::try_from(uri.authority()?.as_str()).ok()
}

/// Puts a tunnel between the client and the handler of a request that [`can_upgrade`]. After a
/// response that accepts the upgrade, the caller runs the tunnel.
///
/// # Cancel safety
/// After the future is dropped, the request cannot upgrade.
pub async fn intercept_upgrade(head: &mut Parts) -> Option<Tunnel> {
    let (tunnel, pipe) = Tunnel::to_pipe(head.extensions.remove()?).await.ok()?;
    head.extensions.insert(pipe);
    Some(tunnel)
}

/// Erases the type of `body`.
pub fn streamed<B>(body: B) -> StreamedBody
where
    B: Body + Send + 'static,
    B::Error: Into<BodyError>,
{
    Erased(Box::pin(body)).boxed_unsync()
}

/// A body whose data and error types are erased. Unlike `map_frame`, this wrapper keeps the size
/// hint.
struct Erased<B>(Pin<Box<B>>);

impl<B: Body<Error: Into<BodyError>>> Body for Erased<B> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let bytes = |mut data: B::Data| data.copy_to_bytes(data.remaining());
        let frame = self
            .0
            .as_mut()
            .poll_frame(cx)
            .map_ok(|frame| frame.map_data(bytes));
        frame.map_err(|error| io::Error::other(error.into()))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
