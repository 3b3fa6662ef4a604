//! One call: routes it, sends attempts, and retries until the deadline.
//!
//! Policies decide ([`RoutingPolicy`](crate::RoutingPolicy), [`RetryPolicy`](crate::RetryPolicy));
//! this file acts. No policy can change these rules: a call never exceeds its deadline, a result or
//! fatal error is final, and a non-idempotent call is not retried once it may have taken effect.

pub(crate) mod scatter;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::topology::Topology;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_http::headers::{IDEMPOTENCY_KEY, OWNER};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

use crate::client::{CallDefaults, Client, Route, route};
use crate::request_id::{DEDUPLICATED_MAX, request_id};
use crate::routing::RouteRequest;
use crate::shared::Wanted;
use crate::{CallError, CallFailure, CallOutcome, Decision, FailedAttempt, ReadFrom, Target};

/// An attempt that fails faster than this does not mark its node as unreachable.
const SILENCE_MIN: Duration = Duration::from_millis(100);

/// A call for one key, to be sent to the node that serves it.
///
/// Created by [`Client::call`]; nothing happens before [`send_http`](Self::send_http) or
/// [`send`](Self::send).
#[derive(Clone, Debug)]
#[must_use = "a call does nothing until it is sent"]
pub struct Call<'a> {
    client: &'a Client,
    partition: PartitionId,
    idempotent: bool,
    is_deduplicated: bool,
    read_from: ReadFrom,
    deadline: Duration,
    attempt_timeout: Duration,
    hedge_after: Option<Duration>,
    service: Option<&'a str>,
}

impl<'a> Call<'a> {
    pub(crate) const fn new(
        client: &'a Client,
        partition: PartitionId,
        defaults: CallDefaults,
    ) -> Self {
        Self {
            client,
            partition,
            idempotent: false,
            is_deduplicated: false,
            read_from: ReadFrom::Primary,
            deadline: defaults.deadline,
            attempt_timeout: defaults.attempt_timeout,
            hedge_after: None,
            service: None,
        }
    }

    /// Sets whether the call is safe to execute twice. Default: it is not.
    ///
    /// A non-idempotent call fails with [`CallError::Unknown`] as soon as an attempt may have been
    /// executed.
    pub const fn idempotent(mut self, idempotent: bool) -> Self {
        self.idempotent = idempotent;
        self
    }

    /// Declares that the route applies a request only once for each `Idempotency-Key`, as a handler
    /// that calls `Replica::write_once` does. The call then gets a random id, unless the request
    /// already has that header, and is retried like an [idempotent](Self::idempotent) call, for at
    /// most 30 s. With [`Self::send`], pass [`Target::request_id`] on to the server.
    #[doc(alias("exactly_once", "request_id", "idempotency_key"))]
    pub const fn deduplicated(mut self) -> Self {
        self.is_deduplicated = true;
        self
    }

