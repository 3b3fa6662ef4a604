//! [`Connection`]: the one connection of a client to a node, with the task that drives it and the
//! requests that wait for a reply.
//!
//! A request has no timer of its own. The task fails a request at its deadline, when its partition
//! has moved, or when the node has been silent for the attempt timeout despite a ping. So a slow
//! call on a healthy node may use its whole deadline.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::BufMut as _;
use clusterkit_base::clock;
use clusterkit_base::tasks::Task;
use clusterkit_core::id::PartitionId;
use clusterkit_core::node::Node;
use clusterkit_http::calls::{
    CallChannel, CallFrame, CallHead, CallMode, CallOutbox, CallReply, REPLY_MAX_BYTES,
};
use clusterkit_http::client::{HttpClient, HttpError};
use tokio::sync::{Notify, SetOnce, oneshot};
use tokio::time::{Instant, sleep_until};

use super::error::Failure;
use super::lanes::CLIENT_MAX_BYTES;
use super::sender::Tunnels;
use super::slots::Slots;
use crate::shared::Shared;

/// An unused connection is closed after this time, before the node would close it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The number of checks for silence within one attempt timeout. The first check that finds the node
/// silent sends a ping.
const CHECKS: u32 = 4;

/// The maximum number of requests that wait on one connection. Only the requests of dropped calls
/// can pile up to this limit.
const WAITING_MAX: usize = 1 << 18;

pub(super) type Outcome = Result<CallReply, Failure>;

#[derive(Debug)]
pub(super) struct Connection {
    state: Arc<State>,
    _task: Task,
}

#[derive(Debug)]
struct State {
    node: Arc<Node>,
    attempt_timeout: Duration,
    check_interval: Duration,
    outbox: Arc<CallOutbox>,
    opened: SetOnce<Result<(), Failure>>,
    requests: Mutex<Requests>,
    /// Notified when `checks_at` has moved to an earlier time.
    rescheduled: Notify,
}

#[derive(Debug)]
struct Requests {
    waiting: Slots<Waiting>,
    /// Whether the connection accepts no further requests.
    is_closing: bool,
    /// Whether a frame has arrived since the last check for silence.
    has_heard: bool,
    checks_at: Instant,
}

#[derive(Debug)]
struct Waiting {
    caller: oneshot::Sender<Outcome>,
    partition: PartitionId,
    needs_primary: bool,
    sent_at: Instant,
    deadline: Instant,
}

impl Connection {
    pub(super) fn open(
        http: &HttpClient,
        tunnels: Option<Tunnels>,
        shared: &Arc<Shared>,
        node: Arc<Node>,
        attempt_timeout: Duration,
    ) -> Self {
        let state = Arc::new(State {
            node,
            attempt_timeout,
            check_interval: attempt_timeout.min(IDLE_TIMEOUT * CHECKS) / CHECKS,
            outbox: Arc::default(),
            opened: SetOnce::new(),
            requests: Mutex::new(Requests {
                waiting: Slots::new(),
                is_closing: false,
                has_heard: false,
                checks_at: clock::now(),
            }),
            rescheduled: Notify::new(),
        });
        let driver = Driver {
            state: Arc::clone(&state),
            failure: Failure::unknown("the runtime of the connection has ended"),
        };
        let _task = Task::spawn(driver.run(http.clone(), tunnels, Arc::clone(shared)));
        Self { state, _task }
    }

    /// Returns whether the connection is open or opening, and leads to the current address of
    /// `node`.
    pub(super) fn serves(&self, node: &Node) -> bool {
        self.state.node.address == node.address && !self.is_closing()
    }

    pub(super) fn is_closing(&self) -> bool {
        self.state.requests().is_closing
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state.opened.get(), Some(Ok(())))
    }

    pub(super) async fn opened(&self) -> Result<(), Failure> {
        self.state.opened.wait().await.clone()
    }

    /// Sends a request on the open connection. `callers` is called once for each partition of the
    /// request, and returns the channel for that partition's reply.
    pub(super) fn send(
        &self,
        head: &CallHead<'_>,
        calls: &[u8],
        sent_at: Instant,
        deadline: Instant,
        callers: &mut dyn FnMut() -> oneshot::Sender<Outcome>,
    ) -> Result<(), Failure> {
        let state = &self.state;
        let is_full = state.outbox.bytes() > CLIENT_MAX_BYTES;
        let mut requests = state.requests();
        if requests.is_closing || is_full || requests.waiting.len() > WAITING_MAX {
            let node = &state.node.id;
            return Err(Failure::unsent(format_args!(
                "the connection to {node} is closing or full"
            )));
        }
        let waiting = head.partitions.iter().map(|&partition| Waiting {
            caller: callers(),
            partition,
            needs_primary: !matches!(head.mode, CallMode::Query(Some(_))),
            sent_at,
            deadline,
        });
        let first = requests.waiting.insert(waiting);
        let due = deadline.min(sent_at + state.check_interval);
        if due < requests.checks_at {
            requests.checks_at = due;
            state.rescheduled.notify_one();
        }
        drop(requests);
        state.outbox.push(first, &mut |message| {
            head.encode(message);
            message.put_slice(calls);
        });
        Ok(())
    }
}

