//! [`OwnerLayer`] in a build with `panic = "abort"`. `tests/it/proxy.rs` covers other builds.

use std::assert_matches;
use std::future::{Ready, ready};
use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use clusterkit_http::tower::StreamedBody;
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Either, Full};
use tower_layer::Layer;
use tower_service::Service;

use super::OwnerLayer;
use crate::config::profile::Profile;
use crate::testing::TestCluster;

/// Responds with a body of unknown length that is not axum's. It fails after 4 MiB if the path is
/// `/broken`.
#[derive(Clone)]
struct Download;

impl<B> Service<Request<B>> for Download {
    type Response = Response<StreamedBody>;
    type Error = !;
    type Future = Ready<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let failure = if request.uri() == "/broken" {
            Some(Err(io::Error::other("no more data")))
        } else {
            None
        };
        let chunks = stream::repeat_with(|| Ok(Bytes::from_static(&[7; 1 << 16]))).take(64);
        let body = axum::body::Body::from_stream(chunks.chain(stream::iter(failure)));
        ready(Ok(Response::new(
            body.map_err(io::Error::other).boxed_unsync(),
        )))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_that_cannot_be_aborted_never_looks_complete_after_a_failure() {
    let cluster =
        TestCluster::start_with(2, |_, options| options.profile(Profile::Wan).partitions(2));
    let cluster = cluster.await.unwrap();
    let mut services = Vec::new();
    for node in cluster.running() {
        let mut layer = OwnerLayer::by(node, |_| Some(b"key".to_vec()));
        layer.unwinds = false;
        node.serve(layer.layer(Download));
        let is_owner = node.primary(node.partition(b"key")).unwrap().id == *node.node_id();
        services.push((is_owner, layer.layer(Download)));
    }
    services.sort_by_key(|(is_owner, _)| *is_owner);
    let [(_, other), (_, owner)] = &mut services[..] else {
        panic!("two nodes run");
    };
    let get = |path| Request::get(path).body(Full::<Bytes>::default()).unwrap();

    let whole = other.call(get("/whole")).await.unwrap();
    assert_eq!(whole.status(), StatusCode::OK);
    assert_eq!(whole.collect().await.unwrap().to_bytes().len(), 4 << 20);
    let broken = other.call(get("/broken")).await.unwrap();
    assert_eq!(broken.status(), StatusCode::GATEWAY_TIMEOUT);
    let broken = owner.call(get("/broken")).await.unwrap();
    assert_matches!(broken.body(), Either::Left(_));
    broken.collect().await.unwrap_err();
    cluster.shutdown().await;
}
