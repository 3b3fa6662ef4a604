//! [`ByOwner`]: the path of a request through an [`OwnerLayer`]. It is classified, then served or
//! forwarded.

use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use clusterkit_http::headers::UNSEEN;
use clusterkit_http::tower::rules::{EventSource, FromNode};
use clusterkit_http::tower::{Body, BodyError, WholeBody, continue_trace, proxy};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Either, Full};
use tower_layer::Layer;
use tower_service::Service;
use tracing::{Instrument as _, Span};

use super::classify::Sender;
use super::owner::Served;
use super::{OwnerLayer, body};

impl<S> Layer<S> for OwnerLayer {
    type Service = ByOwner<S>;

    fn layer(&self, inner: S) -> ByOwner<S> {
        let layer = Arc::new(self.clone());
        ByOwner { inner, layer }
    }
}

/// The service of an [`OwnerLayer`].
#[derive(Clone, Debug)]
pub struct ByOwner<S> {
    inner: S,
    /// Shared, because servers clone a service several times for each request.
    layer: Arc<OwnerLayer>,
}

impl<S, B, R> Service<Request<B>> for ByOwner<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<BodyError>,
    R: Body<Data = Bytes> + Send,
    R::Error: Into<BodyError>,
{
    type Response = Response<Either<R, WholeBody>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // Use the service that was polled for readiness, and keep the clone, which may not be ready
        // yet.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let layer = Arc::clone(&self.layer);
        let mut span = Span::current();
        if span.is_none() {
            // The application's server creates no spans itself.
            span = tracing::info_span!("request");
            continue_trace(&span, request.headers());
        }
        let (mut head, body) = request.into_parts();
        let sender = layer.identify_sender(&mut head);
        let event_source = EventSource::of(&head.method, &head.headers);
        let routing = async move {
            let Some(request) = layer.classify(&head, &body, sender, body::is_axum::<S, B>())
            else {
                sender.record(&mut head);
                let response = inner.call(Request::from_parts(head, body)).await?;
                return Ok(proxy::mark_own(response).map(Either::Left));
            };
            if let Some(refusal) = layer.refuse_oversized(&request, &head, body.size_hint().lower())
            {
                return Ok(refusal.map(Either::Right));
            }
            let served = layer
                .serve_as_owner(&mut inner, &request, head, body)
                .await?;
            let response = match served {
                Served::Own(response) => return Ok(response.map(Either::Left)),
                Served::Wrapped(response) => response,
                Served::No(unserved) => Box::pin(layer.forward(&request, unserved)).await,
            };
            Ok(response.map(|body| match body {
                Either::Left(stream) => body::restore::<S, B>(stream, request.is_grpc),
                Either::Right(whole) => Either::Right(whole),
            }))
        };
        let finish = move |result: Result<Self::Response, S::Error>| match (result, event_source) {
            (Ok(response), Some(source)) if is_temporary_refusal(&response, sender) => Ok(source
                .retry()
                .map(|text| Either::Right(Full::from(text).boxed_unsync()))),
            (result, _) => result,
        };
        routing.map(finish).instrument(span).boxed()
    }
}

/// Returns whether `response` is a node's temporary refusal, and will reach the client.
fn is_temporary_refusal<B>(response: &Response<B>, sender: Sender) -> bool {
    let is_retried = sender != Sender::Client && response.headers().contains_key(UNSEEN);
    matches!(response.status().as_u16(), 421 | 429 | 503 | 504)
        && response.extensions().get::<FromNode>().is_some()
        && !is_retried
}
