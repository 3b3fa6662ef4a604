//! Serves connections that begin with HTTP/2, as the connections of gRPC clients do.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use clusterkit_base::clock;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::HttpService;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::body::SHUTDOWN_IDLE_TIMEOUT;
use super::handler::{HEAD_BYTES, ServerLimits};
use super::stall::StallGuard;
use super::usage::TrackedBody;

/// The HTTP/2 connection preface. No HTTP/1.1 request begins with it.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// An executor that runs a connection's requests in the connection's own task, so that they end
/// with it.
#[derive(Clone)]
struct Requests(UnboundedSender<BoxFuture<'static, ()>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Requests {
    fn execute(&self, request: F) {
        // A panic in the body of one response must not end the other requests of the connection.
        let request = AssertUnwindSafe(request).catch_unwind().map(drop);
        // The receiver is dropped only with the connection.
        let _ = self.0.send(request.boxed());
    }
}

/// Serves a connection until it ends. Once `ending` is cancelled, in-flight requests are completed.
/// The client may have vanished, so the connection is then closed shortly after the last request,
/// without waiting for the client.
pub(super) async fn serve<S>(
    stream: StallGuard,
    service: S,
    limits: &ServerLimits,
    ending: &CancellationToken,
) -> hyper::Result<()>
where
    S: HttpService<Incoming, ResBody = TrackedBody, Error = !>,
    S::Future: Send + 'static,
{
    let (requests, mut new) = unbounded_channel();
    let served = Builder::new(Requests(requests))
        .timer(TokioTimer::new())
        // A client may keep an idle connection as long as it responds to pings.
        .keep_alive_interval(limits.header_read_timeout)
        .keep_alive_timeout(limits.write_stall_timeout)
        .max_header_list_size(u32::try_from(HEAD_BYTES).unwrap_or(u32::MAX))
        .serve_connection(TokioIo::new(stream), service);
    let mut served = pin!(served);
    let mut running = FuturesUnordered::new();
    let mut is_closing = false;
    let mut idle_timer = pin!(sleep(SHUTDOWN_IDLE_TIMEOUT));
    loop {
        tokio::select! {
            ended = served.as_mut() => return ended,
            Some(request) = new.recv() => running.push(request),
            Some(()) = running.next() =>
                idle_timer.as_mut().reset(clock::deadline(SHUTDOWN_IDLE_TIMEOUT)),
            () = ending.cancelled(), if !is_closing => {
                is_closing = true;
                served.as_mut().graceful_shutdown();
                idle_timer.as_mut().reset(clock::deadline(SHUTDOWN_IDLE_TIMEOUT));
            }
            () = idle_timer.as_mut(), if is_closing && running.is_empty() => return Ok(()),
        }
    }
}
