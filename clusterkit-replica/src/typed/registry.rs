//! [`CallRegistry`]: the commands and queries of one state. It hides their types in a [`Handler`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use clusterkit::client::typed::{TypedCommand, TypedQuery};
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_base::codec::{CodecError, Reader, value};
use clusterkit_http::calls::CallRefusal;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::handler::{Command, Handler, Kind, Place, Prepared, Query, refusal};
use super::json;
use super::pace::Pace;
use crate::engine::writes::FirstAnswer;
use crate::error::Error;
use crate::machine::AnyAnswer;
use crate::machine::adapter::Adapter;
use crate::machine::operation::InputHash;
use crate::store::answer::{Rejection, TypedAnswer};
use crate::store::{Store, StoreError, ignored_field, scratch};

/// The commands and queries of the store `S`: see
/// [`ReplicaBuilder::calls`](crate::states::ReplicaBuilder::calls).
#[must_use = "the builder needs the registry back"]
pub struct CallRegistry<S: Store> {
    store: Arc<Adapter<S>>,
    state: usize,
    pub(crate) handlers: Vec<Handler>,
}

impl<S: Store> fmt::Debug for CallRegistry<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.handlers.iter().map(|handler| handler.name);
        f.debug_list().entries(names).finish()
    }
}

/// Where and when a query runs.
#[derive(Clone, Copy, Debug)]
pub struct QueryContext<'a>(Place<'a>);

impl QueryContext<'_> {
    /// Returns the partition that is read.
    #[must_use]
    pub const fn partition(self) -> PartitionId {
        self.0.partition
    }

    /// Returns the cluster's time, so that a query can recognise data that has expired but whose
    /// timer has not fired yet.
    #[must_use]
    pub fn time(self) -> UnixMillis {
        self.0.node.wall()
    }
}

impl<S: Store<Answer = TypedAnswer>> CallRegistry<S> {
    /// Serves the command `C` as the operation that `to_op` returns, which is usually a variant of
    /// an enum. The state gives the answer with [`answer`](super::answer()).
    pub fn command<C: TypedCommand>(
        self,
        to_op: impl Fn(C) -> S::Op + Send + Sync + 'static,
    ) -> Self {
        self.add_command(move |command| Ok(to_op(command)), TypedAnswer::into_reply)
    }

    /// As [`Self::command`], for a command that needs validation. An error of `to_op` is the reason
    /// why the caller is [refused](super::TypedCallError::Refused), and nothing enters the log.
    pub fn try_command<C: TypedCommand>(
        self,
        to_op: impl Fn(C) -> Result<S::Op, String> + Send + Sync + 'static,
    ) -> Self {
        self.add_command(to_op, TypedAnswer::into_reply)
    }
}

impl<S: Store<Answer: DeserializeOwned>> CallRegistry<S> {
    pub(crate) const fn new(store: Arc<Adapter<S>>, state: usize) -> Self {
        Self {
            store,
            state,
            handlers: Vec::new(),
        }
    }

    /// As [`Self::try_command`], for a state that has its own answer type, such as a state that
    /// already has stored data. `to_answer` converts the answer of the operation.
    pub fn command_with<C: TypedCommand>(
        self,
        to_op: impl Fn(C) -> Result<S::Op, String> + Send + Sync + 'static,
        to_answer: impl Fn(S::Answer) -> C::Answer + Send + Sync + 'static,
    ) -> Self {
        self.add_command(to_op, move |answer| encode_answer(&to_answer(answer)))
    }

    /// Serves the query `Q` with `run`, which gets the data of one partition.
    ///
    /// `run` is called on the pool for blocking work if a store [may block](Store::is_blocking), or
    /// if the query has recently been slow. Otherwise it is called on a thread that also
    /// replicates.
    pub fn query<Q: TypedQuery>(
        self,
        run: impl Fn(&S::View, Q) -> Q::Answer + Send + Sync + 'static,
    ) -> Self {
        self.query_with(move |view, query, _| Ok::<_, Error>(run(view, query)))
    }

