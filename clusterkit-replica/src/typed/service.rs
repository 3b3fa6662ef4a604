//! [`Service`]: what the port of the node calls. It passes each batch to `commands` or `queries`.

use std::sync::{Arc, OnceLock, Weak};

use clusterkit::client::Client;
use clusterkit::{Epoch, StartError};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::calls::{
    CallMode, CallRefusal, CallReplies, CallRequest, CallService, JsonCall,
};
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, ready};
use tokio::sync::Mutex;
use tracing::Instrument as _;

use super::handler::{Handler, Kind};
use super::server::{Batch, Server};
use crate::engine::Engine;

const NOT_RUNNING: &str = "the node is starting or has stopped";

/// Clones share everything.
#[derive(Clone)]
pub(crate) struct Service(Arc<Inner>);

struct Inner {
    server: Arc<Server>,
    /// The engine owns the node, which owns this service.
    engine: OnceLock<Weak<Engine>>,
    /// The client for the JSON routes. It has a handle of the node, so a task of the engine keeps it alive.
    client: Mutex<Weak<Client>>,
}

impl Service {
    pub(crate) fn new(handlers: Vec<Handler>) -> Result<Self, StartError> {
        Ok(Self(Arc::new(Inner {
            server: Arc::new(Server::new(handlers)?),
            engine: OnceLock::new(),
            client: Mutex::default(),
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

    fn engine(&self) -> Option<Arc<Engine>> {
        self.0.engine.get()?.upgrade()
    }

    async fn client(&self, engine: &Engine) -> Result<Arc<Client>, Problem> {
        let mut known = self.0.client.lock().await;
        if let Some(client) = known.upgrade() {
            return Ok(client);
        }
        let connected = engine.host().node().client().connect().await;
        let client =
            Arc::new(connected.map_err(|error| Problem::new(ProblemCode::NotReady, error))?);
        *known = Arc::downgrade(&client);
        let kept = Arc::clone(&client);
        engine.host().tasks.spawn(async move {
            let _kept = kept;
            std::future::pending().await
        });
        Ok(client)
    }

    async fn forward(self, engine: Arc<Engine>, json: JsonCall) -> Result<Vec<u8>, Problem> {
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
        (handler.call_json)(call, &json.input, json.partition.is_some())?.await
    }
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
        let refuse = |refusal: CallRefusal| {
            requests
                .iter()
                .for_each(|request| replies.refuse(request.id, &refusal, Epoch::default()));
            ready(()).boxed()
        };
        let Some((
            engine,
            &CallRequest {
                partition, mode, ..
            },
        )) = self.engine().zip(requests.first())
        else {
            return refuse(CallRefusal::new(503, NOT_RUNNING));
        };
        let count = engine.partitions().count();
        if partition.index() >= count {
            return refuse(CallRefusal::new(
                400,
                format_args!("partition is `{partition}`, must be below {count}"),
            ));
        }
        let batch = Batch {
            begun: engine.host().now(),
            engine,
            server: Arc::clone(&self.0.server),
            partition,
            replies,
        };
        match mode {
            CallMode::Command(_) => batch.run_commands(requests).boxed(),
            CallMode::Query(max_age) => batch.run_queries(requests, max_age).boxed(),
        }
    }

    fn call_json(&self, call: JsonCall) -> BoxFuture<'static, Result<Vec<u8>, Problem>> {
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
