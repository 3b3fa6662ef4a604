//! [`CallService`]: what runs the typed calls of a node, the requests that it gets, and the handle
//! for its replies.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::{Epoch, PartitionId};
use futures_util::future::BoxFuture;
use tracing::Span;

use super::channel::CallOutbox;
use super::message::{CALLS_MAX, CallMode, CallRefusal, CallReply, take_field, take_route};
use crate::api::Problem;

/// The commands and queries of an application. `clusterkit-replica` implements it.
pub trait CallService: Send + Sync + 'static {
    /// Returns the names of the commands, and those of the queries.
    fn names(&self) -> (Vec<&'static str>, Vec<&'static str>);

    /// Runs `requests` as one turn, and replies to each as soon as it has ended. They are sorted by
    /// partition, and are either all commands, or all queries with the same staleness. The requests
    /// of one partition run in their order.
    fn run(&self, requests: Vec<CallRequest>, replies: CallReplies) -> BoxFuture<'static, ()>;

    /// Sends `call` to the node that serves it, and returns the answer as JSON.
    fn call_json(&self, call: JsonCall) -> BoxFuture<'static, Result<Bytes, Problem>>;
}

/// Wraps the service for one caller, and passes the name of that caller's token with each call.
struct OfCaller {
    service: Arc<dyn CallService>,
    caller: Arc<str>,
}

impl dyn CallService {
    /// Returns this service for the client whose token has the escaped name `caller`.
    pub fn of_caller(self: Arc<Self>, caller: Arc<str>) -> Arc<Self> {
        Arc::new(OfCaller {
            service: self,
            caller,
        })
    }
}

impl CallService for OfCaller {
    fn names(&self) -> (Vec<&'static str>, Vec<&'static str>) {
        self.service.names()
    }

    fn run(&self, requests: Vec<CallRequest>, mut replies: CallReplies) -> BoxFuture<'static, ()> {
        replies.caller = Some(Arc::clone(&self.caller));
        self.service.run(requests, replies)
    }

    fn call_json(&self, mut call: JsonCall) -> BoxFuture<'static, Result<Bytes, Problem>> {
        call.caller = Some(Arc::clone(&self.caller));
        self.service.call_json(call)
    }
}

/// A request to the JSON route of a call.
#[derive(Debug)]
#[allow(clippy::exhaustive_structs, reason = "the endpoint fills every field")]
pub struct JsonCall {
    /// The name in the path.
    pub name: String,
    /// The escaped name of the caller's token.
    pub caller: Option<Arc<str>>,
    /// The JSON document.
    pub input: Bytes,
    /// The header `Idempotency-Key`.
    pub request_id: Option<String>,
    /// The parameter `partition`.
    pub partition: Option<PartitionId>,
    /// The parameter `max_age_ms`.
    pub max_age: Option<Duration>,
}

/// The calls of one request in one partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct CallRequest {
    /// The id of its reply.
    pub id: u32,
    /// The partition that the client has chosen.
    pub partition: PartitionId,
    /// What the calls do.
    pub mode: CallMode,
    /// The name, the context of the trace, and the calls.
    fields: Bytes,
    count: usize,
    /// This request's share of the message, in bytes.
    size: usize,
}

impl CallRequest {
    /// Adds a request for each partition of `message` to `requests`. Returns `None` if it is
    /// malformed.
    pub(crate) fn decode(id: u32, message: &Bytes, requests: &mut Vec<Self>) -> Option<()> {
        let mut fields = &message[..];
        let (mode, partitions) = take_route(&mut fields)?;
        let mut calls = fields;
        let mut count = 0;
        take_field(&mut calls)?;
        take_field(&mut calls)?;
        while !calls.is_empty() {
            take_field(&mut calls)?;
            take_field(&mut calls)?;
            count += 1;
        }
        let count_max = match mode {
            CallMode::Command(_) => CALLS_MAX,
            CallMode::Query(_) => 1,
        };
        if !(1..=count_max).contains(&count) {
            return None;
        }
        requests.extend((0..).zip(partitions).map(|(index, partition)| Self {
            id: id.wrapping_add(index),
            partition: PartitionId(u32::from_be_bytes(*partition)),
            mode,
            fields: message.slice_ref(fields),
            count,
            size: message.len() / partitions.len(),
        }));
        Some(())
    }

    fn fields(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.fields[..];
        std::iter::from_fn(move || take_field(&mut rest))
    }

    /// Returns the name of the calls.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.fields().next().unwrap_or_default()
    }

    /// Returns the request id, which may be empty, and the input of each call.
    pub fn calls(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut fields = self.fields().skip(2);
        std::iter::from_fn(move || fields.next().zip(fields.next()))
    }

    /// Returns the number of calls.
    #[must_use]
    pub const fn count(&self) -> usize {
        self.count
    }

    pub(crate) const fn size(&self) -> usize {
        self.size
    }

    /// Returns the span of this request. It has the level `INFO` only within a trace of the client.
    #[must_use]
    pub fn span(&self, call: &str) -> Span {
        let partition = self.partition.value();
        match self.fields().nth(1).unwrap_or_default() {
            [] => tracing::debug_span!("request", call, partition),
            context => {
                let span = tracing::info_span!("request", call, partition);
                crate::trace::adopt_text(&span, context);
                span
            }
        }
    }
}

/// Sends the replies of one connection.
#[derive(Clone, Debug)]
pub struct CallReplies {
    pub(crate) outbox: Arc<CallOutbox>,
    /// No query runs while at least this many bytes are unsent.
    pub(crate) max_bytes: usize,
    caller: Option<Arc<str>>,
}

impl CallReplies {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            outbox: Arc::default(),
            max_bytes,
            caller: None,
        }
    }

    /// Returns the escaped name of the token with which the connection was opened.
    #[must_use]
    pub fn caller(&self) -> Option<&str> {
        self.caller.as_deref()
    }

    /// Sends the encoded answer or the error of each call of the request `id`. The client does not
    /// retry these errors.
    pub fn reply(&self, id: u32, results: &[Result<Bytes, CallRefusal>]) {
        self.outbox
            .push(id, &mut |message| CallReply::encode(results, message));
    }

    /// Fails the whole request `id`. `epoch` is the topology epoch that this node knows. The client
    /// retries after 421, 429, 503 and 504.
    pub fn refuse(&self, id: u32, refusal: &CallRefusal, epoch: Epoch) {
        self.outbox.push(id, &mut |message| {
            CallReply::encode_refusal(refusal, epoch, message);
        });
    }

    /// Returns how many bytes of answers may be added. The last answer may exceed that.
    #[must_use]
    pub fn room(&self) -> usize {
        self.max_bytes.saturating_sub(self.outbox.bytes())
    }

    /// Waits until there is room. The connection closes if its client reads nothing.
    pub async fn wait_for_room(&self) {
        self.outbox.below(self.max_bytes).await;
    }
}
