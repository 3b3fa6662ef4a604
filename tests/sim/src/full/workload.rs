//! The calls of the clients in a run, and their record.
//!
//! Every write uses its own number as the value, so a value that is read identifies its write. Most
//! clients overwrite a few keys, one call after the other. Where faults destroy data, one more
//! client keeps a ledger: it writes new keys at a fixed pace, so that no later write hides a loss
//! and no call that hangs leaves a gap.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_client::{CallError, Client, HttpSource, HttpSourceTimeouts, Target};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::id::LogIndex;
use clusterkit_examples::kv::calls::{GetValue, SetValue};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_http::{Method, headers};
use clusterkit_sim::check::{
    CallTicket, ClientCall, History, Outcome, Precondition, Response, Seen, Value, WriteVersion,
};
use clusterkit_sim::{SimClient, Violation};

/// Timeout for a call, and for one attempt.
const CALL_LIMIT: Duration = Duration::from_secs(2);
const ATTEMPT_LIMIT: Duration = Duration::from_millis(500);
/// Longest pause between two calls of a client.
const REST: Duration = Duration::from_millis(60);

/// Time between two writes to the ledger.
const LEDGER_PACE: Duration = Duration::from_millis(25);

/// The keys that clients use after a restore begin with this.
pub(super) const NEW_KEYS: &str = "new-";

/// Data that all clients share.
#[derive(Debug)]
pub(super) struct Workload {
    keys: u64,
    /// The number of the client that keeps the ledger.
    bookkeeper: u32,
    has_typed_calls: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The histories of the key-value service and of custom data.
    records: History,
    data: History,
    next_value: u64,
    /// The keys of the ledger.
    ledger: Vec<String>,
    /// The prefix for the keys of new calls.
    prefix: &'static str,
    /// The entity tag of an early topology.
    tag: Option<String>,
    /// The times at which a node responded that the outcome of a write is unknown, each with the
    /// text of the response.
    unknown_outcomes: Vec<(Duration, String)>,
}

/// The service that a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Service {
    Records,
    Data,
}

