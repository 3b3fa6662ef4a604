//! A node with typed calls, several named states, request ids or change feeds: see
//! [`Replica::builder`] and the manual's page "Replica storage".

use std::any::{Any, type_name};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::Options;
use clusterkit::error::{ConfigError, StartError};
use clusterkit::internal::Pool;
use clusterkit_core::health::RETIRED;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::Engine;
use crate::error::Error;
use crate::machine::adapter::{Adapter, EncodeAnswer};
use crate::machine::history::History;
use crate::machine::ids::IdLimits;
use crate::machine::retired::Retired;
use crate::machine::{DEFAULT, Machine, NamedState, check_name, store_file};
use crate::replica::Replica;
use crate::rt::calls::Calls;
use crate::store::{Store, name_panicking_entries, scratch};
use crate::typed::{CallRegistry, Handler, Service};

/// The shortest window for request ids: twice the time for which the clients retry.
const WINDOW_MIN: Duration = Duration::from_secs(60);

/// The states and the limits of a node that has not started yet. Created by [`Replica::builder`].
#[must_use = "a builder does nothing until it is started"]
pub struct ReplicaBuilder<S: Store> {
    options: Options,
    first: Arc<Adapter<S>>,
    states: Vec<NamedState>,
    ids: Option<IdLimits>,
    calls: Arc<Calls>,
    handlers: Vec<Handler>,
}

impl<S: Store> fmt::Debug for ReplicaBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = self.states.iter().map(|state| &state.name);
        f.debug_list().entries(names).finish()
    }
}

fn encode_answer<A: Serialize>() -> Option<EncodeAnswer<A>> {
    Some(|answer| scratch::encode("answer", answer))
}

impl<S: Store> ReplicaBuilder<S> {
    fn new(options: Options, store: S, encode: Option<EncodeAnswer<S::Answer>>) -> Self {
        let calls = Arc::default();
        let first = Adapter::new(store, &calls, encode);
        Self {
            options,
            states: vec![NamedState::new(DEFAULT, Arc::clone(&first) as _)],
            first,
            ids: None,
            calls,
            handlers: Vec::new(),
        }
    }

    /// Serves the [typed calls](crate::typed) that `add` registers for the first state, on the port
    /// of the cluster.
    pub fn calls(mut self, add: impl FnOnce(CallRegistry<S>) -> CallRegistry<S>) -> Self
    where
        S::Answer: DeserializeOwned,
    {
        let registry = add(CallRegistry::new(Arc::clone(&self.first), 0));
        self.handlers.extend(registry.handlers);
        self
    }

    /// Adds a state on the same partitions, which [`Replica::state`] returns. Its `name` is stored
    /// with its data: 1 to 32 of the characters a-z, 0-9, `-` and `_`. Once the state has been
    /// written to, every node of the cluster must have it.
    pub fn state<T>(self, name: &str, store: T) -> Self
    where
        T: Store<Answer: Serialize + DeserializeOwned>,
    {
        self.state_with_calls(name, store, |calls| calls)
    }

    /// Adds a [state](Self::state) with its [typed calls](Self::calls). A caller needs only the
    /// name of a call, not the name of its state.
    pub fn state_with_calls<T>(
        mut self,
        name: &str,
        store: T,
        add: impl FnOnce(CallRegistry<T>) -> CallRegistry<T>,
    ) -> Self
    where
        T: Store<Answer: Serialize + DeserializeOwned>,
    {
        let store = Adapter::new(store, &self.calls, encode_answer());
        let registry = add(CallRegistry::new(Arc::clone(&store), self.states.len()));
        self.handlers.extend(registry.handlers);
        self.states.push(NamedState::new(name, store));
        self
    }

    /// Deletes the state `name` for good, once all nodes have a build with this call.
    /// [`Replica::state`] no longer returns it. The state `default` cannot be retired.
    ///
    /// The first build that retires the state must still add the [state](Self::state) before this
    /// call, and keeps its data until the rollout is complete. Later builds need only this call,
    /// which reserves the name.
    #[doc(alias("remove", "drop"))]
    pub fn retire(mut self, name: &str) -> Self {
        match self
            .states
            .iter_mut()
            .skip(1)
            .find(|state| state.name == name)
        {
            Some(state) => state.versions.own = RETIRED,
            None => return self.state(name, Retired).retire(name),
        }
        self
    }

    /// Keeps a [change feed](crate::feed) of the state that was added last, or of the first state
    /// if no other has been added yet. This node keeps the newest `max_bytes` of the feed in
    /// memory, for all partitions together. A change counts as the size of its operation and its
    /// answer, plus 200 bytes.
    pub fn feed(mut self, max_bytes: usize) -> Self {
        if let Some(state) = self.states.last_mut() {
            state.history = Some(History::new(max_bytes));
        }
        self
    }

    /// Sets for how long a request id is remembered (at least 1 min, default 5 min), and how much
    /// memory the ids on this node may take before it refuses new ones (default: an eighth of
    /// [`Options::memory`], and at most 512 MiB). An id counts as the size of its answer plus 200
    /// bytes. The longest window among the nodes applies.
    pub const fn request_ids(mut self, window: Duration, max_bytes: usize) -> Self {
        self.ids = Some(IdLimits { window, max_bytes });
        self
    }

