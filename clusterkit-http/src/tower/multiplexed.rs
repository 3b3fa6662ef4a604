//! [`Muxes`]: the shared links ([`crate::link`]) to each node, for the small requests of
//! `proxy.rs`.
//!
//! A request opens a new link if all existing links are full. Requests fall back to HTTP
//! connections of their own if the node accepts no link, or is silent.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_base::tasks::Task;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Response};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::HttpClient;
use crate::link::{self, Frame, Frames, Kind};

/// Backoff after a node has refused the upgrade, and after its connection has closed.
const REFUSED_BACKOFF: Duration = Duration::from_secs(10);
const CLOSED_BACKOFF: Duration = Duration::from_secs(1);

/// How long requests wait for a link to open. A proxy may let the upgrade hang.
const OPENING_MAX: Duration = Duration::from_millis(500);

/// If no frame arrives for this long after a request, the link accepts no more requests until a
/// frame arrives. The node may have lost power, and a request that was already sent to it cannot be
/// retried on the next owner.
const SILENCE_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct Muxes(Mutex<BTreeMap<String, Vec<Arc<Mux>>>>);

/// One shared link. It closes when the last request on it has ended and [`Muxes`] has dropped it.
#[derive(Debug)]
pub(super) struct Mux {
    shared: Arc<Shared>,
    opening_until: Instant,
    _task: Task,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the task.
    changed: Notify,
    /// Signals the end of [`Phase::Opening`].
    opened: Notify,
}

#[derive(Debug, Default)]
struct State {
    phase: Phase,
    queued: Frames,
    last_id: u32,
    /// The id of the last request that was moved from `queued` to the link's output.
    written_id: u32,
    /// The requests that the server holds. A request whose response is parked has no channel
    /// sender.
    waiting: BTreeMap<u32, Option<oneshot::Sender<Frame>>>,
    /// When the first request was sent since a frame last arrived.
    silent_since: Option<Instant>,
    /// Whether a ping was sent since `silent_since`.
    has_pinged: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Opening,
    Open,
    /// The link accepts no more requests. Another link may be opened from the given time on.
    Closed(Instant),
}

/// A request that was sent. Dropping it cancels the request, and its parked response.
pub(super) struct Call {
    mux: Arc<Mux>,
    id: u32,
    response: oneshot::Receiver<Frame>,
}

/// How the server has responded to a request.
pub(super) enum Outcome {
    Whole(Response<Bytes>),
    /// The response is parked, and can be fetched with this ticket.
    Parked(HeaderValue),
    /// No handler has seen the request.
    Refused,
}

impl Muxes {
    /// Returns a link to `address` with room for one more request. If there is none, begins to open
    /// one.
    pub(super) fn get(&self, client: &HttpClient, address: &str) -> Arc<Mux> {
        let mut muxes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_spent =
            |mux: &Mux| matches!(mux.shared.lock().phase, Phase::Closed(at) if at <= clock::now());
        // This table holds one reference to the link, and each request holds another.
        let has_room =
            |mux: &&Arc<Mux>| Arc::strong_count(mux) <= link::REQUESTS_MAX && !is_spent(mux);
        if let Some(mux) = muxes.get(address).into_iter().flatten().find(has_room) {
            return Arc::clone(mux);
        }
        muxes.retain(|_, links| {
            links.retain(|mux| !is_spent(mux));
            !links.is_empty()
        });
        let shared = Arc::<Shared>::default();
        let running = Driver(Arc::clone(&shared)).run(client.clone(), address.to_owned());
        let mux = Arc::new(Mux {
            shared,
            opening_until: clock::deadline(OPENING_MAX),
            _task: Task::spawn(running),
        });
        muxes
            .entry(address.to_owned())
            .or_default()
            .push(Arc::clone(&mux));
        mux
    }
}

impl Mux {
    /// Waits while the link is opening.
    pub(super) async fn opened(&self) {
        let opened = self.shared.opened.notified();
        if self.shared.lock().phase == Phase::Opening {
            let _ = Box::pin(timeout_at(self.opening_until, opened)).await;
        }
    }

