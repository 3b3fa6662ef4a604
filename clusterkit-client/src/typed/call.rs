//! [`TypedCall`]: the settings of a typed call, and its four forms: `write`, `write_all`, `read`
//! and `read_all`. They encode inputs and decode answers; `send.rs` sends and retries the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::codec::{CodecError, value};
use clusterkit_base::{clock, net};
use clusterkit_core::config::ConfigError;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::text::describe;
use clusterkit_http::calls::{
    CALLS_MAX, CallHead, CallMode, CallRefusal, INPUT_MAX_BYTES, put_call,
};
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use super::send::{Kind, Replied, Request, receive};
use super::sender::Tunnels;
use super::{TypedCallError, TypedCommand, TypedQuery};
use crate::Client;
use crate::request_id::DEDUPLICATED_MAX;

/// The size up to which the commands of a list are batched into one request.
const REQUEST_BYTES: usize = 256 << 10;

/// The initial capacity for one encoded call. Most calls need no more.
const CALL_BYTES: usize = 192;

/// The maximum length of a request id. In a list of commands, each command's index is appended to
/// the id.
const REQUEST_ID_MAX_BYTES: usize = 255;

/// The settings of a typed call, from [`Client::typed`].
#[derive(Clone, Copy, Debug)]
#[must_use = "a call does nothing until it is sent"]
pub struct TypedCall<'a> {
    client: &'a Client,
    deadline: Duration,
    partition: Option<PartitionId>,
    request_id: Option<&'a str>,
    origin: Option<(u32, &'a str)>,
    max_age: Option<Duration>,
}

/// The result of a query in one partition.
type PartitionAnswer<A> = (PartitionId, Result<A, TypedCallError>);

impl Client {
    /// Sets the function that opens a tunnel to a node whose proxy refuses HTTP upgrades. Only the
    /// first call has an effect.
    #[doc(hidden)] // for clusterkit-replica
    pub fn set_tunnels(
        &self,
        open: impl Fn(RaftId) -> Option<net::BoxStream> + Send + Sync + 'static,
    ) {
        self.sender()
            .tunnels
            .get_or_init(|| Tunnels(Arc::new(open)));
    }

    /// Starts a typed call with settings of its own.
    pub fn typed(&self) -> TypedCall<'_> {
        TypedCall {
            client: self,
            deadline: self.defaults().deadline,
            partition: None,
            request_id: None,
            origin: None,
            max_age: None,
        }
    }

    /// Applies `command` once: see [`TypedCall::write`].
    pub fn write<C: TypedCommand>(
        &self,
        command: &C,
    ) -> impl Future<Output = Result<C::Answer, TypedCallError>> + Send + use<'_, C> {
        self.typed().write(command)
    }

    /// Applies each of `commands` once, and the commands for one key in their order: see
    /// [`TypedCall::write_all`].
    pub fn write_all<C: TypedCommand>(
        &self,
        commands: &[C],
    ) -> impl Future<Output = Vec<Result<C::Answer, TypedCallError>>> + Send + use<'_, C> {
        self.typed().write_all(commands)
    }

    /// Answers `query` from the latest data: see [`TypedCall::read`].
    pub fn read<Q: TypedQuery>(
        &self,
        query: &Q,
    ) -> impl Future<Output = Result<Q::Answer, TypedCallError>> + Send + use<'_, Q> {
        self.typed().read(query)
    }

    /// Answers `query` in every partition: see [`TypedCall::read_all`].
    pub fn read_all<Q: TypedQuery>(
        &self,
        query: &Q,
    ) -> impl Stream<Item = PartitionAnswer<Q::Answer>> + Send + Unpin + use<'_, Q> {
        self.typed().read_all(query)
    }
}

/// The partition of a call and its encoded bytes, or the reason why the call is refused, with the
/// partition if that is known.
type Prepared = Result<(PartitionId, Vec<u8>), (Option<PartitionId>, CallRefusal)>;