impl State {
    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the replies to their callers, until the connection ends.
    async fn exchange(&self, mut channel: CallChannel) -> std::io::Result<()> {
        let mut gathers = false;
        loop {
            let mut next = Some(channel.receive(gathers).await?);
            let mut requests = self.requests();
            requests.has_heard = true;
            // With several callers, writes are batched, because the callers are about to send their
            // next calls. A single caller has nobody to wait for.
            gathers = requests.waiting.len() > 1;
            while let Some(frame) = next {
                match frame {
                    CallFrame::Message(id, message) => {
                        if let Some(waiting) = requests.waiting.remove(id) {
                            let reply = CallReply::decode(message);
                            let failure = |(refusal, epoch)| Failure::of(refusal, epoch);
                            // The caller may have been dropped.
                            drop(waiting.caller.send(reply.map_err(failure)));
                        }
                    }
                    CallFrame::Begin(id, length) => {
                        if length <= REPLY_MAX_BYTES && requests.waiting.contains(id) {
                            channel.accept(id, length);
                        }
                    }
                    CallFrame::Alive => {}
                    CallFrame::Closing => requests.is_closing = true,
                }
                next = channel.buffered()?;
            }
            if requests.is_closing && requests.waiting.is_empty() {
                return Ok(());
            }
        }
    }

    /// Fails the requests that are overdue. Returns when the node is silent or the connection is
    /// idle.
    async fn watch(&self, shared: &Shared) -> Failure {
        let node = &self.node.id;
        let interval = self.check_interval;
        let mut publications = shared.publications();
        let mut heard_at = clock::now();
        let mut listens_at = clock::now();
        let mut silent_checks = 0;
        loop {
            let (now, checks_at);
            {
                now = clock::now();
                let mut requests = self.requests();
                self.fail_overdue(&mut requests, shared, now);
                if std::mem::take(&mut requests.has_heard) {
                    heard_at = now;
                    silent_checks = 0;
                }
                let oldest = requests
                    .waiting
                    .values()
                    .map(|waiting| waiting.sent_at)
                    .min();
                if oldest.is_none() && (requests.is_closing || now >= heard_at + IDLE_TIMEOUT) {
                    requests.is_closing = true;
                    return Failure::unsent("the connection was idle");
                }
                // Silence is measured by counting checks, so that a pause of this process is not
                // mistaken for silence of the node.
                if let Some(oldest) = oldest.filter(|_| now >= listens_at) {
                    listens_at = now + interval;
                    silent_checks += u32::from(now >= oldest.max(heard_at) + interval);
                    if silent_checks >= CHECKS {
                        let timeout = self.attempt_timeout;
                        return Failure {
                            is_unreachable: true,
                            ..Failure::unknown(format_args!(
                                "{node} did not respond within {timeout:?}"
                            ))
                        };
                    }
                    if silent_checks > 0 {
                        self.outbox.ping();
                    }
                }
                let deadlines = requests.waiting.values().map(|waiting| waiting.deadline);
                checks_at = deadlines
                    .min()
                    .map_or(heard_at + IDLE_TIMEOUT, |first| first.min(listens_at));
                requests.checks_at = checks_at;
            }
            tokio::select! {
                biased;
                () = self.rescheduled.notified() => {}
                _ = publications.changed() => {}
                () = sleep_until(checks_at) => {}
            }
        }
    }

    fn fail_overdue(&self, requests: &mut Requests, shared: &Shared, now: Instant) {
        let topology = shared.topology();
        let node = &self.node;
        let is_live = topology
            .member(node.raft_id)
            .is_some_and(|node| node.status.is_live());
        // After a handover, the former primary still finishes its work.
        let has_moved = |waiting: &Waiting| {
            let primary = topology.primary(waiting.partition);
            primary.is_some_and(|primary| primary.raft_id != node.raft_id)
                && (!is_live
                    || (waiting.needs_primary && now >= waiting.sent_at + self.attempt_timeout))
        };
        let is_overdue = |waiting: &Waiting| now >= waiting.deadline || has_moved(waiting);
        for waiting in requests.waiting.remove_if(is_overdue) {
            let reason = format_args!("{} did not respond in time", node.id);
            drop(waiting.caller.send(Err(Failure::unknown(reason))));
        }
    }
}

/// The task of a connection. However it ends, the requests that still wait get `failure`.
struct Driver {
    state: Arc<State>,
    failure: Failure,
}

impl Driver {
    async fn run(mut self, http: HttpClient, tunnels: Option<Tunnels>, shared: Arc<Shared>) {
        let state = Arc::clone(&self.state);
        let address = &state.node.address;
        let cluster = shared.topology().cluster();
        // Opening takes several round trips.
        let within = state.attempt_timeout.saturating_mul(2);
        let opened = http.open_calls(address, cluster, within).await;
        let opened = opened.or_else(|error| {
            let tunnels = tunnels.filter(|_| matches!(error, HttpError::Protocol { .. }));
            tunnels
                .and_then(|open| open.0(state.node.raft_id))
                .ok_or(error)
        });
        let stream = match opened {
            Ok(stream) => stream,
            Err(error) => {
                state.requests().is_closing = true;
                return drop(state.opened.set(Err(Failure::unopened(&error))));
            }
        };
        drop(state.opened.set(Ok(())));
        let channel = CallChannel::new(stream, Arc::clone(&state.outbox));
        self.failure = tokio::select! {
            biased;
            ended = state.exchange(channel) => {
                let cause = ended.map_or_else(|error| error.to_string(), |()|
                    String::from("it was closed"));
                Failure::unknown(format_args!("the connection to {} broke: {cause}", state.node.id))
            }
            failure = state.watch(&shared) => failure,
        };
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let mut requests = self.state.requests();
        requests.is_closing = true;
        for waiting in requests.waiting.remove_if(|_| true) {
            drop(waiting.caller.send(Err(self.failure.clone())));
        }
        drop(self.state.opened.set(Err(Failure::unsent(&self.failure))));
    }
}
