//! [`Server`]: a port of the agent, for HTTP/1.1 and HTTP/2.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::response::Response;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SetOnce};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Service, ServiceExt};

use crate::problem::{Problem, is_grpc};

/// How long requests may go on after the node has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a connection may be without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The delay after a failed `accept`, which would fail again at once.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub(crate) struct Server<S> {
    address: SocketAddr,
    service: Arc<SetOnce<S>>,
    draining: CancellationToken,
    tasks: TaskTracker,
}

impl<S> Server<S>
where
    S: Service<Request, Response = Response, Error = Infallible, Future: Send>,
    S: Clone + Send + Sync + 'static,
{
    /// Listens at `address`, the value of `flag`. Clients beyond `connections` wait.
    pub(crate) async fn bind(
        flag: &str,
        address: &str,
        connections: usize,
    ) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen at {flag} {address}"))?;
        clusterkit::net::keep_alive(&listener)?;
        let server = Self {
            address: listener.local_addr()?,
            service: Arc::default(),
            draining: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let accepting = server.clone().accept(listener, connections);
        let draining = server.draining.clone();
        server
            .tasks
            .spawn(draining.run_until_cancelled_owned(accepting));
        Ok(server)
    }

    pub(crate) const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sets the service. Until then, requests get 503.
    pub(crate) fn serve(&self, service: S) {
        let _ = self.service.set(service);
    }

    /// Closes the port, and waits for the requests in progress.
    pub(crate) async fn drain(&self) {
        self.draining.cancel();
        self.tasks.close();
        let _ = timeout(DRAIN_TIMEOUT, self.tasks.wait()).await;
    }

    async fn accept(self, listener: TcpListener, connections: usize) {
        let slots = Arc::new(Semaphore::new(connections));
        loop {
            if slots.available_permits() == 0 {
                tracing::debug!(connections, "no connection slot is free: raise `ulimit -n`");
            }
            let slot = Arc::clone(&slots).acquire_owned().await;
            match listener.accept().await {
                Ok((stream, client)) => {
                    let server = self.clone();
                    self.tasks.spawn(async move {
                        server.serve_connection(stream, client).await;
                        drop(slot);
                    });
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
        let service = service_fn(|mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectInfo(client));
            let service = self.service.get().cloned();
            async move {
                let Some(service) = service else {
                    let problem = Problem::unavailable("the node has not started yet");
                    return Ok(problem.respond(is_grpc(request.headers())));
                };
                service.oneshot(request.map(Body::new)).await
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