    /// As [`Self::query`], for a query that needs the time or can fail. The caller gets the text of
    /// an error in a [`TypedCallError::Unavailable`](super::TypedCallError::Unavailable), unless
    /// the error is a [`Rejection`].
    pub fn query_with<Q: TypedQuery, E: Into<StoreError>>(
        mut self,
        run: impl Fn(&S::View, Q, QueryContext<'_>) -> Result<Q::Answer, E> + Send + Sync + 'static,
    ) -> Self {
        let store = Arc::clone(&self.store);
        let run = move |place: Place<'_>, input: &[u8]| {
            let query: Q = decode_input(input)?;
            place.take_key(query.key().as_ref().map(AsRef::as_ref))?;
            let found = store.view(place.partition, |view| {
                run(view, query, QueryContext(place))
            });
            let answer = found.map_err(|error| refusal(&error))?;
            encode_answer(&answer.map_err(|error| query_failed(error.into()))?)
        };
        self.handlers.push(Handler {
            name: Q::NAME,
            state: self.state,
            kind: Kind::Query(Query {
                run: Box::new(run),
                pace: Pace::default(),
            }),
            call_json: json::query::<Q>,
        });
        self
    }

    fn add_command<C: TypedCommand>(
        mut self,
        to_op: impl Fn(C) -> Result<S::Op, String> + Send + Sync + 'static,
        to_answer: impl Fn(S::Answer) -> Result<Bytes, CallRefusal> + Send + Sync + 'static,
    ) -> Self {
        let prepare = move |place: Place<'_>, input: &[u8], sent: Option<u32>| {
            let command: C = decode_input(input)?;
            place.take_key(command.key().as_ref().map(AsRef::as_ref))?;
            let op = to_op(command).map_err(|reason| CallRefusal::new(400, reason))?;
            let input = sent.map(|sent| InputHash::new(Some(sent), &op));
            prepare::<S>(&op, input)
        };
        let command = Command {
            prepare: Box::new(prepare),
            answer: Box::new(move |answer| to_answer(own_answer::<S>(answer)?)),
            is_adopted: AtomicBool::new(false),
        };
        self.handlers.push(Handler {
            name: C::NAME,
            state: self.state,
            kind: Kind::Command(command),
            call_json: json::command::<C>,
        });
        self
    }
}

fn prepare<S: Store>(op: &S::Op, input: Option<InputHash>) -> Result<Prepared, CallRefusal> {
    Ok(Prepared {
        record: Adapter::<S>::encode(op).map_err(|error| refusal(&Error::Encode(error)))?,
        version: S::needs_version(op),
        is_delete: S::is_delete(op),
        input,
    })
}

fn own_answer<S: Store<Answer: DeserializeOwned>>(
    answer: AnyAnswer,
) -> Result<S::Answer, CallRefusal> {
    let first = match answer.downcast() {
        Ok(answer) => return Ok(*answer),
        Err(other) => other.downcast::<FirstAnswer>(),
    };
    let first = first.expect("invariant: the state that has applied the operation is the writer's");
    if first.0.is_empty() {
        return Err(CallRefusal::new(500, "the application panicked in apply"));
    }
    value::decode("answer", &first.0).map_err(|error| failed(500, &error))
}

/// Decodes an input. An input from a later build is refused if this build would ignore a part of
/// it.
fn decode_input<T: Serialize + DeserializeOwned>(input: &[u8]) -> Result<T, CallRefusal> {
    let decoded: T = value::decode("the input", input).map_err(|error| {
        let mut reader = Reader::new(input.get(1..).unwrap_or_default());
        let located = serde_path_to_error::deserialize::<_, T>(&mut reader).err();
        malformed(
            &error,
            located.as_ref().map(serde_path_to_error::Error::path),
        )
    })?;
    let again = scratch::encode("the input", &decoded).map_err(|error| failed(400, &error))?;
    match ignored_field::<T>(input, &again, &[]) {
        Ok(None) => Ok(decoded),
        Ok(Some(field)) => {
            let reason = format_args!(
                "the build of this node does not know the field `{}`",
                field.escape_debug()
            );
            Err(CallRefusal::new(400, reason))
        }
        Err(reason) => Err(CallRefusal::new(400, reason)),
    }
}

fn malformed(error: &CodecError, path: Option<&serde_path_to_error::Path>) -> CallRefusal {
    match path.filter(|path| path.iter().len() > 0) {
        Some(path) => {
            let field = path.to_string();
            CallRefusal::new(
                400,
                format_args!("field `{}`: {}", field.escape_debug(), describe(error)),
            )
        }
        None => failed(400, error),
    }
}

fn query_failed(error: StoreError) -> CallRefusal {
    match error.downcast::<Rejection>() {
        Ok(rejection) => rejection.refusal(),
        Err(error) => refusal(&Error::Store(error)),
    }
}

fn encode_answer<A: Serialize>(answer: &A) -> Result<Bytes, CallRefusal> {
    let record = value::encode("the answer", answer);
    record.map(Bytes::from).map_err(|error| failed(500, &error))
}

fn failed(status: u16, error: &CodecError) -> CallRefusal {
    CallRefusal::new(status, describe(error))
}
