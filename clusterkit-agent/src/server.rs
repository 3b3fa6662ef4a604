//! [`Server`]: a port of the agent, for HTTP/1.1 and HTTP/2.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::problem::Problem;
use crate::workers::batch_writes;

/// How long requests may go on after the node has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection may be without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The delay after a failed `accept`, which would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Responds to the requests of one connection.
pub(crate) type Handler =
    Box<dyn Fn(Request) -> BoxFuture<'static, Result<Response, Infallible>> + Send + Sync>;

type MakeHandler = Box<dyn Fn(SocketAddr) -> Handler + Send + Sync>;

#[derive(Clone)]
pub(crate) struct Server {
    address: SocketAddr,
    make_handler: Arc<OnceLock<MakeHandler>>,
    draining: CancellationToken,
    tasks: TaskTracker,
}

impl Server {
    /// Listens at `address`, the value of `flag`. The `runtimes` take the clients in turn; those beyond `connections` wait.
    pub(crate) async fn bind(
        flag: &str,
        address: &str,
        connections: usize,
        runtimes: Vec<Handle>,
    ) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen at {flag} {address}"))?;
        clusterkit::net::keep_alive(&listener)?;
        let server = Self {
            address: listener.local_addr()?,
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

    /// Sets what makes the handler for the address of a client. Until then, requests get 503.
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
            if slots.available_permits() == 0 {
                tracing::debug!(connections, "no connection slot is free: raise `ulimit -n`");
            }
            let slot = Arc::clone(&slots).acquire_owned().await;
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
                    tracing::warn!(address = %self.address, %error, "could not accept a connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    async fn serve_connection(&self, stream: TcpStream, client: SocketAddr) {
        let _ = stream.set_nodelay(true);
        // hyper waits for the first bytes without a timeout.
        let first_bytes = timeout(IDLE_TIMEOUT, stream.readable());
        let Some(Ok(Ok(()))) = self.draining.run_until_cancelled(first_bytes).await else {
            return;
        };
        let handler = OnceLock::new();
        let service = service_fn(|request: Request<Incoming>| {
            let responding = match self.make_handler.get() {
                Some(make) => handler.get_or_init(|| make(client))(request.map(Body::new)),
                None => {
                    Problem::unavailable("the node has not started yet").refuse(request.headers())
                }
            };
            async move {
                let response = responding.await;
                batch_writes().await;
                response
            }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        let mut http1 = builder.http1();
        http1
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE_TIMEOUT)
            .writev(false);
        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        tokio::select! {
            biased;
            _ = connection.as_mut() => return,
            // Each connection has its own token, so that they do not contend for one lock.
            () = self.draining.child_token().cancelled_owned() => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}
