//! [`RouterHandler`]: serves an axum `Router` for [`ClusterKit::serve`](crate::ClusterKit::serve).
//!
//! On the application's own port, the owner reads a body of any size. So the owner must also accept
//! such a body when another node has forwarded it from that port. A `Router` accepts a streamed
//! body, although the signature of `serve` does not require that.

use async_trait::async_trait;
use axum::Router;
use clusterkit_http::headers::FORWARDED;
use clusterkit_http::server::{Handler, Request, Response};
use clusterkit_http::tower::{StreamingHandler, TowerHandler};

use super::BODY_MAX_BYTES;
use super::origin::OnClusterPort;

/// Streams the forwarded bodies that may exceed [`BODY_MAX_BYTES`], and buffers all others.
pub(super) struct RouterHandler {
    buffering: TowerHandler<OnClusterPort<Router>>,
    streaming: StreamingHandler<OnClusterPort<Router>>,
}

impl RouterHandler {
    pub(super) fn new(router: &Router) -> Self {
        Self {
            buffering: TowerHandler::new(OnClusterPort(router.clone()), BODY_MAX_BYTES),
            streaming: StreamingHandler::new(OnClusterPort(router.clone())),
        }
    }
}

#[async_trait]
impl Handler for RouterHandler {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        if self.streams_body(head) {
            self.streaming.accept(head)
        } else {
            self.buffering.accept(head)
        }
    }

    fn streams_body(&self, head: &Request) -> bool {
        let length = head
            .header("content-length")
            .and_then(|text| text.parse::<u64>().ok());
        let may_exceed = length.is_some_and(|bytes| bytes > BODY_MAX_BYTES as u64)
            || head.header("transfer-encoding").is_some();
        may_exceed && head.header(FORWARDED).is_some()
    }

    async fn handle(&self, request: Request) -> Response {
        if self.streams_body(&request) {
            self.streaming.handle(request).await
        } else {
            self.buffering.handle(request).await
        }
    }
}