    /// Sets how long the call may take, including retries and backoff. Default: the client's, 5 s.
    ///
    /// Calls with a deadline shorter than a failover (about 1.5 s with default detection) fail
    /// while a failover is under way.
    pub const fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets how long one attempt of an idempotent call may take before the next node is tried.
    /// Default: the client's, 1 s. Only the deadline limits the attempts of other calls.
    pub const fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.attempt_timeout = timeout;
        self
    }

    /// Sets which nodes may serve the call. Default: the primary only.
    pub const fn read_from(mut self, read_from: ReadFrom) -> Self {
        self.read_from = read_from;
        self
    }

    /// Hedges an idempotent call: also sends it to the next candidate if the first has not
    /// responded after this time. The first success wins. Default: one node at a time.
    ///
    /// Use it for reads from replicas ([`Self::read_from`]), with a delay near the 95th to 99th
    /// latency percentile.
    pub const fn hedge_after(mut self, after: Duration) -> Self {
        self.hedge_after = Some(after);
        self
    }

    /// Makes [`Self::send_http`] use the address that each node announces for the service `name`.
    /// Default: the cluster port.
    pub const fn service(mut self, name: &'a str) -> Self {
        self.service = Some(name);
        self
    }

    /// Returns the partition of the key.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Sends the call as an HTTP request, and returns the first response with a 2xx status.
    ///
    /// It is retried after status 421, and after 429 and 503 if they are [known to be a
    /// node's](HttpError::is_retryable). An [idempotent](Self::idempotent) call is retried after
    /// any 429 or server error. Each attempt also has the timeout of `request`, and follows one
    /// redirect of an `OwnerLayer` to the owner.
    ///
    /// # Errors
    /// As [`Self::send`]. [`CallError::Refused`] for all other statuses, such as 404 or another
    /// redirect, and when the node does not announce the [`service`](Self::service).
    ///
    /// # Cancel safety
    /// As [`Self::send`].
    pub async fn send_http(
        self,
        http: &HttpClient,
        request: HttpRequest,
    ) -> Result<HttpResponse, CallError<HttpError>> {
        self.send_http_with(http, || request.clone()).await
    }

    /// Does the same as [`Self::send_http`], with a new `request` for each attempt.
    pub(crate) async fn send_http_with(
        self,
        http: &HttpClient,
        request: impl Fn() -> HttpRequest,
    ) -> Result<HttpResponse, CallError<HttpError>> {
        let service = self.service;
        let request = &request;
        self.send(|target| async move {
            let address = match service {
                None => target.address(),
                Some(name) => target.service(name).ok_or_else(|| HttpError::Invalid {
                    field: "service",
                    value: name.to_owned(),
                    limit: "one that the node announces",
                })?,
            };
            let id = target.request_id();
            let request = || match id.clone() {
                Some(id) => request().header_unless_set(IDEMPOTENCY_KEY, id),
                None => request(),
            };
            let response = http.send(address, request()).await?;
            match response.header(OWNER).filter(|_| response.status() == 307) {
                Some(owner) => http.send(owner, request()).await?.require_success(owner),
                None => response.require_success(address),
            }
        })
        .await
    }

    /// Sends the call in any protocol: runs `attempt` for one target after another until it
    /// succeeds, its error is final, or the deadline has passed.
    ///
    /// Every `Ok` is a success, so `attempt` must turn a refusal into an error.
    /// [`HttpClient::send`] returns `Ok` for status 503, too: use [`Self::send_http`] instead.
    ///
    /// # Errors
    /// [`CallError`], whose variants say whether the call may have taken effect.
    ///
    /// # Cancel safety
    /// Dropping the future drops the running attempt: whether it took effect is then unknown.
    pub async fn send<F, Fut, T, E>(mut self, mut attempt: F) -> Result<T, CallError<E>>
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: CallFailure,
    {
        let count = self.client.topology().partition_count();
        if self.partition.value() >= count {
            return Err(CallError::NoSuchPartition {
                partition: self.partition,
                count,
            });
        }
        let id = self.is_deduplicated.then(request_id);
        if id.is_some() {
            (self.idempotent, self.deadline) = (true, self.deadline.min(DEDUPLICATED_MAX));
        }
        let mut attempt = |mut target: Target| {
            target.request_id = id;
            attempt(target)
        };
        let span = tracing::info_span!("call", partition = %self.partition);
        self.run(&mut attempt).instrument(span).await
    }

    async fn run<F, Fut, T, E>(&self, attempt: &mut F) -> Result<T, CallError<E>>
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: CallFailure,
    {
        let mut run = Run::new(self);
        let mut last_error = None;
        loop {
            let Some(target) = run.next_target(false) else {
                if run.pause(None).await {
                    continue;
                }
                return Err(run.end(last_error));
            };
            match run.attempt(target, attempt).await {
                (_, Ok(reply)) => {
                    run.refund();
                    return Ok(reply);
                }
                (target, Err(failure)) => last_error = run.handle_failure(&target, failure).await?,
            }
        }
    }
}

/// The progress of one call.
struct Run<'a> {
    call: &'a Call<'a>,
    partition: PartitionId,
    started: Instant,
    deadline: Instant,
    /// The backoff delays. Created on first use: most calls need none.
    pauses: Option<Box<dyn Iterator<Item = Duration> + Send>>,
    /// How many of the delays are used.
    paused: usize,
    turn: u64,
    topology: Arc<Topology>,
    /// The candidates of this snapshot that were not tried yet, the next one last.
    candidates: Vec<Target>,
    /// The nodes that have failed since the candidates were chosen.
    failed: Vec<RaftId>,
    last: Option<Target>,
    attempts: u32,
    moved_in_a_row: u32,
    maybe_applied: bool,
    /// Whether a candidate was skipped, because it is unreachable or the retry budget is exhausted.
    has_skipped: bool,
    /// The route of the current candidates.
    route: Option<Route>,
    /// The nodes that were tried on this route. The retry budget limits further attempts on them.
    tried: Vec<RaftId>,
    /// Whether the last attempt was charged to the retry budget. Success refunds it.
    is_charged: bool,
}

impl<'a> Run<'a> {
    fn new(call: &'a Call<'a>) -> Self {
        let client = call.client;
        let mut run = Self {
            call,
            partition: call.partition,
            started: clock::now(),
            deadline: clock::deadline(call.deadline),
            pauses: None,
            paused: 0,
            turn: client.next_turn(),
            topology: client.topology(),
            candidates: Vec::new(),
            failed: Vec::new(),
            last: None,
            attempts: 0,
            moved_in_a_row: 0,
            maybe_applied: false,
            has_skipped: false,
            route: None,
            tried: Vec::new(),
            is_charged: false,
        };
        run.choose();
        run
    }

