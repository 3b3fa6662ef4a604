//! The JSON route of a call. Any node takes it, and makes the typed call with its own client.

use std::fmt::Display;

use clusterkit::client::typed::{TypedCall, TypedCallError, TypedCommand, TypedQuery};
use clusterkit::id::PartitionId;
use clusterkit_base::codec::value;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::calls::ANSWERS_MAX_BYTES;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use serde::Serialize;

use super::json_input::parse;

/// The status of a call whose partition no replica can read. After a 503, the client would retry
/// until its deadline.
pub(super) const UNREADABLE: u16 = 501;

type Json = Result<Vec<u8>, Problem>;

pub(super) fn command<'a, C: TypedCommand>(
    call: TypedCall<'a>,
    input: &[u8],
    _has_partition: bool,
) -> Result<BoxFuture<'a, Json>, Problem> {
    let writing = call.write(&parse::<C>(input)?);
    Ok(writing
        .map(|answer| print(answer, ProblemCode::OutcomeUnknown))
        .boxed())
}

/// A query without a key or a partition gets the answers of all partitions.
pub(super) fn query<'a, Q: TypedQuery>(
    call: TypedCall<'a>,
    input: &[u8],
    has_partition: bool,
) -> Result<BoxFuture<'a, Json>, Problem> {
    let query: Q = parse(input)?;
    if has_partition || query.key().is_some() {
        return Ok(call
            .read(&query)
            .map(|answer| print(answer, ProblemCode::Internal))
            .boxed());
    }
    let answers = call.read_all(&query);
    let answers =
        answers.map(|(partition, answer)| (partition, print(answer, ProblemCode::Internal)));
    Ok(join(answers.boxed()).boxed())
}

/// Returns an array with the answers in the order of their partitions, or the first error.
async fn join(mut answers: BoxStream<'_, (PartitionId, Json)>) -> Json {
    let mut all = Vec::new();
    let mut bytes = 0;
    while let Some((partition, answer)) = answers.next().await {
        let answer = answer?;
        bytes += answer.len();
        if bytes > ANSWERS_MAX_BYTES {
            let message = format!(
                "the answers have more than {ANSWERS_MAX_BYTES} bytes: read one partition at a \
                 time"
            );
            return Err(Problem::new(ProblemCode::InvalidArgument, message));
        }
        all.push((partition, answer));
    }
    all.order_by_key(|(partition, _)| *partition);
    let all = Vec::from_iter(all.into_iter().map(|(_, answer)| answer));
    Ok([b"[", &all.join(&b',')[..], b"]"].concat())
}

fn print<A: Serialize>(answer: Result<A, TypedCallError>, unprintable: ProblemCode) -> Json {
    let answer = answer.map_err(|error| problem(&error))?;
    let refuse = |reason: &dyn Display| {
        let message = format_args!("the answer has no JSON form: {reason}");
        Problem::new(unprintable, message)
    };
    let printed = serde_json::to_string(&answer).map_err(|error| refuse(&error))?;
    // serde_json prints a non-finite number as `null`.
    if printed.contains("null")
        && let Some(number) = value::non_finite(&answer)
    {
        return Err(refuse(&format_args!("it has the number {number}")));
    }
    Ok(printed.into())
}

fn problem(error: &TypedCallError) -> Problem {
    let code = match error {
        TypedCallError::Refused { status, .. } => match status {
            400 => ProblemCode::InvalidArgument,
            404 => ProblemCode::NotFound,
            409 => ProblemCode::Rejected,
            413 => ProblemCode::BodyTooLarge,
            422 => ProblemCode::RequestIdReused,
            &UNREADABLE => ProblemCode::NotReady,
            507 => ProblemCode::DiskFull,
            _ => ProblemCode::Internal,
        },
        TypedCallError::Unavailable { .. } => ProblemCode::NotReady,
        _ => ProblemCode::OutcomeUnknown,
    };
    Problem::new(code, error)
}
