//! [`Server`]: a port of the agent, for HTTP/1.1 and HTTP/2.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use clusterkit::internal::ProcessLimit;
use clusterkit::internal::rules::{EventSource, HEAD_MAX_BYTES};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::problem::Problem;
use crate::workers::batch_writes;

/// How long requests may continue after the node has stopped. This is as long as a handover waits
/// by default.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a connection may be without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The delay after a failed `accept`, which would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// How often a port that is at its connection limit reports this. The status shows a limit only
/// while the reports keep coming.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The listen backlog. It is large because a client that overflows it retries only after a second.
const BACKLOG: u16 = 4_096;

/// The maximum number of streams on one HTTP/2 connection. A load balancer or a gRPC channel
/// carries the streams of many clients.
const STREAMS_MAX: u32 = 4_096;

/// The receive window of an HTTP/2 connection. It is 32 times the window of a stream, so that a
/// paused upload delays no other stream.
const WINDOW_BYTES: u32 = 32 << 20;

/// The longest request line that nginx sends.
const REQUEST_LINE_BYTES: usize = 8 << 10;

/// Responds to the requests of one connection.
pub(crate) type Handler =
    Box<dyn Fn(Request) -> BoxFuture<'static, Result<Response, !>> + Send + Sync>;

type MakeHandler = Box<dyn Fn(SocketAddr) -> Handler + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Server {
    address: SocketAddr,
    make_handler: Arc<OnceLock<MakeHandler>>,
    draining: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    /// Listens at `address`, the value of `flag`. Connections are assigned to the `runtimes`
    /// round-robin. Once `connections` are open, further clients wait.
    pub(crate) async fn bind(
        flag: &str,
        address: &str,
        connections: usize,
        runtimes: Vec<Handle>,
    ) -> anyhow::Result<Self> {
        let bound = listen(address).await;
        let (listener, address) =
            bound.with_context(|| format!("cannot listen at {flag} {address}"))?;
        clusterkit::net::keep_alive(&listener)?;
        let server = Self {
            address,
            make_handler: Arc::default(),
            draining: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let accepting = server.clone().accept(listener, connections, runtimes);
        let draining = server.draining.clone();
        server
            .tasks
            .spawn(draining.run_until_cancelled_owned(accepting));
        Ok(server)
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the function that creates a handler from the address of a client. Until then, requests
    /// get 503.
    pub(crate) fn serve(&self, make: impl Fn(SocketAddr) -> Handler + Send + Sync + 'static) {
        let _ = self.make_handler.set(Box::new(make));
    }

    /// Closes the port, and waits for the requests in progress.
    pub(crate) async fn drain(&self) {
        self.draining.cancel();
        self.tasks.close();
        let _ = timeout(DRAIN_TIMEOUT, self.tasks.wait()).await;
    }

    async fn accept(self, listener: TcpListener, connections: usize, runtimes: Vec<Handle>) {
        let slots = Arc::new(Semaphore::new(connections));
        for runtime in runtimes.iter().cycle() {
            let slot = loop {
                if slots.available_permits() == 0 {
                    ProcessLimit::CONNECTIONS.report(format_args!(
                        "clients wait at {}: it has {connections} connections, a quarter of the \
                         open-file limit (ulimit -n)",
                        self.address
                    ));
                }
                if let Ok(slot) = timeout(REPORT_INTERVAL, Arc::clone(&slots).acquire_owned()).await
                {
                    break slot;
                }
            };
            match listener.accept().await {
                Ok((stream, client)) => {
                    let server = self.clone();
                    let serving = async move {
                        // This registers the socket with the runtime of the task.
                        match stream.into_std().and_then(TcpStream::from_std) {
                            Ok(stream) => server.serve_connection(stream, client).await,
                            Err(error) => tracing::warn!(%error, "could not serve a connection"),
                        }
                        drop(slot);
                    };
                    self.tasks.spawn_on(serving, runtime);
                }
                Err(error) => {
                    if !ProcessLimit::report_if_out_of_files(&error) {
                        tracing::warn!(address = %self.address, %error, "could not accept a \
                            connection");
                    }
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream, client: SocketAddr) {
        let _ = stream.set_nodelay(true);
        // hyper waits for the first bytes without a timeout.
        let first_bytes = timeout(IDLE_TIMEOUT, is_http10(&stream));
        let Some(Ok(Ok(is_http10))) = self.draining.run_until_cancelled(first_bytes).await else {
            return;
        };
        // HTTP/1.0, the default of nginx, ends a response by closing the connection. Only a TCP
        // reset tells the client that the response was truncated.
        let socket = if is_http10 {
            SockRef::from(&stream).try_clone().ok()
        } else {
            None
        };
        let set_linger = |linger| socket.as_ref().map(|socket| socket.set_linger(linger));
        set_linger(Some(Duration::ZERO));
        if self.serve_requests(stream, client).await {
            set_linger(None);
        }
    }

    /// Returns whether the connection has ended without an error.
    async fn serve_requests(&self, stream: TcpStream, client: SocketAddr) -> bool {
        let handler = OnceLock::new();
        let service = service_fn(|request: Request<Incoming>| {
            let responding = match self.make_handler.get() {
                Some(make) => handler.get_or_init(|| make(client))(request.map(Body::new)),
                None => match EventSource::of(request.method(), request.headers()) {
                    Some(source) => Box::pin(async { Ok(source.retry().map(Body::from)) }),
                    None => Problem::unavailable("the node has not started yet")
                        .refuse(request.headers()),
                },
            };
            async move {
                let response = responding.await;
                batch_writes().await;
                response
            }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http2()
            .max_concurrent_streams(STREAMS_MAX)
            .initial_connection_window_size(WINDOW_BYTES)
            .max_header_list_size(HEAD_MAX_BYTES.try_into().unwrap_or(u32::MAX));
        let mut http1 = builder.http1();
        http1
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .writev(false);
        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            ended = connection.as_mut() => return ended.is_ok(),
            // Each connection has its own token, so that they do not contend for one lock.
            () = self.draining.child_token().cancelled_owned() => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await.is_ok()
    }
}

/// Waits for the first bytes of a client, and returns whether they are a request of HTTP/1.0.
async fn is_http10(stream: &TcpStream) -> io::Result<bool> {
    let mut start = vec![0; REQUEST_LINE_BYTES];
    let length = stream.peek(&mut start).await?;
    let line = start[..length].split(|byte| *byte == b'\n').next();
    Ok(line.is_some_and(|line| line.ends_with(b" HTTP/1.0\r")))
}

/// Returns a listener, and the address to announce. `:port` is every interface, with IPv6 if the
/// machine has it.
async fn listen(address: &str) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = match address.strip_prefix(':').map(str::parse) {
        Some(Ok(port)) => match listen_dual_stack(port) {
            Ok(listener) => {
                let port = listener.local_addr()?.port();
                return Ok((listener, (Ipv4Addr::UNSPECIFIED, port).into()));
            }
            Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?,
        },
        _ => TcpListener::bind(address).await?,
    };
    SockRef::from(&listener).listen(BACKLOG.into())?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(false)?;
    // On Windows, `SO_REUSEADDR` would let other processes take the port.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG.into())
}
