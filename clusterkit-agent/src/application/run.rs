//! [`Run`]: one process of the application, and the connections to it.
//!
//! A process that has restarted has lost its memory, so it must get no request that was meant for
//! its predecessor. A run therefore ends when its port refuses a connection, belongs to another
//! socket, or responds with another [`INSTANCE`].

use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll};

use axum::body::Body;
use axum::http::header::{Entry, HOST, TE};
use axum::http::uri::{Authority, Scheme};
use axum::http::{HeaderName, HeaderValue, Request, Response, Uri, Version};
use clusterkit::internal::{ProcessLimit, is_grpc, rules};
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::listener::{self, Listener};
use super::pool::{Checkout, IDLE_TIMEOUT, Pools};
use crate::problem::Problem;

pub(crate) const PARTITION: HeaderName = HeaderName::from_static("x-clusterkit-partition");
pub(crate) const FENCING_TOKEN: HeaderName = HeaderName::from_static("x-clusterkit-fencing-token");
/// Marks a request of the agent itself.
pub(crate) const HOOK: HeaderName = HeaderName::from_static("x-clusterkit-hook");
/// Proves that a request comes from the agent, for an application that other callers can reach too.
const HOOK_TOKEN: HeaderName = HeaderName::from_static("x-clusterkit-hook-token");
/// An application may name its process in this header of its responses.
const INSTANCE: HeaderName = HeaderName::from_static("x-clusterkit-instance");

/// The maximum number of gRPC calls on one connection. Servers queue the calls beyond their own
/// limit, which is 100 or more.
const CALLS_MAX: u32 = 64;

/// The flow-control window of a call: how many bytes it may receive that its client has not read
/// yet. The window of a connection has room for all its calls, so that a paused reader delays no
/// other call.
const CALL_WINDOW_BYTES: u32 = 1 << 20;

pub(crate) struct Run {
    process: Process,
    http1: Pools,
    /// The gRPC clients. Each has one connection, and every call in progress holds a reference to
    /// its client.
    http2: Mutex<Vec<Arc<Client<Process, Body>>>>,
    instance: OnceLock<HeaderValue>,
    has_responded: AtomicBool,
    hook_token: Option<HeaderValue>,
    /// How many requests the application serves at once, if it has said so.
    pub(crate) workers: OnceLock<u32>,
}

/// Connects to one process.
#[derive(Clone)]
struct Process {
    address: Authority,
    /// The process's listening socket, on systems whose kernel shows it.
    socket: Arc<OnceLock<Listener>>,
    ended: CancellationToken,
}

impl Run {
    pub(super) fn new(
        address: Authority,
        hook_token: Option<HeaderValue>,
        ended: CancellationToken,
    ) -> Self {
        let process = Process {
            address,
            socket: Arc::default(),
            ended,
        };
        Self {
            http1: Pools::default(),
            http2: Mutex::default(),
            process,
            instance: OnceLock::new(),
            has_responded: AtomicBool::new(false),
            hook_token,
            workers: OnceLock::new(),
        }
    }

    /// Returns whether the application is known to listen beyond loopback.
    pub(crate) fn is_exposed(&self) -> bool {
        self.process
            .socket
            .get()
            .is_some_and(|socket| socket.has_all_addresses)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.process.ended.is_cancelled()
    }

    pub(super) fn end(&self) {
        self.process.ended.cancel();
    }

    pub(crate) async fn ended(&self) {
        self.process.ended.cancelled().await;
    }

    /// Returns whether a response has arrived since the last call.
    pub(crate) fn take_responded(&self) -> bool {
        self.has_responded.swap(false, Ordering::Relaxed)
    }

    /// Closes the connections that have been idle for too long, including those of workers that get
    /// no requests.
    pub(crate) fn close_expired(&self) {
        self.http1.close_expired();
    }

