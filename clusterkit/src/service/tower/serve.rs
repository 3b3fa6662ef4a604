//! [`ClusterKit::serve`] and its variants: the application's service on the cluster port, and the
//! node's endpoints on a port of the application.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::tasks::{Ended, Task};
use clusterkit_http::server::{Handler, Request as ServerRequest, Response as ServerResponse};
use clusterkit_http::tower::{
    Body, BodyError, Endpoints, StreamedBody, StreamingHandler, TowerHandler,
};
use http::{HeaderMap, Request, Response};
use http_body_util::Full;
use tokio::runtime::Handle;
use tower_service::Service;
use tracing::Instrument as _;

use super::BODY_MAX_BYTES;
use super::key::Streams;
use super::origin::OnClusterPort;
use crate::config::options::Options;
use crate::endpoints::Port;
use crate::node::ClusterKit;
use crate::rt::runtime::Runtimes;
use crate::service::server::endpoints;

/// # The application's routes
impl Options {
    /// Lets `service` handle all requests to the port of the cluster whose paths are not the
    /// cluster's, even while the node is still looking for its cluster. [`ClusterKit::serve`] has
    /// the details. Use that function for a service that needs the node, as
    /// [`OwnerLayer`](crate::routing::OwnerLayer) does.
    pub fn serve<S, R>(mut self, service: S) -> Self
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + Sync + 'static,
        S::Future: Send,
        S::Error: fmt::Display + Send,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BodyError>,
    {
        let handler = Arc::new(TowerHandler::new(OnClusterPort(service), BODY_MAX_BYTES));
        self.program = Some(Arc::new(move |runtimes| {
            let handler = Arc::clone(&handler);
            let runtimes = runtimes.clone();
            Arc::new(OnAppRuntime { handler, runtimes })
        }));
        self
    }
}

impl ClusterKit {
    /// Lets `service` handle all requests to the port of the cluster whose paths are not the
    /// cluster's: an axum `Router`, for example. It replaces an earlier service. These paths are
    /// reserved: everything below `/v1/` and `/peer/`, `/health`, `/ready` and `/metrics`, and from
    /// the Go releases `/cluster`, `/partitions`, `/nodes`, `/consensus` and `/join`.
    ///
    /// In a cluster that is not secured, every client that reaches this port can also remove nodes.
    /// So give a public service a port of its own, with [`Options::service`] and
    /// [`OwnerLayer::service`](crate::routing::OwnerLayer::service). On loopback, such a node
    /// refuses the requests of [foreign web pages](Self::foreign_origin).
    ///
    /// Until this function is called, these requests go to the service of [`Options::serve`], or
    /// get status 503.
    ///
    /// Requests run on the async runtime that started the node, with their whole body buffered, up
    /// to 16 MiB. Clients may use HTTP/1.1 or HTTP/2, which gRPC needs. Without TLS, HTTP/2
    /// requires prior knowledge. The service can stream its response and upgrade the connection.
    /// For streamed requests, use [`Self::serve_streaming`]. When the node stops, responses are
    /// sent to their end, but a response that is idle for half a second is aborted, and so are
    /// upgraded connections.
    ///
    /// With the feature `axum`, a `Router` also takes larger bodies that an
    /// [`OwnerLayer`](crate::routing::OwnerLayer) forwards from the application's own port. For any
    /// other service, the layer applies the limit there too, on every node.
    pub fn serve<S, R>(&self, service: S)
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + Sync + 'static,
        S::Future: Send,
        S::Error: fmt::Display + Send,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BodyError>,
    {
        #[cfg(feature = "axum")]
        if let Some(router) = (&service as &dyn std::any::Any).downcast_ref() {
            return self.set_handler(super::router::RouterHandler::new(router), false);
        }
        self.set_handler(
            TowerHandler::new(OnClusterPort(service), BODY_MAX_BYTES),
            true,
        );
    }

    /// Does the same as [`Self::serve`], but `service` gets each request at once and reads its body
    /// while it arrives: for large uploads, and for gRPC calls that stream requests.
    ///
    /// The body has no size limit, so the service must set one. The extractors of axum and the
    /// messages of tonic have a limit by default. Over HTTP/1.1, a body fails after 60 s without
    /// data, unless it belongs to a gRPC call.
    pub fn serve_streaming<S, R>(&self, service: S)
    where
        S: Service<Request<StreamedBody>, Response = Response<R>> + Clone + Send + Sync + 'static,
        S::Future: Send,
        S::Error: fmt::Display + Send,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BodyError>,
    {
        self.set_handler(StreamingHandler::new(OnClusterPort(service)), false);
    }

    /// Returns why a request with `headers` should get status 403: it comes from a web page of
    /// another origin, or names a host that this node does not have. A port of the application
    /// needs this check if it is on loopback, and has no login.
    ///
    /// This is the same check as on the node's own port. So it honours [`Options::allow_origin`],
    /// and returns `None` unless the node is unsecured and on loopback.
    #[must_use]
    pub fn foreign_origin(&self, headers: &HeaderMap) -> Option<String> {
        self.inner
            .loopback_guard
            .get()?
            .refusal(|name| Some(headers.get(name)?.as_bytes()))
    }

    fn set_handler(&self, handler: impl Handler, limits_bodies: bool) {
        let streams = Streams::of(&self.inner.ownership);
        streams
            .limits_bodies
            .store(limits_bodies, Ordering::Relaxed);
        let handler = Arc::new(handler);
        let runtimes = self.inner.runtimes.clone();
        let program: Arc<dyn Handler> = Arc::new(OnAppRuntime { handler, runtimes });
        self.inner.program.store(Some(Arc::new(program)));
    }

    /// Returns the endpoints that operators and clients of the cluster use, such as `/v1/topology`
    /// and `/metrics`, as a service for another server of the application. With axum:
    /// `router.nest_service("/cluster", ck.endpoints())`.
    ///
    /// Other nodes do not use it: they need the port of the cluster.
    ///
    /// In a cluster that is not secured, every client that reaches these paths can remove nodes. In
    /// a secured one, clients send a token: give the other server TLS, or the token crosses the
    /// network in the clear.
    #[must_use]
    pub fn endpoints(&self) -> Endpoints {
        let api = endpoints(&self.inner, Port::Application);
        Endpoints::new(api, self.inner.local.stop.clone())
    }
}

/// Runs requests on the application's runtime, so that they cannot block the node's runtime.
struct OnAppRuntime<H> {
    handler: Arc<H>,
    runtimes: Runtimes,
}

#[async_trait]
impl<H: Handler> Handler for OnAppRuntime<H> {
    fn accept(&self, head: &ServerRequest) -> Result<usize, Box<ServerResponse>> {
        self.handler.accept(head)
    }

    fn streams_body(&self, head: &ServerRequest) -> bool {
        self.handler.streams_body(head)
    }

    fn refuse_body(&self, head: &ServerRequest, status: u16, message: &str) -> ServerResponse {
        self.handler.refuse_body(head, status, message)
    }

    async fn handle(&self, request: ServerRequest) -> ServerResponse {
        if Handle::current().id() == self.runtimes.program.id() {
            return self.handler.handle(request).await;
        }
        let handler = Arc::clone(&self.handler);
        let handling = async move { handler.handle(request).await }.in_current_span();
        match Task::spawn_on(&self.runtimes.program, handling)
            .join()
            .await
        {
            Ended::Done(response) => response,
            Ended::Panicked(panic) => {
                tracing::error!(%panic, "the application's service panicked");
                self.refuse(500, "the service panicked")
            }
            Ended::Aborted => {
                self.refuse(504, "the application stopped while it handled the request")
            }
        }
    }
}
