//! Converts a [`Problem`] to the trailers of a failed gRPC call, and back.

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use tonic::{Code, Status};

use crate::api::{Problem, ProblemCode};
use crate::headers;

/// The longest status message. Percent-encoded, it stays below the 8 KiB of metadata that clients
/// accept by default.
const MESSAGE_MAX_BYTES: usize = 2_000;

/// Returns the problem in `trailers`, `None` if no node has reported one.
pub(crate) fn problem(trailers: &HeaderMap) -> Option<Problem> {
    let name = trailers.get(headers::CODE)?.to_str().ok()?;
    let code = serde_json::from_value(name.into()).ok()?;
    let status = Status::from_header_map(trailers)?;
    Some(Problem::new(code, status.message()))
}

/// Returns the trailers that report `problem`.
pub(super) fn trailers(problem: &Problem) -> HeaderMap {
    let message = &problem.message[..problem.message.floor_char_boundary(MESSAGE_MAX_BYTES)];
    let mut trailers = HeaderMap::new();
    let added = Status::new(code(problem.code), message).add_header(&mut trailers);
    added.expect("invariant: a percent-encoded message is a valid header");
    let name = HeaderValue::from_static(problem.code.as_str());
    trailers.insert(headers::CODE, name);
    trailers.insert(headers::EPOCH, problem.epoch.value().into());
    if problem.code == ProblemCode::UnsupportedMediaType {
        trailers.insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    }
    trailers
}

/// Maps a problem code to a gRPC status code. Clients retry `UNAVAILABLE` by default, so only
/// requests that had no effect may fail with that code.
const fn code(problem: ProblemCode) -> Code {
    match problem.status() {
        400 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 if matches!(problem, ProblemCode::NotFound) => Code::Unimplemented,
        404 => Code::NotFound,
        405 | 415 => Code::Unimplemented,
        408 => Code::DeadlineExceeded,
        409 | 410 | 412 | 422 => Code::FailedPrecondition,
        413 | 429 => Code::ResourceExhausted,
        421 | 503 => Code::Unavailable,
        504 => Code::Unknown,
        _ => Code::Internal,
    }
}