impl<'a> TypedCall<'a> {
    /// Sets how long the call may take, including retries. Default: the client's, 5 s. A command
    /// ends after 30 s at the latest.
    pub const fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets the partition of a call that has no key.
    pub const fn partition(mut self, partition: PartitionId) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Gives a command a request id that the caller chooses: 1 to 255 printable ASCII characters.
    /// Any client can then repeat the command within the nodes' deduplication window, 5 min by
    /// default, and gets the first answer. A list must be repeated in the same order.
    #[doc(alias = "idempotency_key")]
    pub const fn request_id(mut self, id: &'a str) -> Self {
        self.request_id = Some(id);
        self
    }

    /// Extends the request id with a hash of the bytes from which a node has parsed the command,
    /// and with the name of their sender, which may be empty. This needs feature level 13.
    #[doc(hidden)]
    pub const fn on_behalf(mut self, input_hash: u32, caller: &'a str) -> Self {
        self.origin = Some((input_hash, caller));
        self
    }

    /// Lets any in-sync replica answer a query, as long as its data includes every write that was
    /// acknowledged at least `max_age` ago.
    #[doc(alias("stale", "replica"))]
    pub const fn max_age(mut self, max_age: Duration) -> Self {
        self.max_age = Some(max_age);
        self
    }