    /// Sends `request` over HTTP/1.1, or a gRPC call over HTTP/2.
    pub(crate) async fn send(&self, mut request: Request<Body>) -> Result<Response<Body>, Problem> {
        let address = &self.process.address;
        if self.has_ended() {
            return Err(self.unreachable("it has stopped"));
        }
        if let Some(token) = &self.hook_token
            && request.headers().contains_key(HOOK)
        {
            request.headers_mut().insert(HOOK_TOKEN, token.clone());
        }
        let mut response = if is_grpc(request.headers()) {
            Box::pin(self.send_grpc(request)).await?
        } else {
            *request.version_mut() = Version::HTTP_11;
            if let Entry::Vacant(host) = request.headers_mut().entry(HOST) {
                host.insert(address.as_str().try_into().map_err(Problem::invalid)?);
            }
            let connection = match self.http1.take() {
                Some(idle) => idle,
                None => Box::pin(self.connect_http1()).await?,
            };
            let response = connection.send(request).await;
            response.map_err(|error| self.interrupted(&error.into()))?
        };
        // The header is removed, because an instance that received it in a response could relay it
        // as its own.
        if let Some(instance) = response.headers_mut().remove(INSTANCE)
            && instance != self.instance.get_or_init(|| instance.clone())
        {
            self.process.ended.cancel();
            return Err(Problem::unknown(format!(
                "another process has responded at {address}: the application has restarted, or \
                 has several workers"
            )));
        }
        // Load before storing: a store for every request would make the workers contend.
        if !self.has_responded.load(Ordering::Relaxed) {
            self.has_responded.store(true, Ordering::Relaxed);
        }
        Ok(response)
    }

    async fn connect_http1(&self) -> Result<Checkout, Problem> {
        let connecting = async { self.http1.open(self.process.clone().connect().await?).await };
        connecting.await.map_err(|error| self.unreachable(error))
    }

    async fn send_grpc(&self, mut request: Request<Body>) -> Result<Response<Body>, Problem> {
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        target.scheme = Some(Scheme::HTTP);
        target.authority = Some(self.process.address.clone());
        *request.uri_mut() = Uri::from_parts(target).map_err(Problem::invalid)?;
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().remove(HOST);
        request
            .headers_mut()
            .insert(TE, HeaderValue::from_static("trailers"));
        let client = self.grpc_client();
        match client.request(request).await {
            Ok(response) => Ok(response.map(|body| {
                Body::new(body.map_frame(move |mut frame| {
                    // The reference counts the call against its connection's limit until the
                    // response is dropped.
                    let _ = &client;
                    if let Some(trailers) = frame.trailers_mut() {
                        rules::clean_foreign_fields(trailers);
                    }
                    frame
                }))
            })),
            Err(error) if error.is_connect() => {
                Err(self.unreachable(anyhow::Error::new(error).root_cause()))
            }
            Err(error) => Err(self.interrupted(&error.into())),
        }
    }

    /// Returns a client whose connection has room for one more call.
    fn grpc_client(&self) -> Arc<Client<Process, Body>> {
        let mut clients = self.http2.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients
            .iter()
            .find(|client| Arc::strong_count(client) <= CALLS_MAX as usize)
        {
            return Arc::clone(client);
        }
        let client = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http2_only(true)
            .http2_initial_stream_window_size(CALL_WINDOW_BYTES)
            // The window is doubled, because a receiver reopens a window only after it has consumed
            // a good part of it.
            .http2_initial_connection_window_size(2 * CALLS_MAX * CALL_WINDOW_BYTES)
            .build(self.process.clone());
        Arc::clone(clients.push_mut(Arc::new(client)))
    }

    fn unreachable(&self, cause: impl Display) -> Problem {
        let address = &self.process.address;
        Problem::unavailable(format!(
            "cannot connect to the application at {address}: {cause}"
        ))
    }

    fn interrupted(&self, error: &anyhow::Error) -> Problem {
        let address = &self.process.address;
        let cause = error.root_cause();
        Problem::unknown(format!(
            "the application at {address} did not respond: {cause}"
        ))
    }
}

impl Process {
    async fn connect(self) -> io::Result<TokioIo<TcpStream>> {
        let connected = TcpStream::connect(self.address.as_str()).await;
        let stream = connected.inspect_err(|error| {
            ProcessLimit::report_if_out_of_files(error);
            if error.kind() == io::ErrorKind::ConnectionRefused {
                self.ended.cancel();
            }
        })?;
        stream.set_nodelay(true)?;
        // This check must follow the connect: if the listening socket is still the same one, then
        // that socket has accepted this connection.
        let known = self.socket.get().copied();
        if let Some(socket) = listener::find(stream.peer_addr()?, known)?
            && socket != *self.socket.get_or_init(|| socket)
        {
            self.ended.cancel();
            return Err(io::Error::other("it has restarted"));
        }
        Ok(TokioIo::new(stream))
    }
}

impl tower::Service<Uri> for Process {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect())
    }
}
