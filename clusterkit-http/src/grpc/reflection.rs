//! Server reflection, `v1` and `v1alpha`, through `tonic-reflection`. It lets tools such as
//! `grpcurl` work without the `.proto`.

use std::io;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use tokio::time::sleep;
use tonic_reflection::pb::{v1, v1alpha};
use tonic_reflection::server::{Builder, Error};
use tower_service::Service;

use super::method::{CLIENT_SERVICES, Rpc};
use crate::api::{Problem, ProblemCode};
use crate::server::{Content, EXEMPT_BODY_BYTES, Request, Response};

/// Generated together with `proto.rs`.
const DESCRIPTOR_SET: &[u8] = include_bytes!("descriptor_set.bin");

/// How long a call may stay open. An open call keeps its connection from being evicted.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves a call of `rpc`, which is one of the two versions of reflection. The call's requests and
/// responses alternate, so the server must stream the body of `request`.
pub async fn call(request: &Request, rpc: Rpc) -> Result<Response, Problem> {
    // The library serves the call in a task, which ends with this stream.
    let requests = request.body_stream().take_until(sleep(CALL_TIMEOUT));
    let requests = requests.take_until(request.closing().0.cancelled_owned());
    let mut call = hyper::Request::new(StreamBody::new(requests.map_ok(Frame::data)));
    *call.uri_mut() = request.target.clone();
    *call.headers_mut() = request.headers.clone();

    let invalid = |error: Error| Problem::new(ProblemCode::Internal, error);
    let responding = if rpc == Rpc::Reflection {
        let service = builder().build_v1().map_err(invalid)?;
        let mut service = service.max_decoding_message_size(EXEMPT_BODY_BYTES);
        service.call(call)
    } else {
        let service = builder().build_v1alpha().map_err(invalid)?;
        let mut service = service.max_decoding_message_size(EXEMPT_BODY_BYTES);
        service.call(call)
    };
    let Ok(response) = responding.await;
    let (head, body) = response.into_parts();
    Ok(Response {
        status: head.status.as_u16(),
        headers: head.headers,
        content: Content::Body(body.map_err(io::Error::other).boxed_unsync()),
    })
}

fn builder() -> Builder<'static> {
    let builder = Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(v1alpha::FILE_DESCRIPTOR_SET);
    let names = CLIENT_SERVICES.into_iter();
    names.fold(builder, Builder::with_service_name)
}
