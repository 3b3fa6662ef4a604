//! Serves the port of the node, which `bind.rs` binds. The endpoints are in `endpoints`.

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_base::tasks::Execution;
use clusterkit_base::transport::RpcKind;
use clusterkit_http::calls::CallService;
use clusterkit_http::server::{
    Handler, Request, RequestClass, Response, RunningServer, Server, ServerLimits,
};
use clusterkit_http::stream::AcceptStream;
use tokio::runtime::Handle;

use crate::config::memory::Pool;
use crate::endpoints::{ApiLimits, ClusterApi, Port};
use crate::node::inner::Inner;
use crate::service::peer_handler::Peers;

/// Starts to serve the endpoints of the node.
pub(crate) fn serve(server: Server, inner: &Arc<Inner>) -> RunningServer {
    if inner.security.credentials.is_none() && server.local_addr().ip().is_loopback() {
        inner
            .loopback_guard
            .get_or_init(|| inner.settings.loopback_guard());
    }
    let handler = NodeHandler {
        api: endpoints(inner, Port::Cluster),
        inner: Arc::clone(inner),
    };
    let mut limits = ServerLimits::default();
    limits.reserved_connections = limits.connections / 4;
    limits.body_budget = inner.settings.memory.share(Pool::Bodies);
    server.serve(Arc::new(handler), limits)
}

/// Returns the endpoints of the node, for `port`.
pub(super) fn endpoints(inner: &Arc<Inner>, port: Port) -> ClusterApi {
    let peers = Arc::new(Peers(Arc::clone(inner)));
    ClusterApi::new(inner, port, peers, ApiLimits::default())
}

struct NodeHandler {
    api: ClusterApi,
    inner: Arc<Inner>,
}

impl NodeHandler {
    /// Returns whether `head` is a gRPC health check that the node itself serves.
    fn is_grpc_probe(&self, head: &Request) -> bool {
        #[cfg(feature = "grpc")]
        let is_on = self.inner.settings.reception.grpc;
        #[cfg(not(feature = "grpc"))]
        let is_on = false;
        is_on && head.path() == "/grpc.health.v1.Health/Check"
    }
}

#[async_trait]
impl Handler for NodeHandler {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        self.api.accept(head)
    }

    fn classify(&self, head: &Request) -> RequestClass {
        if self.is_grpc_probe(head) {
            return RequestClass::Probe;
        }
        match head.path().trim_end_matches('/') {
            "/health" | "/health/detailed" | "/v1/live" | "/ready" | "/v1/ready" | "/v1/status"
            | "/metrics" => RequestClass::Probe,
            path if path.starts_with("/peer/") || path.starts_with("/clusterkit.v1.Peer/") => {
                RequestClass::Peer
            }
            _ => RequestClass::Client,
        }
    }

    fn streams_body(&self, head: &Request) -> bool {
        self.api.streams_body(head)
    }

    async fn handle(&self, request: Request) -> Response {
        let inner = &self.inner;
        let is_grpc = self.is_grpc_probe(&request);
        let is_http = matches!(request.path().trim_end_matches('/'), "/ready" | "/v1/ready");
        // A simulated node gets no signals.
        let is_gated =
            (is_grpc || is_http) && inner.settings.environment.execution != Execution::Inline;
        if !is_gated {
            return self.api.handle(request).await;
        }
        let response = self.api.handle(request.clone()).await;
        // Every gRPC response has status 200.
        let is_ready = response.status() == 200 && (is_http || inner.unready().is_none());
        if is_ready && inner.signals.pass(&*inner.clock).await {
            return self.api.handle(request).await;
        }
        response
    }

    fn links_on(&self, head: &Request) -> Option<Handle> {
        // A sender uses separate links for application messages and for other requests.
        let runtime = if head.path().ends_with(RpcKind::Program.as_str()) {
            &self.inner.runtimes.messages
        } else {
            &self.inner.runtimes.node
        };
        if self.api.takes_link(head) {
            Some(runtime.clone())
        } else {
            None
        }
    }

    fn multiplexes_on(&self) -> Option<Handle> {
        // Forwarded requests are for the application. On its runtime, they need no hop between
        // runtimes.
        Some(self.inner.runtimes.program.clone())
    }

    fn calls_on(&self, head: &Request) -> Option<(Arc<dyn CallService>, Handle)> {
        let service = self.api.call_service(head).ok()?;
        // A command, its entries and their acknowledgements are then handled by one thread.
        Some((service, self.inner.runtimes.messages.clone()))
    }

    fn takes_stream(&self, request: &Request) -> Option<AcceptStream> {
        self.inner.takes_stream(request)
    }

    fn refuse(&self, status: u16, message: &str) -> Response {
        self.api.refuse(status, message)
    }

    fn refuse_body(&self, head: &Request, status: u16, message: &str) -> Response {
        self.api.refuse_body(head, status, message)
    }
}