    /// Applies `command` once, and returns its answer when it is acknowledged. The client retries
    /// through failovers, moves and broken connections.
    ///
    /// # Errors
    /// [`TypedCallError`], which tells whether the command may have been applied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the command is applied once or never.
    pub fn write<C: TypedCommand>(
        self,
        command: &C,
    ) -> impl Future<Output = Result<C::Answer, TypedCallError>> + Send + use<'a, C> {
        let prepared = self.prepare(command, command.key().as_ref(), self.request_id);
        let sending = self.send(C::NAME, Kind::Commands(1), prepared);
        sending.map(|replied| first_answer(C::NAME, true, replied))
    }

    /// Applies each of `commands` once, and returns their results in the same order. The commands
    /// of one key are applied in their order. The list is not a transaction: if a node refuses a
    /// command, the later commands of that partition fail without effect, and the other partitions
    /// continue. A command that the application has run and rejected does not stop any other
    /// command.
    ///
    /// # Cancel safety
    /// If the future is dropped, each command is applied once or never, and still in order.
    pub fn write_all<C: TypedCommand>(
        self,
        commands: &[C],
    ) -> impl Future<Output = Vec<Result<C::Answer, TypedCallError>>> + Send + use<'a, C> {
        let prepare = |(index, command): (usize, &C)| {
            let id = self
                .request_id
                .map(|id| format!("{}#{index}", id.trim().trim_matches('"')));
            self.prepare(command, command.key().as_ref(), id.as_deref())
        };
        let prepared = commands.iter().enumerate().map(prepare).collect();
        self.send_list(C::NAME, prepared).map(|requests| {
            let mut results = Vec::new();
            for (indexes, replied) in requests {
                match replied {
                    Ok(replied) => {
                        results.extend(indexes.into_iter().zip(answers(C::NAME, true, &replied)))
                    }
                    Err(error) => {
                        results.extend(indexes.into_iter().map(|index| (index, Err(error.clone()))))
                    }
                }
            }
            results.sort_unstable_by_key(|(index, _)| *index);
            results.into_iter().map(|(_, result)| result).collect()
        })
    }

    /// Answers `query` from data that includes every write acknowledged before the call, unless
    /// [`Self::max_age`] is set.
    ///
    /// # Errors
    /// [`TypedCallError::Refused`] and [`TypedCallError::Unavailable`].
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub fn read<Q: TypedQuery>(
        self,
        query: &Q,
    ) -> impl Future<Output = Result<Q::Answer, TypedCallError>> + Send + use<'a, Q> {
        let prepared = self.prepare(query, query.key().as_ref(), None);
        let sending = self.send(Q::NAME, Kind::Query(self.max_age), prepared);
        sending.map(|replied| first_answer(Q::NAME, false, replied))
    }

    /// Answers `query`, which must have no key, in every partition. Each node gets one request. The
    /// stream has exactly one result for each partition, in the order of their arrival. The
    /// partitions are not read at the same moment.
    pub fn read_all<Q: TypedQuery>(
        self,
        query: &Q,
    ) -> impl Stream<Item = PartitionAnswer<Q::Answer>> + Send + Unpin + use<'a, Q> {
        let calls = match query.key() {
            Some(_) => Err(CallRefusal::new(
                400,
                "a query with a key reads only the partition of that key",
            )),
            None => encode_call(&|call| value::append("the input", query, call), None, None),
        };
        let replies = self.scatter(Q::NAME, calls.map(Arc::from));
        replies.map(|(partition, replied)| (partition, first_answer(Q::NAME, false, replied)))
    }

    fn prepare(
        &self,
        input: &impl Serialize,
        key: Option<&impl AsRef<[u8]>>,
        id: Option<&str>,
    ) -> Prepared {
        let routed = self.route(key.map(AsRef::as_ref));
        let partition = routed.map_err(|refusal| (None, refusal))?;
        let call = encode_call(
            &|call| value::append("the input", input, call),
            id,
            self.origin,
        );
        Ok((
            partition,
            call.map_err(|refusal| (Some(partition), refusal))?,
        ))
    }

    fn route(&self, key: Option<&[u8]>) -> Result<PartitionId, CallRefusal> {
        let topology = self.client.shared().current();
        let count = topology.partition_count();
        let invalid = |partition: PartitionId, limit: &str| {
            Err(CallRefusal::new(
                400,
                ConfigError::new("partition", partition, limit),
            ))
        };
        match (key.map(|key| topology.partition(key)), self.partition) {
            (Some(own), Some(given)) if own != given => {
                invalid(given, &format!("{own}, the partition of the key"))
            }
            (None, Some(given)) if given.value() >= count => {
                invalid(given, &format!("below {count}"))
            }
            (Some(partition), _) | (None, Some(partition)) => Ok(partition),
            (None, None) => Err(CallRefusal::new(
                400,
                "the call has no key, so it needs a partition",
            )),
        }
    }

    /// Returns the start time and the deadline of a call that begins now.
    fn times(&self, kind: Kind) -> (Instant, Instant) {
        let limit = match kind {
            Kind::Commands(_) => DEDUPLICATED_MAX,
            Kind::Query(_) => clock::DEADLINE_MAX,
        };
        let now = clock::now();
        (now, now + self.deadline.min(limit))
    }

    fn request<'b>(
        &self,
        name: &'static str,
        kind: Kind,
        partition: PartitionId,
        calls: &'b [u8],
        begun_at: Instant,
        deadline: Instant,
    ) -> Request<'b>
    where
        'a: 'b,
    {
        let client = self.client;
        Request {
            client,
            name,
            kind,
            partition,
            calls,
            begun_at,
            deadline,
        }
    }

    async fn send(
        self,
        name: &'static str,
        kind: Kind,
        prepared: Prepared,
    ) -> Result<Replied, TypedCallError> {
        let (partition, calls) =
            prepared.map_err(|(_, refusal)| TypedCallError::new(name, refusal, false))?;
        let (begun_at, deadline) = self.times(kind);
        let request = self.request(name, kind, partition, &calls, begun_at, deadline);
        let span = tracing::info_span!("call", call = name, partition = partition.value());
        request.send().instrument(span).await
    }

    /// Sends the commands of each partition in their order. Returns the results of all requests,
    /// with the indexes of their commands.
    async fn send_list(
        self,
        name: &'static str,
        prepared: Vec<Prepared>,
    ) -> Vec<(Vec<usize>, Result<Replied, TypedCallError>)> {
        let mut ended = Vec::new();
        let mut requests = BTreeMap::<_, Vec<(Vec<usize>, Vec<u8>)>>::new();
        let mut refused = BTreeSet::new();
        for (index, prepared) in prepared.into_iter().enumerate() {
            let failed = |refusal| (vec![index], Err(TypedCallError::new(name, refusal, false)));
            match prepared {
                Err((partition, refusal)) => {
                    refused.extend(partition);
                    ended.push(failed(refusal));
                }
                Ok((partition, _)) if refused.contains(&partition) => {
                    ended.push(failed(CallRefusal::after_failure()));
                }
                Ok((partition, call)) => {
                    let own = requests.entry(partition).or_default();
                    match own.last_mut() {
                        Some((indexes, calls))
                            if indexes.len() < CALLS_MAX
                                && calls.len() + call.len() <= REQUEST_BYTES =>
                        {
                            indexes.push(index);
                            calls.extend(call);
                        }
                        _ => own.push((vec![index], call)),
                    }
                }
            }
        }
        let (begun_at, deadline) = self.times(Kind::Commands(0));
        let partitions = requests
            .into_iter()
            .map(|(partition, requests)| async move {
                let mut ended = Vec::new();
                let mut has_failed = false;
                for (indexes, calls) in requests {
                    // After a failure, later requests are not sent: the failed request may still be
                    // applied, and must not be applied after this one.
                    let replied = if has_failed {
                        Err(TypedCallError::new(
                            name,
                            CallRefusal::after_failure(),
                            false,
                        ))
                    } else {
                        let kind = Kind::Commands(indexes.len());
                        self.request(name, kind, partition, &calls, begun_at, deadline)
                            .send()
                            .await
                    };
                    let is_done = |replied: &Replied| {
                        replied
                            .reply
                            .results()
                            .take(indexes.len())
                            .filter_map(Result::err)
                            .all(|refusal| refusal.status == CallRefusal::REJECTED)
                    };
                    has_failed = !replied.as_ref().is_ok_and(is_done);
                    ended.push((indexes, replied));
                }
                ended
            });
        let sending = join_all(partitions).instrument(tracing::info_span!("call", call = name));
        ended.extend(sending.await.into_iter().flatten());
        ended
    }

    /// Sends a query to the primary of every partition, with one request for each node.
    fn scatter(
        self,
        name: &'static str,
        calls: Result<Arc<[u8]>, CallRefusal>,
    ) -> BoxStream<'a, Scattered> {
        let topology = self.client.topology();
        let calls = match calls {
            Ok(calls) => calls,
            Err(refusal) => {
                let error = TypedCallError::new(name, refusal, false);
                let failed = Vec::from_iter(
                    topology
                        .partitions()
                        .map(|partition| (partition, Err(error.clone()))),
                );
                return stream::iter(failed).boxed();
            }
        };
        let mut by_node = BTreeMap::<_, (_, Vec<_>)>::new();
        for partition in topology.partitions() {
            let primary = topology
                .primary(partition)
                .and_then(|node| topology.member(node.raft_id));
            let entry = by_node.entry(primary.map(|node| node.raft_id));
            entry
                .or_insert_with(|| (primary.cloned(), Vec::new()))
                .1
                .push(partition);
        }
        let span = tracing::info_span!("call", call = name);
        let nodes = by_node.into_values().map(|(node, partitions)| {
            let sending = self.scatter_to(name, node, partitions, Arc::clone(&calls));
            sending.instrument(span.clone()).flatten_stream().boxed()
        });
        stream::select_all(nodes).boxed()
    }

    /// Sends the request for `node`. A partition that gets no reply is retried in a request of its
    /// own.
    async fn scatter_to(
        self,
        name: &'static str,
        node: Option<Arc<Node>>,
        partitions: Vec<PartitionId>,
        calls: Arc<[u8]>,
    ) -> FuturesUnordered<BoxFuture<'a, Scattered>> {
        let kind = Kind::Query(self.max_age);
        let (begun_at, deadline) = self.times(kind);
        let mut outcomes = Vec::new();
        let connection = node.map(|node| self.client.sender().connection(&node));
        if let Some(connection) = &connection
            && let Ok(Ok(())) = timeout_at(deadline, connection.opened()).await
        {
            let head = CallHead {
                name,
                mode: CallMode::Query(self.max_age),
                partitions: &partitions,
            };
            // If the request is not sent, `outcomes` stays empty, and each partition is retried
            // below.
            let _unsent = connection.send(&head, &calls, begun_at, deadline, &mut || {
                let (caller, outcome) = oneshot::channel();
                outcomes.push(outcome);
                caller
            });
        }
        let mut outcomes = outcomes.into_iter();
        let reads = partitions.into_iter().map(|partition| {
            let outcome = outcomes.next();
            let connection = connection.clone();
            let calls = Arc::clone(&calls);
            let reading = async move {
                let _connection = connection; // ends when it is dropped
                if let Some(outcome) = outcome
                    && let Ok(reply) = receive(outcome).await
                {
                    return Ok(Replied {
                        reply,
                        has_lost_attempt: false,
                    });
                }
                Box::pin(
                    self.request(name, kind, partition, &calls, begun_at, deadline)
                        .send(),
                )
                .await
            };
            reading.map(move |replied| (partition, replied)).boxed()
        });
        reads.collect()
    }
}