    /// Queues a request. Returns `None` if the request is too large, or the link accepts no more
    /// requests.
    pub(super) fn send(
        self: Arc<Self>,
        method: &str,
        target: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Option<Call> {
        let mut state = self.shared.lock();
        let id = state.last_id + 1;
        let now = clock::now();
        if id == u32::MAX {
            state.close(Duration::ZERO);
        }
        if state.silent_since.is_some_and(|at| at + SILENCE_MAX <= now) {
            // The node may be alive and only its handlers slow, so ping it.
            if !std::mem::replace(&mut state.has_pinged, true) {
                state.queued.signal(Kind::Ping, 0);
                self.shared.changed.notify_one();
            }
            return None;
        }
        let limit = link::SHARED_REQUEST_BYTES;
        if state.phase != Phase::Open
            || !state
                .queued
                .request(id, method, target, headers, body, limit)
        {
            return None;
        }
        let (sender, response) = oneshot::channel();
        state.last_id = id;
        state.silent_since.get_or_insert(now);
        state.waiting.insert(id, Some(sender));
        drop(state);
        self.shared.changed.notify_one();
        Some(Call {
            mux: self,
            id,
            response,
        })
    }
}

impl Call {
    /// Waits for the outcome of the request. An error means that the outcome is unknown.
    pub(super) async fn outcome(&mut self) -> io::Result<Outcome> {
        let closed = |_| io::Error::other("the connection has closed");
        let frame = (&mut self.response).await.map_err(closed)?;
        let outcome = match frame.kind {
            Kind::Response => link::decode_response(frame.payload).map(Outcome::Whole),
            Kind::Parked => HeaderValue::from_maybe_shared(frame.payload)
                .ok()
                .map(Outcome::Parked),
            Kind::Refused => Some(Outcome::Refused),
            Kind::Cancel => return Err(io::Error::other("the response has failed")),
            Kind::Request | Kind::Repeat | Kind::Ping => None,
        };
        outcome.ok_or_else(link::invalid)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let shared = &self.mux.shared;
        let mut state = shared.lock();
        if state.waiting.remove(&self.id).is_none() {
            return;
        }
        state.queued.signal(Kind::Cancel, self.id);
        shared.changed.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn close(&mut self, backoff: Duration) {
        if !matches!(self.phase, Phase::Closed(_)) {
            self.phase = Phase::Closed(clock::deadline(backoff));
        }
    }

    fn is_done(&self) -> bool {
        self.phase != Phase::Open && self.waiting.is_empty()
    }

    fn receive(&mut self, frame: Frame) {
        self.silent_since = None;
        self.has_pinged = false;
        if frame.kind == Kind::Refused {
            self.close(CLOSED_BACKOFF);
        }
        let sender = match frame.kind {
            Kind::Parked => self.waiting.get_mut(&frame.id).and_then(Option::take),
            _ => self.waiting.remove(&frame.id).flatten(),
        };
        if let Some(sender) = sender {
            // The caller may be about to cancel.
            let _ = sender.send(frame);
        }
    }
}

/// The task that drives a link. Whatever ends the task, all requests that were written and still
/// await a response fail.
struct Driver(Arc<Shared>);

impl Driver {
    async fn run(self, client: HttpClient, address: String) {
        let shared = &self.0;
        let mut link = match client.shared_link(&address).await {
            Ok(Some(link)) => link,
            Ok(None) => return shared.lock().close(REFUSED_BACKOFF),
            Err(_) => return,
        };
        shared.lock().phase = Phase::Open;
        shared.opened.notify_waiters();
        while !shared.lock().is_done() {
            let idle = async { sleep(client.limits().idle_timeout).await };
            tokio::select! {
                biased;
                frame = link.next(link::CLOSING_RESPONSE_BYTES, |_| true) => match frame {
                    Ok(frame) => shared.lock().receive(frame),
                    Err(error) => return tracing::debug!(address, %error, "a link ended"),
                },
                () = shared.changed.notified() => {
                    // Yield, so that requests that have already arrived can join this write.
                    tokio::task::yield_now().await;
                    let mut state = shared.lock();
                    state.written_id = state.last_id;
                    link.output.append(&mut state.queued);
                }
                () = idle => shared.lock().close(Duration::ZERO),
            }
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.close(CLOSED_BACKOFF);
        for id in state.written_id + 1..=state.last_id {
            let kind = Kind::Refused;
            let payload = Bytes::new();
            state.receive(Frame { kind, id, payload });
        }
        state.waiting.clear();
        self.0.opened.notify_waiters();
    }
}
