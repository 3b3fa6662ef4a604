//! [`Service`]: the entry point for the typed calls that arrive on the node's port. It passes each
//! turn to `commands` or `queries`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use clusterkit::client::Client;
use clusterkit::error::StartError;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::internal::Pool;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::calls::{
    CallMode, CallRefusal, CallReplies, CallRequest, CallService, JsonCall,
};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio::sync::Mutex;
use tracing::Instrument as _;

use super::handler::{Handler, Kind};
use super::json::UNREADABLE;
use super::server::{Server, Turn};
use super::tunnel;
use crate::engine::Engine;
use crate::machine::halts::Cause;
use crate::machine::operation::InputHash;

const NOT_RUNNING: &str = "the node is starting or has stopped";

/// A JSON answer up to this size is sent even if other unsent answers have reached their memory
/// limit.
const SMALL_JSON_BYTES: usize = 16 << 10;

/// Serves the typed calls of a node. Clones share all state.
#[derive(Clone)]
pub(crate) struct Service(Arc<Inner>);

struct Inner {
    server: Arc<Server>,
    /// A weak reference, because the engine owns the node, which owns this service.
    engine: OnceLock<Weak<Engine>>,
    /// The client for the JSON routes. The reference is weak because the client holds a handle of
    /// the node. A task of the engine keeps the client alive.
    client: Mutex<Weak<Client>>,
    /// The size of the JSON answers that their clients have not read yet.
    unsent_bytes: Arc<AtomicUsize>,
}

