//! Serves the port of the node, which `bind.rs` binds. The endpoints are in `clusterkit_http::routes`.

use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_http::routes::{ApiLimits, ClusterApi};
use clusterkit_http::server::{
    Handler, Request, RequestClass, Response, RunningServer, Server, ServerLimits,
};
use clusterkit_raft::Execution;

use crate::member::inner::Inner;
use crate::service::backend::NodeBackend;

/// Starts to serve the endpoints of the node.
pub(crate) fn serve(server: Server, inner: &Arc<Inner>) -> RunningServer {
    let backend = Arc::new(NodeBackend::new(Arc::clone(inner)));
    let handler = NodeHandler {
        api: ClusterApi::new(backend, ApiLimits::default()),
        inner: Arc::clone(inner),
    };
    let mut limits = ServerLimits::default();
    limits.reserved_connections = limits.connections / 4;
    server.serve(Arc::new(handler), limits)
}

struct NodeHandler {
    api: ClusterApi,
    inner: Arc<Inner>,
}

#[async_trait]
impl Handler for NodeHandler {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        self.api.accept(head)
    }

    fn classify(&self, head: &Request) -> RequestClass {
        match head.path().trim_end_matches('/') {
            "/health" | "/health/detailed" | "/v1/live" | "/ready" | "/v1/ready" | "/v1/status"
            | "/metrics" => RequestClass::Probe,
            path if path.starts_with("/peer/") => RequestClass::Peer,
            _ => RequestClass::Client,
        }
    }

    async fn handle(&self, request: Request) -> Response {
        let inner = &self.inner;
        // A simulated node gets no signals.
        let is_gated = matches!(request.path().trim_end_matches('/'), "/ready" | "/v1/ready")
            && inner.settings.environment.execution != Execution::Inline;
        if !is_gated {
            return self.api.handle(request).await;
        }
        let response = self.api.handle(request.clone()).await;
        if response.status() == 200 && inner.signals.pass(&*inner.clock).await {
            return self.api.handle(request).await;
        }
        response
    }

    fn takes_link(&self, head: &Request) -> bool {
        self.api.takes_link(head)
    }

    fn refuse(&self, status: u16, message: &str) -> Response {
        self.api.refuse(status, message)
    }
}
