//! [`Http2Connection`]: one HTTP/2 client connection over a [`Network`], as a `tower` service for
//! gRPC clients.
//!
//! It neither reconnects nor retries, and sends no pings. The server's side is in
//! `server/http2.rs`.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use clusterkit_base::net::{Destination, Network, Proof};
use clusterkit_base::tasks::Task;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Body;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use hyper::http::{Request, Response, Uri};
use hyper::rt::Executor;
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tower_service::Service;

type BoxError = Box<dyn Error + Send + Sync>;

/// One HTTP/2 client connection. Clones share it.
///
/// One task drives it. Dropping the last clone ends that task and closes the connection, so keep a
/// clone while the body of a response is read. Requests need only a path: the connection sets the
/// scheme and the authority.
#[derive(Clone)]
pub struct Http2Connection {
    sender: SendRequest<UnsyncBoxBody<Bytes, BoxError>>,
    scheme: Scheme,
    authority: Authority,
    task: Arc<Task>,
}

/// The reason why an HTTP/2 connection or one of its requests failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Http2Error {
    /// No connection was possible, or it had closed before the request. Nothing was sent; a retry
    /// is safe.
    #[error("no connection")]
    Unreachable(#[source] BoxError),
    /// The server accepted the connection, and then closed it or spoke another protocol. No request
    /// was sent.
    #[error("the server did not complete the HTTP/2 handshake")]
    Unsupported(#[source] BoxError),
    /// The connection or the stream broke after the request may have been sent. Unknown outcome.
    #[error("the connection broke")]
    Interrupted(#[source] BoxError),
}

impl Http2Error {
    /// Returns the error of this type among `error` and its sources, for example in a gRPC status.
    #[must_use]
    pub fn find<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        std::iter::successors(Some(error), |&cause| cause.source())
            .find_map(|cause| cause.downcast_ref())
    }
}

impl fmt::Debug for Http2Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Http2Connection")
            .field(&self.authority)
            .finish()
    }
}

impl Http2Connection {
    /// Connects to `to`, and waits for the server's `SETTINGS` frame, which proves that it speaks
    /// HTTP/2.
    ///
    /// # Errors
    /// [`Http2Error::Unreachable`] or [`Http2Error::Unsupported`]. If the server does not respond,
    /// the call may never return, so callers must apply a timeout.
    ///
    /// # Cancel safety
    /// Dropping the future closes what was opened.
    pub async fn open(network: &dyn Network, to: &Destination<'_>) -> Result<Self, Http2Error> {
        let authority = if to.host.contains(':') {
            // The zone of a link-local address means nothing to the server.
            format!("[{}]:{}", to.host.split('%').next().unwrap_or(""), to.port)
        } else {
            format!("{}:{}", to.host, to.port)
        };
        let authority = Authority::try_from(authority)
            .map_err(|error| Http2Error::Unreachable(error.into()))?;
        let connected = network.connect_http2(to).await;
        let (stream, proof) = connected.map_err(|error| Http2Error::Unreachable(error.into()))?;

        let (executor, queued) = unbounded_channel();
        let handshake = Builder::new(Queue(executor))
            // The server's first `SETTINGS` frame raises this limit.
            .initial_max_send_streams(0)
            .handshake(TokioIo::new(stream))
            .await;
        let (sender, mut dispatcher) =
            handshake.map_err(|error| Http2Error::Unreachable(error.into()))?;
        let mut io = run(queued).boxed().fuse();
        let settings = poll_fn(|context| {
            let _ = io.poll_unpin(context);
            match dispatcher.poll_unpin(context) {
                Poll::Ready(Err(error)) => Poll::Ready(Err(BoxError::from(error))),
                Poll::Ready(Ok(())) => Poll::Ready(Err("it closed the connection".into())),
                Poll::Pending if dispatcher.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
                Poll::Pending => Poll::Pending,
            }
        });
        settings.await.map_err(Http2Error::Unsupported)?;
        Ok(Self {
            sender,
            scheme: match proof {
                Proof::Plain => Scheme::HTTP,
                _ => Scheme::HTTPS,
            },
            authority,
            // After a `GOAWAY` the dispatcher ends, and `io` completes the requests in flight.
            task: Arc::new(Task::spawn(join(dispatcher, io).map(drop))),
        })
    }

    /// Returns whether the connection takes no more requests.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

impl<B> Service<Request<B>> for Http2Connection
where
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<UnsyncBoxBody<Bytes, Http2Error>>;
    type Error = Http2Error;
    type Future = BoxFuture<'static, Result<Self::Response, Http2Error>>;

    /// Always ready: requests are queued in the connection, and they fail if it is closed.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Http2Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut request = request.map(|body| body.map_err(Into::into).boxed_unsync());
        let path = request.uri().path_and_query().cloned();
        let uri = Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(path.unwrap_or_else(|| PathAndQuery::from_static("/")));
        *request.uri_mut() = uri.build().expect("invariant: every part is valid");
        let sent = self.sender.try_send_request(request);
        let task = Arc::clone(&self.task);
        Box::pin(async move {
            let _task = task;
            let broken = |error: hyper::Error| Http2Error::Interrupted(error.into());
            let response = sent.await.map_err(|mut error| match error.take_message() {
                Some(_) => {
                    Http2Error::Unreachable(io::Error::from(io::ErrorKind::NotConnected).into())
                }
                None => broken(error.into_error()),
            })?;
            Ok(response.map(|body| body.map_err(broken).boxed_unsync()))
        })
    }
}

/// An executor that hands hyper's futures to [`run`], so that they end with the connection's task.
#[derive(Clone)]
struct Queue(UnboundedSender<BoxFuture<'static, ()>>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Queue {
    fn execute(&self, future: F) {
        // The receiver is dropped only with the connection.
        let _ = self.0.send(future.boxed());
    }
}

/// Runs the futures of a [`Queue`] until it is dropped and all have ended.
async fn run(mut queued: UnboundedReceiver<BoxFuture<'static, ()>>) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(future) = queued.recv() => running.push(future),
            Some(()) = running.next() => {}
            else => return,
        }
    }
}