    /// Returns the same progress for another partition.
    fn fork(&self, partition: PartitionId) -> Self {
        Self {
            partition,
            pauses: None,
            topology: Arc::clone(&self.topology),
            candidates: self.candidates_of(partition),
            failed: self.failed.clone(),
            last: self.last.clone(),
            route: Some(route(&self.topology, partition)),
            tried: self.tried.clone(),
            ..*self
        }
    }

    /// Chooses the candidates again from the current snapshot.
    fn choose(&mut self) {
        self.topology = self.call.client.topology();
        let route = Some(route(&self.topology, self.partition));
        if route != self.route {
            self.tried.clear();
        }
        self.route = route;
        self.failed.clear();
        self.candidates = self.candidates_of(self.partition);
    }

    /// Returns the candidates for `partition` that have not failed, the best one last.
    fn candidates_of(&self, partition: PartitionId) -> Vec<Target> {
        let request = RouteRequest::new(&self.topology, partition, self.call.read_from, self.turn);
        let mut candidates = Vec::new();
        self.call.client.routing().route(&request, &mut candidates);
        candidates
            .into_iter()
            .rev()
            .filter(|candidate| !self.failed.contains(&candidate.node))
            .filter_map(|candidate| {
                Target::of(&self.topology, candidate.node, partition, candidate.role)
            })
            .collect()
    }

    /// Returns the next node to try. `is_second` marks a hedged attempt, which is always charged to
    /// the budget.
    fn next_target(&mut self, is_second: bool) -> Option<Target> {
        if self.is_expired() {
            return None;
        }
        while let Some(target) = self.candidates.pop() {
            if self.admit(target.node().raft_id, is_second) {
                return Some(target);
            }
            self.has_skipped = true;
        }
        None
    }

    /// Returns whether the retry budget and the circuit breaker allow an attempt on `node`, and if
    /// so counts it.
    fn admit(&mut self, node: RaftId, is_second: bool) -> bool {
        let client = self.call.client;
        let is_repeated = self.tried.contains(&node);
        let costs = is_repeated || is_second;
        if costs && !client.may_retry() {
            return false;
        }
        if !client.breaker().may_try(node) {
            if costs {
                client.refund();
            }
            return false;
        }
        if !is_repeated {
            self.tried.push(node);
        }
        self.is_charged = costs && !is_second;
        true
    }

    /// Refunds a successful attempt to the retry budget.
    fn refund(&self) {
        if self.is_charged {
            self.call.client.refund();
        }
    }

    /// Tries `target`, and the next candidate too if the call is hedged. Returns the result with
    /// its node. The failure `None` is a timeout.
    async fn attempt<F, Fut, T, E>(
        &mut self,
        target: Target,
        attempt: &mut F,
    ) -> (Target, Result<T, Option<E>>)
    where
        F: FnMut(Target) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: CallFailure,
    {
        let mut first = pin!(self.try_one(&target, attempt(target.clone())));
        let hedge_after = self.call.hedge_after.filter(|_| self.call.idempotent);
        let Some(after) = hedge_after else {
            return (target, first.await);
        };
        if let Ok(done) = timeout(after, &mut first).await {
            return (target, done);
        }
        let Some(other) = self.next_target(true) else {
            return (target, first.await);
        };
        // Boxed, because few calls need it.
        let mut second = Box::pin(self.try_one(&other, attempt(other.clone())));
        tokio::select! {
            done = &mut first => match done {
                Ok(reply) => (target, Ok(reply)),
                Err(_) => (other, second.await),
            },
            done = &mut second => match done {
                Ok(reply) => (other, Ok(reply)),
                Err(_) => (target, first.await),
            },
        }
    }

    /// Waits for one attempt, and records whether the node responded.
    fn try_one<T, E, A>(
        &self,
        target: &Target,
        attempt: A,
    ) -> impl Future<Output = Result<T, Option<E>>> + use<'a, T, E, A>
    where
        E: CallFailure,
        A: Future<Output = Result<T, E>>,
    {
        let client = self.call.client;
        let node = target.node().raft_id;
        let sent = clock::now();
        let until = self.attempt_until();
        async move {
            let done = match timeout_at(until, attempt).await {
                Ok(done) => done.map_err(Some),
                Err(_) => Err(None),
            };
            let is_unreachable = match &done {
                Ok(_) => false,
                Err(None) => true,
                Err(Some(error)) => error.is_unreachable() && sent.elapsed() >= SILENCE_MIN,
            };
            if is_unreachable {
                client.breaker().record_no_response(node, sent);
            } else {
                client.breaker().record_response(node);
            }
            done
        }
    }

    fn attempt_until(&self) -> Instant {
        if self.call.idempotent {
            self.deadline
                .min(clock::deadline(self.call.attempt_timeout))
        } else {
            self.deadline
        }
    }

