//! [`Pools`]: the HTTP/1.1 connections to a process, in one pool for each worker.
//!
//! A request drives its connection in its own task. hyper-util's client has a task for each
//! connection, and the wake-ups between the two cost a proxy a good part of its time.

use std::collections::VecDeque;
use std::io;
use std::iter::once;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Request, Response, StatusCode};
use clusterkit_base::clock;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture, poll_fn};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use crate::workers::{self, WORKERS_MAX, batch_writes};

/// How long an idle connection is kept. This is below the keep-alive timeout of common servers,
/// because a request has an unknown outcome if the server closes its connection.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// One pool for each worker, indexed by [`workers::current`].
#[derive(Default)]
pub(super) struct Pools([Arc<Pool>; WORKERS_MAX + 1]);

/// The idle connections, oldest first, each with the time of its last use. A connection that is in
/// use holds a reference to its pool.
#[derive(Default)]
struct Pool(Mutex<VecDeque<(Connection, Instant)>>);

struct Connection {
    sender: SendRequest<Body>,
    driver: Fuse<BoxFuture<'static, hyper::Result<()>>>,
}

/// A connection for one request, and the pool to which it returns.
pub(super) struct Checkout(Connection, Arc<Pool>);

impl Pools {
    /// Returns an idle connection that is still open.
    pub(super) fn take(&self) -> Option<Checkout> {
        // A server may serve only one connection at a time, so sequential requests must reuse one
        // connection. Hence the pools of other workers are searched too, if none of their
        // connections is in use.
        let unused = self.0.iter().filter(|pool| Arc::strong_count(pool) == 1);
        let mut pools = once(&self.0[workers::current()]).chain(unused);
        pools.find_map(|pool| Some(Checkout(pool.take()?, Arc::clone(pool))))
    }

    /// Turns `stream` into a connection of this worker's pool.
    pub(super) async fn open(&self, stream: TokioIo<TcpStream>) -> io::Result<Checkout> {
        let handshake = Builder::new().writev(false).handshake(stream).await;
        let (sender, driver) = handshake.map_err(io::Error::other)?;
        let driver = driver.with_upgrades().boxed().fuse();
        let pool = Arc::clone(&self.0[workers::current()]);
        Ok(Checkout(Connection { sender, driver }, pool))
    }

    pub(super) fn close_expired(&self) {
        for pool in &self.0 {
            drop(pool.unexpired());
        }
    }
}

impl Pool {
    fn take(&self) -> Option<Connection> {
        loop {
            let (mut connection, _) = self.unexpired().pop_back()?;
            connection.drive(&mut Context::from_waker(Waker::noop()));
            if connection.sender.is_ready() && !connection.driver.is_terminated() {
                return Some(connection);
            }
        }
    }

    fn unexpired(&self) -> MutexGuard<'_, VecDeque<(Connection, Instant)>> {
        let mut idle = self.idle();
        let now = clock::now().into_std();
        while idle
            .pop_front_if(|entry| now > entry.1 + IDLE_TIMEOUT)
            .is_some()
        {}
        idle
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<(Connection, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Checkout {
    /// Sends `request`. After the end of the response, the connection is idle.
    pub(super) async fn send(self, request: Request<Body>) -> hyper::Result<Response<Body>> {
        let Self(mut connection, pool) = self;
        let mut responding = pin!(connection.sender.send_request(request));
        batch_writes().await;
        let response = poll_fn(|context| {
            connection.poll(context, |context| responding.as_mut().poll(context))
        });
        let response = response.await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // The driver's last step hands the socket over to the upgraded connection.
            if !connection.driver.is_terminated() {
                connection.driver.await?;
            }
            return Ok(response.map(Body::new));
        }
        // After an exception in a handler, uvicorn closes the connection without saying so. The
        // next request would fail.
        let pool = (response.status() != StatusCode::INTERNAL_SERVER_ERROR).then_some(pool);
        Ok(response.map(|body| {
            Body::new(ResponseBody {
                body,
                has_ended: false,
                connection: Some(connection),
                pool,
            })
        }))
    }
}

impl Connection {
    /// Drives the connection until `output`, which it feeds, is ready.
    fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        mut output: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        // The driver and `output` both run in this task. If they had the task's waker, each would
        // wake the task for work that is done right here.
        let quiet = &mut Context::from_waker(Waker::noop());
        if let ready @ Poll::Ready(_) = output(quiet) {
            return ready;
        }
        self.drive(context);
        output(context)
    }

    /// Reads and writes as much as possible. Errors are reported through the response or its body.
    fn drive(&mut self, context: &mut Context<'_>) {
        let _ = self.driver.poll_unpin(context);
    }
}

struct ResponseBody {
    body: Incoming,
    has_ended: bool,
    connection: Option<Connection>,
    /// `None` if the connection must not be reused.
    pool: Option<Arc<Pool>>,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Self {
            body, connection, ..
        } = &mut *self;
        let connection = connection
            .as_mut()
            .expect("invariant: it is taken only on drop");
        let polled = connection.poll(context, |context| Pin::new(&mut *body).poll_frame(context));
        self.has_ended = matches!(polled, Poll::Ready(None));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let is_complete = self.has_ended || self.body.is_end_stream();
        if let Some(connection) = self.connection.take().filter(|_| is_complete)
            && let Some(pool) = &self.pool
        {
            pool.idle().push_back((connection, clock::now().into_std()));
        }
    }
}