    /// Starts the node, as [`Replica::start`] does.
    ///
    /// # Errors
    /// As [`Replica::start`]. [`Error::Start`] also when a name or a limit is invalid, or when the
    /// WAL has data of a state that was not added. Nothing is deleted then.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start(self) -> Result<Replica<S>, Error> {
        let (options, machine, attach) = self.finish()?;
        Ok(attach(Box::pin(Engine::start(options, machine)).await?))
    }

    /// Starts the node without a WAL, as [`Replica::start_in_memory`] does.
    ///
    /// # Errors
    /// As [`Replica::start_in_memory`]. [`Error::Start`] also when a name or a limit is invalid.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start_in_memory(self) -> Result<Replica<S>, Error> {
        let (options, machine, attach) = self.finish()?;
        Ok(attach(
            Box::pin(Engine::start_in_memory(options, machine)).await?,
        ))
    }

    /// Returns the options and the machine with which the engine starts, and a function that turns
    /// the running engine into a `Replica`.
    #[allow(clippy::type_complexity, reason = "an alias cannot name the closure")]
    fn finish(
        self,
    ) -> Result<(Options, Machine, impl FnOnce(Arc<Engine>) -> Replica<S>), StartError> {
        for (index, state) in self.states.iter().enumerate() {
            check_name(&state.name)?;
            if self.states[..index]
                .iter()
                .any(|earlier| earlier.name == state.name)
            {
                let limit = "a name that no other state has; the first one is `default`";
                return Err(StartError::Config(ConfigError::new(
                    "state",
                    &state.name,
                    limit,
                )));
            }
        }
        let memory = self.options.memory_budget();
        let ids = self.ids.unwrap_or_else(|| IdLimits {
            max_bytes: memory.share(Pool::RequestIds),
            ..IdLimits::default()
        });
        if ids.window < WINDOW_MIN {
            let window = format_args!("{:?}", ids.window);
            let error = ConfigError::new("the window of request_ids", window, "at least 1 min");
            return Err(StartError::Config(error));
        }
        name_panicking_entries();
        let service = (!self.handlers.is_empty())
            .then(|| Service::new(self.handlers))
            .transpose()?;
        let options = service
            .iter()
            .cloned()
            .fold(self.options, |options, service| {
                let options = options.answer(crate::typed::tunnel::PROTOCOL, service.clone());
                options.call_service(service)
            });
        let options = self.states.iter().fold(options, |options, state| {
            let options = options.lasting_file(store_file(&state.name));
            options.state_version(&state.name, state.versions.own)
        });
        let mut machine = Machine::new(self.states, ids, self.calls);
        machine.memory = memory;
        machine.removed_fields = options.removed_fields().to_vec();
        machine.divergence.checks_every_write = options.checks_every_write();
        machine.skipped = options.skipped_entries().to_vec();
        let attach = move |engine| {
            service.inspect(|service| service.attach(&engine));
            Replica::new(engine, self.first, 0)
        };
        Ok((options.request_id_window(ids.window), machine, attach))
    }
}

impl<S: Store> Replica<S> {
    /// Starts a node with `options`, and replicates the data in `store`. **Existing data in `store`
    /// is deleted**, unless [`Store::kept`] reports it.
    ///
    /// This function sets [`Options::store`] itself. The hooks in `options` are still called, but
    /// this crate moves the data: a hook must not call
    /// [`PartitionChange::later`](clusterkit::hooks::PartitionChange::later).
    ///
    /// The WAL is the file `replica.log` in the data directory of the node. After a restart,
    /// `store` is restored from it before this returns.
    ///
    /// # Errors
    /// [`Error::Start`] when the node does not start, when the data has a newer
    /// [version](crate::State::VERSION), when a snapshot cannot be decoded, or when `store` is
    /// newer than the WAL or lacks data that only it had. Nothing is deleted then. [`Error::Store`]
    /// when `store` cannot be emptied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start(options: Options, store: S) -> Result<Self, Error> {
        ReplicaBuilder::new(options, store, None).start().await
    }

    /// Starts a node as [`Self::start`] does, but without a WAL. A write is acknowledged sooner,
    /// and survives as long as one of the processes that have it does. `store` is emptied, even if
    /// it is durable. An [`InMemory`](crate::InMemory) store keeps a second copy of each partition,
    /// with which it undoes an operation that panics.
    ///
    /// # Errors
    /// [`Error::Start`] when the node does not start. [`Error::Store`] when `store` cannot be
    /// emptied.
    ///
    /// # Cancel safety
    /// If the future is dropped, the node stops.
    pub async fn start_in_memory(options: Options, store: S) -> Result<Self, Error> {
        let builder = ReplicaBuilder::new(options, store, None);
        builder.start_in_memory().await
    }

    /// Prepares a node as [`Self::start`] would start it, but one that can also have [request
    /// ids](Self::write_once), [change feeds](crate::feed) and further states. Its answers are
    /// stored, so they must be serializable.
    ///
    /// `store` is the state `default`. It opens the data that [`Self::start`] has written.
    pub fn builder(options: Options, store: S) -> ReplicaBuilder<S>
    where
        S::Answer: Serialize + DeserializeOwned,
    {
        ReplicaBuilder::new(options, store, encode_answer())
    }

    /// Returns a handle to the same node that writes and reads the state `name`. `T` is the type of
    /// that state's store.
    ///
    /// # Errors
    /// [`Error::NotConfigured`] when the builder was given no state of this name and type, or has
    /// retired it.
    pub fn state<T: Store>(&self, name: &str) -> Result<Replica<T>, Error> {
        let machine = self.0.engine.machine();
        let found = machine
            .index_of(name)
            .ok()
            .filter(|index| machine.states[*index].versions.own != RETIRED)
            .and_then(|index| {
                let store = Arc::clone(&machine.states[index].store) as Arc<dyn Any + Send + Sync>;
                let engine = Arc::clone(&self.0.engine);
                Some(Replica::new(engine, store.downcast().ok()?, index))
            });
        found.ok_or_else(|| Error::NotConfigured {
            needs: format!("there is no state `{name}` of type {}", type_name::<T>()),
        })
    }
}
