//! Puts a stream into the response type of [`ByOwner`](super::ByOwner): the body of the inner
//! service, or a body without errors.

use std::time::Duration;

use bytes::Bytes;
use clusterkit_http::tower::proxy::{streamed, without_errors};
use clusterkit_http::tower::{Body, BodyError, StreamedBody, WholeBody};
use http::{Request, Response};
use http_body_util::{BodyExt, Either, Limited};
use tokio::time::timeout;
use tower_service::Service;

/// The limits of a response that is buffered instead of streamed.
const BUFFER_MAX_BYTES: usize = 16 << 20;
const BUFFER_TIMEOUT: Duration = Duration::from_secs(30);

type Forwarded = Response<Either<StreamedBody, WholeBody>>;

/// A response, which names its body type. `ByOwner` does not require the body to be `'static`. But
/// if the body type is named through the service, as [`BodyOf`], the compiler can infer that it is
/// `'static`.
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

/// Returns whether the service responds with axum's body, which can carry any stream and its
/// errors.
#[cfg_attr(
    not(feature = "axum"),
    expect(
        clippy::extra_unused_type_parameters,
        reason = "without the feature, no service has that body"
    )
)]
pub(super) fn is_axum<S, B>() -> bool
where
    S: Service<Request<B>, Response: HasBody> + 'static,
    B: 'static,
{
    cfg_select! {
        feature = "axum" => {
            std::any::TypeId::of::<BodyOf<S,
                B>>() == std::any::TypeId::of::<axum_core::body::Body>()
        }
        _ => false,
    }
}

/// Buffers a response of unknown length up to its end, so that a failure can still be reported as a
/// status code.
pub(super) async fn buffer(response: Forwarded) -> Result<Forwarded, String> {
    let (head, body) = response.into_parts();
    let body = match body {
        Either::Left(stream) if stream.size_hint().exact().is_none() => {
            let whole = timeout(
                BUFFER_TIMEOUT,
                Limited::new(stream, BUFFER_MAX_BYTES).collect(),
            );
            let failed = |cause: BodyError| {
                format!(
                    "the owner's response did not end within 16 MiB and 30 s, the limits without \
                     streaming: {cause}"
                )
            };
            let whole = whole.await.map_err(|elapsed| failed(elapsed.into()))?;
            Either::Right(whole.map_err(failed)?.boxed_unsync())
        }
        body => body,
    };
    Ok(Response::from_parts(head, body))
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
