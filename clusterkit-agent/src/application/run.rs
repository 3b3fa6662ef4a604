//! [`Run`]: one process of the application, and the connections to it.
//!
//! A process that has restarted has lost its memory, so it must get no request that was meant for its predecessor. A run
//! therefore ends when its port refuses a connection, belongs to another socket, or responds with another [`INSTANCE`].

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{HOST, TE};
use axum::http::uri::{Authority, Scheme};
use axum::http::{HeaderName, HeaderValue, Request, Response, Uri, Version};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::listener;
use crate::problem::{Problem, is_grpc};

pub(crate) const PARTITION: HeaderName = HeaderName::from_static("x-clusterkit-partition");
pub(crate) const FENCING_TOKEN: HeaderName = HeaderName::from_static("x-clusterkit-fencing-token");
/// Marks a request of the agent itself.
pub(crate) const HOOK: HeaderName = HeaderName::from_static("x-clusterkit-hook");
/// An application may name its process in this header of its responses.
const INSTANCE: HeaderName = HeaderName::from_static("x-clusterkit-instance");

/// Below the keep-alive of common servers: a request on a connection that they close has an unknown outcome.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Run {
    process: Process,
    http1: Client<Process, Body>,
    http2: Client<Process, Body>,
    instance: OnceLock<HeaderValue>,
    has_responded: AtomicBool,
}

/// Connects to one process.
#[derive(Clone)]
struct Process {
    address: Authority,
    /// The listening socket, where the kernel shows it.
    socket: Arc<OnceLock<u64>>,
    ended: CancellationToken,
}

impl Run {
    pub(super) fn new(address: Authority, ended: CancellationToken) -> Self {
        let process = Process {
            address,
            socket: Arc::default(),
            ended,
        };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.pool_idle_timeout(IDLE_TIMEOUT);
        Self {
            http1: builder.build(process.clone()),
            http2: builder.http2_only(true).build(process.clone()),
            process,
            instance: OnceLock::new(),
            has_responded: AtomicBool::new(false),
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.process.ended.is_cancelled()
    }

    pub(crate) async fn ended(&self) {
        self.process.ended.cancelled().await;
    }

    /// Returns whether a response has arrived since the last call.
    pub(crate) fn take_responded(&self) -> bool {
        self.has_responded.swap(false, Ordering::Relaxed)
    }

    /// Sends `request` over HTTP/1.1, or a gRPC call over HTTP/2.
    pub(crate) async fn send(
        &self,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, Problem> {
        let address = &self.process.address;
        if self.has_ended() {
            return Err(Problem::unavailable(format!(
                "the application at {address} is down"
            )));
        }
        let mut target = std::mem::take(request.uri_mut()).into_parts();
        (target.scheme, target.authority) = (Some(Scheme::HTTP), Some(address.clone()));
        *request.uri_mut() = Uri::from_parts(target).map_err(Problem::invalid)?;
        let client = if is_grpc(request.headers()) {
            request.headers_mut().remove(HOST);
            request
                .headers_mut()
                .insert(TE, HeaderValue::from_static("trailers"));
            *request.version_mut() = Version::HTTP_2;
            &self.http2
        } else {
            *request.version_mut() = Version::HTTP_11;
            &self.http1
        };
        let response = client.request(request).await.map_err(|error| {
            let is_unsent = error.is_connect();
            let cause = anyhow::Error::new(error);
            let cause = cause.root_cause();
            match is_unsent {
                true => Problem::unavailable(format!(
                    "cannot connect to the application at {address}: {cause}"
                )),
                false => Problem::unknown(format!(
                    "the application at {address} did not respond: {cause}"
                )),
            }
        })?;
        if let Some(instance) = response.headers().get(INSTANCE)
            && instance != self.instance.get_or_init(|| instance.clone())
        {
            self.process.ended.cancel();
            return Err(Problem::unknown(format!(
                "another process has responded at {address}: the application has restarted, or has several workers"
            )));
        }
        self.has_responded.store(true, Ordering::Relaxed);
        Ok(response)
    }
}

impl Process {
    async fn connect(self) -> io::Result<TokioIo<TcpStream>> {
        let connected = TcpStream::connect(self.address.as_str()).await;
        let stream = connected.inspect_err(|error| {
            if error.kind() == io::ErrorKind::ConnectionRefused {
                self.ended.cancel();
            }
        })?;
        stream.set_nodelay(true)?;
        // After the connect: if the socket is still the same, it has accepted this connection.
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
