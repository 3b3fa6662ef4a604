//! The JSON route of a call. Any node takes it, and makes the typed call with its own client.

use clusterkit::client::typed::{TypedCall, TypedCallError, TypedCommand, TypedQuery};
use clusterkit::id::PartitionId;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::calls::ANSWERS_MAX_BYTES;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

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
    let (mut all, mut bytes) = (Vec::new(), 0);
    while let Some((partition, answer)) = answers.next().await {
        let answer = answer?;
        bytes += answer.len();
        if bytes > ANSWERS_MAX_BYTES {
            let message = format!(
                "the answers have more than {ANSWERS_MAX_BYTES} bytes: read one partition at a time"
            );
            return Err(Problem::new(ProblemCode::InvalidArgument, message));
        }
        all.push((partition, answer));
    }
    all.order_by_key(|(partition, _)| *partition);
    let all = Vec::from_iter(all.into_iter().map(|(_, answer)| answer));
    Ok([b"[", &all.join(&b',')[..], b"]"].concat())
}

/// An empty body stands for an input without fields. An unknown field is refused, because its sender may be a later build.
fn parse<T: DeserializeOwned>(input: &[u8]) -> Result<T, Problem> {
    let mut unknown = None;
    let mut read = |input: &[u8]| {
        let mut reader = serde_json::Deserializer::from_slice(input);
        let parsed = serde_ignored::deserialize(&mut reader, |path| {
            unknown.get_or_insert_with(|| path.to_string());
        })?;
        reader.end().map(|()| parsed)
    };
    let input = input.trim_ascii();
    let parsed = match input {
        b"" | b"{}" => read(b"null").or_else(|_| read(b"{}")),
        input => read(input),
    };
    let message = match (parsed, unknown) {
        (Ok(parsed), None) => return Ok(parsed),
        (Ok(_), Some(field)) => format!(
            "the build of this node does not know the field `{}`",
            field.escape_debug()
        ),
        (Err(_), _) if input.is_empty() => {
            String::from("the body is empty, must be the input of the call as JSON")
        }
        (Err(error), _) => format!("the body is not the expected JSON document: {error}"),
    };
    Err(Problem::new(ProblemCode::BadJson, message))
}

fn print<A: Serialize>(answer: Result<A, TypedCallError>, unprintable: ProblemCode) -> Json {
    let printed = serde_json::to_vec(&answer.map_err(|error| problem(&error))?);
    printed.map_err(|error| {
        Problem::new(
            unprintable,
            format_args!("the answer has no JSON form: {error}"),
        )
    })
}

fn problem(error: &TypedCallError) -> Problem {
    let code = match error {
        TypedCallError::Refused { status, .. } => match status {
            400 => ProblemCode::InvalidArgument,
            404 => ProblemCode::NotFound,
            409 => ProblemCode::Rejected,
            413 => ProblemCode::BodyTooLarge,
            422 => ProblemCode::RequestIdReused,
            507 => ProblemCode::DiskFull,
            _ => ProblemCode::Internal,
        },
        TypedCallError::Unavailable { .. } => ProblemCode::NotReady,
        _ => ProblemCode::OutcomeUnknown,
    };
    Problem::new(code, error)
}
