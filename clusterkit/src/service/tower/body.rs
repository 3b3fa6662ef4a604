//! Puts a stream into the response type of [`ByOwner`](super::ByOwner): the body of the inner service, or a body without
//! errors.

use bytes::Bytes;
use clusterkit_http::tower::proxy::{streamed, without_errors};
use clusterkit_http::tower::{Body, BodyError, StreamedBody, WholeBody};
use http::{Request, Response};
use http_body_util::Either;
use tower_service::Service;

/// A response. `ByOwner` does not require that its body is `'static`. Named through the service, as [`BodyOf`], the
/// compiler knows that it is.
pub(super) trait HasBody {
    type Body: Body<Data = Bytes, Error: Into<BodyError>> + Send;
}

impl<R: Body<Data = Bytes, Error: Into<BodyError>> + Send> HasBody for Response<R> {
    type Body = R;
}

type BodyOf<S, B> = <<S as Service<Request<B>>>::Response as HasBody>::Body;

pub(super) fn erase<S, B>(body: BodyOf<S, B>) -> StreamedBody
where
    S: Service<Request<B>, Response: HasBody> + 'static,
    B: 'static,
{
    streamed(body)
}

/// Returns `body` in a form whose receiver notices an error.
pub(super) fn restore<S, B>(body: StreamedBody, is_grpc: bool) -> Either<BodyOf<S, B>, WholeBody>
where
    S: Service<Request<B>, Response: HasBody> + 'static,
    B: 'static,
{
    #[cfg(feature = "axum")]
    if !is_grpc {
        use axum_core::body::Body as AxumBody;
        let mut own: Option<BodyOf<S, B>> = None;
        let any: &mut dyn std::any::Any = &mut own;
        if let Some(place) = any.downcast_mut::<Option<AxumBody>>() {
            *place = Some(AxumBody::new(body));
            return Either::Left(own.expect("invariant: it was just set"));
        }
    }
    Either::Right(without_errors(body, is_grpc))
}