impl Workload {
    pub(super) fn new(keys: u64, bookkeeper: u32, has_typed_calls: bool) -> Self {
        Self {
            keys,
            bookkeeper,
            has_typed_calls,
            state: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the recorded histories of the key-value service and of custom data.
    pub(super) fn take(&self) -> (History, History) {
        let mut state = self.lock();
        let state = &mut *state;
        (
            std::mem::take(&mut state.records),
            std::mem::take(&mut state.data),
        )
    }

    /// Checks that no node has responded in `window` that the outcome of a write is unknown.
    pub(super) fn check_outcomes_known(&self, window: &Range<Duration>) -> Result<(), Violation> {
        let state = self.lock();
        let mut unknown = state.unknown_outcomes.iter();
        match unknown.find(|(at, _)| window.contains(at)) {
            Some((at, error)) => Err(Violation::new("write-fails", error.clone(), *at)),
            None => Ok(()),
        }
    }

    /// Returns the entity tag of an early topology.
    pub(super) fn tag(&self) -> Option<String> {
        self.lock().tag.clone()
    }

    /// Returns the keys of the key-value service.
    pub(super) fn record_keys(&self) -> BTreeSet<String> {
        let prefix = self.lock().prefix;
        let both = |number| [format!("k{number}"), format!("{prefix}k{number}")];
        (0..self.keys).flat_map(both).collect_tree()
    }

    /// Returns the keys of the ledger.
    pub(super) fn ledger_keys(&self) -> Vec<String> {
        self.lock().ledger.clone()
    }

    /// Lets the clients continue with keys that no call has used.
    pub(super) fn use_new_keys(&self) {
        self.lock().prefix = NEW_KEYS;
    }

    fn key(&self, kind: &str, number: impl Display) -> String {
        format!("{}{kind}{number}", self.lock().prefix)
    }

    fn value(&self) -> u64 {
        let mut state = self.lock();
        state.next_value += 1;
        state.next_value
    }
}

impl State {
    fn history(&mut self, service: Service) -> &mut History {
        match service {
            Service::Records => &mut self.records,
            Service::Data => &mut self.data,
        }
    }
}

/// One client.
struct Worker {
    me: SimClient,
    work: Arc<Workload>,
    http: HttpClient,
    client: Client,
    /// The last version that this client saw of each key of custom data.
    seen: Vec<Option<LogIndex>>,
}

/// Runs the client `me` until the run closes.
pub(super) async fn run(me: SimClient, work: Arc<Workload>) {
    let keeps_ledger = me.number() == work.bookkeeper;
    if keeps_ledger && !me.faults_destroy_data() {
        return;
    }
    let http = HttpClient::over(me.network(), ClientLimits::default());
    let client = loop {
        if me.is_closing() {
            return;
        }
        let limits = HttpSourceTimeouts {
            request: Duration::from_millis(500),
            idle_timeout: Duration::from_secs(5),
        };
        let connecting = Client::builder(me.seeds().iter().map(String::as_str))
            .source(HttpSource::over(me.network(), limits))
            .attempt_timeout(ATTEMPT_LIMIT)
            .call_deadline(CALL_LIMIT)
            .connect();
        match connecting.await {
            Ok(client) => break client,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };
    note_tag(&http, &client, &work).await;
    let mut worker = Worker {
        me,
        work,
        http,
        client,
        seen: Vec::new(),
    };
    if keeps_ledger {
        return keep_ledger(Arc::new(worker)).await;
    }
    while !worker.me.is_closing() {
        let rest = worker.me.rng().duration(Duration::ZERO..=REST);
        tokio::time::sleep(rest).await;
        worker.act().await;
    }
}

/// Writes new keys without waiting for earlier calls, and reads back each key whose write has an
/// unknown outcome.
async fn keep_ledger(worker: Arc<Worker>) {
    let mut calls = tokio::task::JoinSet::new();
    for number in 0_u64.. {
        tokio::time::sleep(LEDGER_PACE).await;
        if worker.me.is_closing() {
            break;
        }
        let key = worker.work.key("ledger", number);
        let worker = Arc::clone(&worker);
        worker.work.lock().ledger.push(key.clone());
        calls.spawn(async move {
            if worker.put(&key).await == Outcome::Unknown {
                worker.get(&key).await;
            }
        });
    }
    calls.join_all().await;
}

/// Requests the topology and stores its entity tag, unless there is one already.
async fn note_tag(http: &HttpClient, client: &Client, work: &Workload) {
    let topology = client.topology();
    let (Some(node), None) = (topology.nodes().first(), work.tag()) else {
        return;
    };
    let request = HttpRequest::get("/v1/topology").timeout(ATTEMPT_LIMIT);
    if let Ok(answer) = http.send(&node.address, request).await
        && answer.is_success()
    {
        let tag = answer.header("etag").map(str::to_owned);
        work.lock().tag = tag;
    }
}

impl Worker {
    fn begin(&self, service: Service, key: &str, call: ClientCall) -> CallTicket {
        let client = self.me.number();
        let now = self.me.true_time();
        let mut state = self.work.lock();
        state.history(service).invoke(client, key, call, now)
    }

    fn end(&self, service: Service, ticket: CallTicket, outcome: Outcome) {
        let now = self.me.true_time();
        let mut state = self.work.lock();
        state.history(service).ended(ticket, now, outcome);
    }

    async fn act(&mut self) {
        match self.me.rng().below(100) {
            0..40 => {
                let key = self.key();
                self.put(&key).await;
            }
            40..48 => self.delete().await,
            48..75 => {
                let key = self.key();
                self.get(&key).await;
            }
            // New entries in the Raft log would confirm the leader even if all its heartbeats timed
            // out.
            75..90 if !self.me.faults_add_latency() => self.compare_and_set().await,
            _ => self.read_data().await,
        }
    }

    fn key(&mut self) -> String {
        self.work.key("k", self.me.rng().below(self.work.keys))
    }

    /// Returns whether the call with this number is a typed one.
    fn is_typed(&self, number: u64) -> bool {
        self.work.has_typed_calls && number.is_multiple_of(2)
    }

    async fn put(&self, key: &str) -> Outcome {
        let value = self.work.value();
        let call = ClientCall::Write(Value(value));
        let ticket = self.begin(Service::Records, key, call);
        let body = Bytes::from(value.to_string());
        let outcome = if self.is_typed(value) {
            match self.client.write(&SetValue(key.to_owned(), body)).await {
                Ok(()) => {
                    self.me.record_request(key, true);
                    Outcome::Done(Response::Written(None))
                }
                Err(error) if error.is_without_effect() => Outcome::Failed,
                Err(_) => Outcome::Unknown,
            }
        } else {
            let request = HttpRequest::post(format!("/kv/set?key={key}"));
            self.write(key, request.body(body)).await
        };
        self.end(Service::Records, ticket, outcome);
        outcome
    }

    async fn delete(&mut self) {
        let key = self.key();
        let ticket = self.begin(Service::Records, &key, ClientCall::Delete);
        let request = HttpRequest::new(Method::Delete, format!("/kv/delete?key={key}"));
        let outcome = self.write(&key, request).await;
        self.end(Service::Records, ticket, outcome);
    }

    async fn write(&self, key: &str, request: HttpRequest) -> Outcome {
        // Not idempotent: a second attempt after a lost response could undo the write of another
        // client.
        let sent = self
            .client
            .call(key.as_bytes())
            .idempotent(false)
            .send(|target| {
                let request = routed(request.clone(), &target);
                self.service(target, request)
            });
        match sent.await {
            Ok(_) => {
                self.me.record_request(key, true);
                Outcome::Done(Response::Written(None))
            }
            Err(error) => {
                // Only a server error is recorded as a failure. These clients time out earlier than
                // a node counts a request as timed out.
                if let Some(HttpError::Status { status: 500.., .. }) = error.attempt_error() {
                    self.me.record_request(key, false);
                }
                if let Some(response @ HttpError::Status { status: 504, .. }) =
                    error.attempt_error()
                {
                    let unknown = (self.me.true_time(), response.to_string());
                    self.work.lock().unknown_outcomes.push(unknown);
                }
                outcome(&error)
            }
        }
    }

    async fn get(&self, key: &str) {
        // With a clock that is too slow, a primary trusts a token that has expired for the other
        // nodes.
        let fresh = self.me.clocks_are_kept();
        let call = ClientCall::Read { fresh };
        let ticket = self.begin(Service::Records, key, call);
        let number = self.work.lock().next_value;
        if self.is_typed(number) {
            let outcome = match self.client.read(&GetValue(key.to_owned())).await {
                Ok(Some(value)) => {
                    Outcome::Done(Response::Found(Seen::Value(Value::of(&value), None)))
                }
                Ok(None) => Outcome::Done(Response::Found(Seen::Absent)),
                Err(_) => Outcome::Failed,
            };
            return self.end(Service::Records, ticket, outcome);
        }
        let sent = self
            .client
            .call(key.as_bytes())
            .idempotent(true)
            .send(|target| {
                let request = HttpRequest::get(format!("/kv/get?key={key}"))
                    .header("accept", "application/octet-stream");
                let request = routed(request, &target);
                self.service(target, request)
            });
        let outcome = match sent.await {
            Ok(answer) if answer.status() == 404 => Outcome::Done(Response::Found(Seen::Absent)),
            Ok(answer) => {
                let value = Value::of(answer.body());
                Outcome::Done(Response::Found(Seen::Value(value, None)))
            }
            Err(_) => Outcome::Failed,
        };
        self.end(Service::Records, ticket, outcome);
    }

    /// Sends `request` to the key-value service of `target`.
    async fn service(
        &self,
        target: Target,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let address = self.me.service(target.node(), "kv");
        let sent = self.http.send(address, request.timeout(ATTEMPT_LIMIT));
        let answer = sent.await?;
        if answer.status() == 404 {
            return Ok(answer);
        }
        answer.require_success(address)
    }

    /// Sends a request about custom data to a random node.
    async fn ask(&mut self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let topology = self.client.topology();
        let nodes: Vec<String> = topology
            .nodes()
            .iter()
            .map(|n| n.address.to_string())
            .collect();
        let nodes = if nodes.is_empty() {
            self.me.seeds().to_vec()
        } else {
            nodes
        };
        let address = self.me.rng().pick(&nodes).cloned().unwrap_or_default();
        self.http.send(&address, request.timeout(CALL_LIMIT)).await
    }

    async fn compare_and_set(&mut self) {
        let number = self.me.rng().index(3);
        self.seen.resize(3, None);
        let key = self.work.key("d", number);
        let value = self.work.value();
        let expected = match self.seen[number] {
            None => Precondition::Absent,
            Some(version) => Precondition::Version(WriteVersion::from(version)),
        };
        let call = ClientCall::CompareAndSet {
            expected,
            value: Some(Value(value)),
        };
        let ticket = self.begin(Service::Data, &key, call);
        let mut request = HttpRequest::new(Method::Put, format!("/v1/data/{key}"))
            .body(Bytes::from(value.to_string()));
        request = match self.seen[number] {
            None => request.header("if-none-match", "*"),
            Some(version) => request.header("if-match", format!("\"{version}\"")),
        };
        let outcome = match self.ask(request).await {
            Ok(answer) if answer.is_success() => {
                let version = version_of(&answer);
                self.seen[number] = version;
                Outcome::Done(Response::Written(version.map(WriteVersion::from)))
            }
            Ok(answer) if answer.status() == 412 => {
                self.seen[number] = None;
                Outcome::Done(Response::Mismatch(Seen::Unsaid))
            }
            Ok(answer) if answer.status() < 500 => Outcome::Failed,
            Ok(_) => Outcome::Unknown,
            Err(error) if error.is_retryable() => Outcome::Failed,
            Err(_) => Outcome::Unknown,
        };
        self.end(Service::Data, ticket, outcome);
        if outcome == Outcome::Done(Response::Mismatch(Seen::Unsaid)) {
            self.read(number).await;
        }
    }

    async fn read_data(&mut self) {
        let number = self.me.rng().index(3);
        self.read(number).await;
    }

    async fn read(&mut self, number: usize) {
        self.seen.resize(3, None);
        let key = self.work.key("d", number);
        let call = ClientCall::Read { fresh: true };
        let ticket = self.begin(Service::Data, &key, call);
        let request = HttpRequest::get(format!("/v1/data/{key}?consistent=1"));
        let outcome = match self.ask(request).await {
            Ok(answer) if answer.is_success() => {
                let version = version_of(&answer);
                self.seen[number] = version;
                let value = Value::of(answer.body());
                Outcome::Done(Response::Found(Seen::Value(
                    value,
                    version.map(WriteVersion::from),
                )))
            }
            Ok(answer) if answer.status() == 404 => {
                self.seen[number] = None;
                Outcome::Done(Response::Found(Seen::Absent))
            }
            Ok(_) | Err(_) => Outcome::Failed,
        };
        self.end(Service::Data, ticket, outcome);
    }
}

/// Adds the epoch of the topology that `target` comes from.
fn routed(request: HttpRequest, target: &Target) -> HttpRequest {
    request.header(headers::EPOCH, target.topology().epoch().to_string())
}

fn version_of(answer: &HttpResponse) -> Option<LogIndex> {
    let tag = answer.header("etag")?;
    tag.trim_matches('"').parse().ok().map(LogIndex)
}

fn outcome(error: &CallError<HttpError>) -> Outcome {
    match error {
        CallError::Unknown { .. } => Outcome::Unknown,
        _ => Outcome::Failed,
    }
}