/// A JSON answer, whose size is counted in `unsent_bytes` until it is sent.
struct Unsent(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

impl Service {
    pub(crate) fn new(handlers: Vec<Handler>) -> Result<Self, StartError> {
        Ok(Self(Arc::new(Inner {
            server: Arc::new(Server::new(handlers)?),
            engine: OnceLock::new(),
            client: Mutex::default(),
            unsent_bytes: Arc::default(),
        })))
    }

    /// Begins to serve on `engine`, which has started.
    pub(crate) fn attach(&self, engine: &Arc<Engine>) {
        engine
            .host()
            .node()
            .register_metrics(self.0.server.metrics());
        let _ = self.0.engine.set(Arc::downgrade(engine));
    }

    pub(super) fn engine(&self) -> Option<Arc<Engine>> {
        self.0.engine.get()?.upgrade()
    }

    async fn client(&self, engine: &Arc<Engine>) -> Result<Arc<Client>, Problem> {
        let mut known = self.0.client.lock().await;
        if let Some(client) = known.upgrade() {
            return Ok(client);
        }
        let connected = engine.host().node().client().connect().await;
        let client =
            Arc::new(connected.map_err(|error| Problem::new(ProblemCode::NotReady, error))?);
        let weak = Arc::downgrade(engine);
        client.set_tunnels(move |node| tunnel::open(&weak, node));
        *known = Arc::downgrade(&client);
        let kept = Arc::clone(&client);
        engine.host().tasks.spawn(async move {
            let _kept = kept;
            std::future::pending().await
        });
        Ok(client)
    }

    async fn forward(self, engine: Arc<Engine>, json: JsonCall) -> Result<Bytes, Problem> {
        let name = json.name.trim();
        let Some(handler) = self
            .0
            .server
            .handlers()
            .find(|handler| handler.name == name)
        else {
            let message = format!(
                "there is no call `{}`: GET /v1/calls lists them",
                name.escape_debug()
            );
            return Err(Problem::new(ProblemCode::NotFound, message));
        };
        let is_command = matches!(handler.kind, Kind::Command(_));
        if is_command && json.max_age.is_some() {
            let message = format!("`{name}` is a command, and only a query has `max_age_ms`");
            return Err(Problem::new(ProblemCode::InvalidArgument, message));
        }
        let client = self.client(&engine).await?;
        let mut call = client.typed();
        call = json
            .partition
            .map_or(call, |partition| call.partition(partition));
        call = json.max_age.map_or(call, |max_age| call.max_age(max_age));
        call = json
            .request_id
            .as_deref()
            .map_or(call, |id| call.request_id(id));
        if json.request_id.is_some() && engine.host().has_atomic_entries() {
            let hash = InputHash::of_bytes(name, json.input.trim_ascii());
            call = call.on_behalf(hash, json.caller.as_deref().unwrap_or_default());
        }
        let answer = (handler.call_json)(call, &json.input, json.partition.is_some())?.await?;
        let limit = engine.machine().memory.share(Pool::Bodies);
        self.count_until_sent(answer, limit).ok_or_else(|| {
            let code = if is_command {
                ProblemCode::OutcomeUnknown
            } else {
                ProblemCode::NotReady
            };
            let message = format!(
                "the answer was dropped, because the answers that clients have not read take \
                 their limit of {limit} bytes"
            );
            Problem::new(code, message)
        })
    }

    /// Counts `answer` in `unsent_bytes` until it is sent. Returns `None` if the total would exceed
    /// `limit`. An answer always fits if it is small, or if no other answer is counted.
    fn count_until_sent(&self, mut answer: Vec<u8>, limit: usize) -> Option<Bytes> {
        let bytes = answer.len();
        if bytes <= SMALL_JSON_BYTES {
            return Some(answer.into());
        }
        answer.shrink_to_fit();
        let others = self.0.unsent_bytes.fetch_add(bytes, Ordering::Relaxed);
        let unsent = Unsent(answer, Arc::clone(&self.0.unsent_bytes));
        if others == 0 || others + bytes <= limit {
            Some(Bytes::from_owner(unsent))
        } else {
            None
        }
    }
}

/// Refuses a request whose partition does not exist, or cannot be read by this build.
fn check_partition(engine: &Engine, partition: PartitionId) -> Result<(), CallRefusal> {
    let count = engine.partitions().count();
    if partition.index() >= count {
        let reason = format_args!("partition is `{partition}`, must be below {count}");
        return Err(CallRefusal::new(400, reason));
    }
    unreadable_everywhere(engine, partition)
        .map_or(Ok(()), |reason| Err(CallRefusal::new(UNREADABLE, reason)))
}

/// If no replica of `partition` can serve until an operator starts another build, returns the
/// reason.
fn unreadable_everywhere(engine: &Engine, partition: PartitionId) -> Option<String> {
    let halt = engine.machine().halts.get(partition);
    let halt = halt.filter(|halt| halt.cause == Cause::Snapshot)?;
    let view = engine.host().view();
    let record = view.partition(partition)?;
    let is_everywhere = record.in_sync().all(|node| record.is_halted(node));
    is_everywhere.then(|| format!("no replica can read partition {partition}: {}", halt.reason))
}

impl CallService for Service {
    fn names(&self) -> (Vec<&'static str>, Vec<&'static str>) {
        let names = |of_commands: bool| {
            let handlers = self.0.server.handlers();
            let own =
                handlers.filter(|handler| matches!(handler.kind, Kind::Command(_)) == of_commands);
            own.map(|handler| handler.name).collect()
        };
        (names(true), names(false))
    }

    fn run(&self, requests: Vec<CallRequest>, replies: CallReplies) -> BoxFuture<'static, ()> {
        let refuse = |request: &CallRequest, refusal: CallRefusal| {
            replies.refuse(request.id, &refusal, Epoch::default());
        };
        let Some((engine, mode)) = self.engine().zip(requests.first().map(|first| first.mode))
        else {
            for request in &requests {
                refuse(request, CallRefusal::new(503, NOT_RUNNING));
            }
            return ready(()).boxed();
        };
        let turn = Turn {
            begun: engine.host().now(),
            engine,
            server: Arc::clone(&self.0.server),
            replies: replies.clone(),
        };
        let is_command = matches!(mode, CallMode::Command(_));
        let mut known = Vec::with_capacity(requests.len());
        for request in requests {
            match check_partition(&turn.engine, request.partition) {
                Ok(()) => known.extend(turn.resolve(request, is_command)),
                Err(refusal) => refuse(&request, refusal),
            }
        }
        match mode {
            CallMode::Command(_) => turn.run_commands(known).boxed(),
            CallMode::Query(max_age) => turn.run_queries(known, max_age).boxed(),
        }
    }

    fn call_json(&self, call: JsonCall) -> BoxFuture<'static, Result<Bytes, Problem>> {
        let service = self.clone();
        Box::pin(async move {
            let engine = service
                .engine()
                .ok_or_else(|| Problem::new(ProblemCode::NotReady, NOT_RUNNING))?;
            // The application's types must not be parsed on the threads of the node.
            let forwarding = service.forward(Arc::clone(&engine), call).in_current_span();
            let ended = || {
                Err(Problem::new(
                    ProblemCode::OutcomeUnknown,
                    "the call has panicked, or the node has stopped",
                ))
            };
            engine
                .host()
                .tasks
                .run(forwarding)
                .await
                .unwrap_or_else(ended)
        })
    }
}