    /// Prepares the retry after `failure` and returns that failure, or returns the error that ends
    /// the call.
    async fn handle_failure<E: CallFailure>(
        &mut self,
        target: &Target,
        failure: Option<E>,
    ) -> Result<Option<E>, CallError<E>> {
        let outcome = failure
            .as_ref()
            .map_or(CallOutcome::Unknown, CallFailure::outcome);
        self.note(target, outcome);
        match failure {
            Some(source) if outcome == CallOutcome::Fatal => Err(CallError::Refused {
                node: target.id().clone(),
                partition: self.partition,
                source,
            }),
            failure => {
                if self.prepare_retry(target, outcome).await {
                    Ok(failure)
                } else {
                    Err(self.end(failure))
                }
            }
        }
    }

    fn note(&mut self, target: &Target, outcome: CallOutcome) {
        self.attempts += 1;
        self.failed.push(target.node().raft_id);
        self.last = Some(target.clone());
        match outcome {
            CallOutcome::Moved { .. } => {
                self.tried.clear();
                self.moved_in_a_row += 1;
            }
            CallOutcome::Unknown => {
                self.maybe_applied = true;
                self.moved_in_a_row = 0;
            }
            CallOutcome::Unavailable | CallOutcome::Fatal => self.moved_in_a_row = 0,
        }
        tracing::trace!(%target, ?outcome, attempt = self.attempts, "attempt failed");
    }

    /// Prepares the next attempt. Returns false if there must not be one.
    async fn prepare_retry(&mut self, target: &Target, outcome: CallOutcome) -> bool {
        if self.is_expired() || (self.maybe_applied && !self.call.idempotent) {
            return false;
        }
        let failed = FailedAttempt {
            number: self.attempts,
            outcome,
            moved_in_a_row: self.moved_in_a_row,
            alternatives: self.candidates.len(),
            elapsed: clock::now().saturating_duration_since(self.started),
        };
        match self.call.client.retry().decide(&failed) {
            Decision::GiveUp => false,
            Decision::Next if !self.candidates.is_empty() => true,
            Decision::Next | Decision::Pause => {
                let hint = matches!(outcome, CallOutcome::Moved { .. });
                self.pause((!hint).then(|| target.address())).await
            }
            Decision::Refresh => {
                let epoch = match outcome {
                    CallOutcome::Moved { epoch } => epoch,
                    _ => None,
                };
                self.refresh(Wanted {
                    prefer: epoch.map(|_| target.address()),
                    avoid: None,
                    epoch,
                })
                .await;
                self.choose();
                true
            }
        }
    }

    /// Backs off, refreshes and routes again. Returns false when the delays or the time are used
    /// up.
    async fn pause(&mut self, avoid: Option<&str>) -> bool {
        let retry = self.call.client.retry();
        let remaining =
            || -> Box<dyn Iterator<Item = _> + Send> { Box::new(retry.pauses().skip(self.paused)) };
        let Some(pause) = self.pauses.get_or_insert_with(remaining).next() else {
            return false;
        };
        self.paused += 1;
        let until = self.deadline.min(clock::deadline(pause));
        let rerouted = timeout_at(
            until,
            self.call.client.rerouted(&self.topology, self.partition),
        );
        if rerouted.await.is_err() && !self.is_expired() {
            self.refresh(Wanted {
                avoid,
                ..Wanted::default()
            })
            .await;
        }
        self.choose();
        !self.is_expired()
    }

    /// Fetches a newer topology unless one has arrived in the meantime. If that fails, the call
    /// continues with the topology that the client has.
    async fn refresh(&mut self, wanted: Wanted<'_>) {
        let current = self.call.client.topology();
        let newer = current.epoch() > self.topology.epoch();
        if newer && wanted.epoch.is_none_or(|epoch| current.epoch() >= epoch) {
            return;
        }
        let until = self
            .deadline
            .min(clock::deadline(self.call.attempt_timeout));
        if let Ok(Err(failures)) = timeout_at(until, self.call.client.refresh_wanted(wanted)).await
        {
            tracing::debug!(nodes = failures.len(), "no node returned a topology");
        }
    }

    fn is_expired(&self) -> bool {
        clock::now() >= self.deadline
    }

    fn end<E: CallFailure>(&self, source: Option<E>) -> CallError<E> {
        let partition = self.partition;
        let attempts = self.attempts;
        let after = clock::now().saturating_duration_since(self.started);
        match &self.last {
            Some(last) if self.maybe_applied => CallError::Unknown {
                node: last.id().clone(),
                partition,
                attempts,
                source,
            },
            last if last.is_some() || self.has_skipped => CallError::Unserved {
                partition,
                after,
                attempts,
                source,
            },
            _ => CallError::NoTarget {
                partition,
                epoch: self.topology.epoch(),
                after,
            },
        }
    }
}