type Scattered = (PartitionId, Result<Replied, TypedCallError>);

/// Returns the bytes of one call in a request. `put_input` appends the record of its input.
fn encode_call(
    put_input: &dyn Fn(&mut Vec<u8>) -> Result<(), CodecError>,
    id: Option<&str>,
    origin: Option<(u32, &str)>,
) -> Result<Vec<u8>, CallRefusal> {
    if let Some(id) = id.filter(|id| !(1..=REQUEST_ID_MAX_BYTES + 2).contains(&id.trim().len())) {
        let limit = format_args!("1 to {REQUEST_ID_MAX_BYTES} printable ASCII characters");
        return Err(CallRefusal::new(
            400,
            ConfigError::new("request id", id, limit),
        ));
    }
    let hashed = id.zip(origin);
    let hashed = hashed.map(|(id, (hash, caller))| format!("{}\0{hash}\0{caller}", id.trim()));
    let id = hashed.as_deref().or(id).unwrap_or_default().trim();
    let mut call = Vec::with_capacity(CALL_BYTES);
    let length = put_call(&mut call, id, put_input);
    let length = length.map_err(|error| CallRefusal::new(400, describe(&error)))?;
    if length > INPUT_MAX_BYTES {
        let reason =
            format_args!("the input has {length} bytes, must be at most {INPUT_MAX_BYTES}");
        return Err(CallRefusal::new(413, reason));
    }
    Ok(call)
}

/// Decodes the answers of `replied`.
fn answers<'a, A: DeserializeOwned>(
    name: &'static str,
    is_command: bool,
    replied: &'a Replied,
) -> impl Iterator<Item = Result<A, TypedCallError>> + use<'a, A> {
    replied.reply.results().map(move |result| {
        let decoded = result.and_then(|answer| {
            value::decode("the answer", answer)
                .map_err(|error| CallRefusal::new(500, describe(&error)))
        });
        decoded.map_err(|refusal| {
            let may_be_applied = (replied.has_lost_attempt
                && refusal.status != CallRefusal::REJECTED)
                || (is_command && matches!(refusal.status, 500 | 504));
            TypedCallError::new(name, refusal, may_be_applied)
        })
    })
}

fn first_answer<A: DeserializeOwned>(
    name: &'static str,
    is_command: bool,
    replied: Result<Replied, TypedCallError>,
) -> Result<A, TypedCallError> {
    let first = answers(name, is_command, &replied?).next();
    first.expect("invariant: the results of a reply do not end")
}
