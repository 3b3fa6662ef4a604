//! [`Links`]: at most one [`Link`] to each member for each frequent kind of request.
//!
//! A link is only a fast path. It opens in the background, so that no heartbeat waits for a handshake. A message is sent
//! as an ordinary request until then, while the link is busy, and if the member accepts none: it may run an older build,
//! or be behind a proxy.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_raft::transport::{PeerAddress, RpcKind};
use futures_util::FutureExt;
use hyper::HeaderMap;
use tokio::time::Instant;

use crate::client::{HttpClient, HttpError, HttpRequest, HttpResponse};
use crate::clock;
use crate::link::{Link, PROTOCOL};
use crate::tasks::OwnedTask;

/// Backoff before a member that has refused a link is asked again.
const REFUSED_BACKOFF: Duration = Duration::from_secs(10);

/// The number of ordinary requests before a link is opened. A short contact is not worth another connection.
const REQUESTS_BEFORE_LINK: u8 = 8;

/// The largest message on a link, in bytes. For larger ones the HTTP overhead is negligible, and HTTP reports why it
/// rejects them.
const MESSAGE_MAX_BYTES: usize = 4 << 20;

/// Returns whether requests of this kind use links.
pub(crate) const fn uses_link(kind: RpcKind) -> bool {
    matches!(
        kind,
        RpcKind::Append | RpcKind::Heartbeat | RpcKind::Probe | RpcKind::Program
    )
}

type Slots = BTreeMap<(RaftId, &'static str), Arc<LinkSlot>>;

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<Slots>);

/// The slot for the link to one address. A message holds the lock until its response arrives.
#[derive(Debug)]
struct LinkSlot {
    address: String,
    state: tokio::sync::Mutex<Cached>,
}

/// The state between two messages.
#[derive(Debug)]
struct Cached {
    state: State,
    /// When the state becomes [`State::CLOSED`].
    until: Instant,
    /// When a message is sent as a request, to keep a pooled connection open. A pre-vote has no time for a handshake.
    request_due: Instant,
}

#[derive(Debug)]
enum State {
    /// With the number of messages so far.
    Closed(u8),
    Opening(OwnedTask<Result<Option<Link>, HttpError>>),
    Open(Link),
    Refused,
}

impl State {
    const CLOSED: Self = Self::Closed(0);
}

impl Cached {
    fn set(&mut self, state: State, valid_for: Duration) {
        (self.state, self.until) = (state, clock::deadline(valid_for));
    }

    /// Takes the link for one message. Opens one with the request `head` when that is due.
    async fn take(
        &mut self,
        client: &HttpClient,
        address: &str,
        head: impl FnOnce() -> HttpRequest,
    ) -> Option<Link> {
        let (now, idle_timeout) = (clock::now(), client.limits().idle_timeout);
        if self.until <= now {
            self.set(State::CLOSED, idle_timeout);
        }
        if self.request_due <= now {
            self.request_due = clock::deadline(idle_timeout / 2);
            return None;
        }
        let mut link = match std::mem::replace(&mut self.state, State::CLOSED) {
            State::Open(link) => link,
            State::Opening(task) if task.is_finished() => {
                // A member that cannot be reached has refused nothing.
                let link = task.join().await?.ok()?;
                // The backoff stays in force unless the first message gets a response: a proxy may let a link hang.
                self.set(State::Refused, REFUSED_BACKOFF);
                link?
            }
            State::Closed(REQUESTS_BEFORE_LINK) => {
                let (client, address, head) = (client.clone(), address.to_owned(), head());
                let task = OwnedTask::spawn(async move {
                    let upgraded = client.upgrade(&address, head, PROTOCOL).await?;
                    Ok(upgraded.map(Link::new))
                });
                self.set(State::Opening(task), idle_timeout);
                return None;
            }
            State::Closed(messages) => {
                self.state = State::Closed(messages + 1);
                return None;
            }
            state @ (State::Opening(_) | State::Refused) => {
                self.state = state;
                return None;
            }
        };
        link.broken().now_or_never().is_none().then_some(link)
    }
}

impl Links {
    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the links whose address `matches`. One that is in use closes after its response.
    pub(super) fn forget(&self, matches: impl Fn(&str) -> bool) {
        self.slots().retain(|_, slot| !matches(&slot.address));
    }

    fn slot(&self, member: RaftId, kind: RpcKind, address: &str) -> Arc<LinkSlot> {
        let (mut slots, key) = (self.slots(), (member, kind.as_str()));
        if let Some(slot) = slots.get(&key).filter(|it| it.address == address) {
            return Arc::clone(slot);
        }
        // Close the expired links whenever a new slot is created.
        let now = clock::now();
        slots.retain(|_, slot| slot.state.try_lock().map_or(true, |it| now < it.until));
        let cached = Cached {
            state: State::CLOSED,
            until: now,
            request_due: now,
        };
        let slot = Arc::new(LinkSlot {
            address: address.to_owned(),
            state: cached.into(),
        });
        slots.insert(key, Arc::clone(&slot));
        slot
    }

    /// Sends `message` on the link to a member, which `client` opens with the request `head`. Returns `None` if nothing
    /// was sent because there is no free link.
    ///
    /// # Cancel safety
    /// Dropping the future closes the link.
    pub(super) async fn send(
        &self,
        client: &HttpClient,
        (to, kind): (&PeerAddress, RpcKind),
        head: impl FnOnce() -> HttpRequest,
        message: &[u8],
    ) -> Result<Option<HttpResponse>, HttpError> {
        let Some(member) = to.raft_id.filter(|_| message.len() <= MESSAGE_MAX_BYTES) else {
            return Ok(None);
        };
        let slot = self.slot(member, kind, &to.address);
        let Ok(mut cached) = slot.state.try_lock() else {
            return Ok(None);
        };
        let Some(mut link) = cached.take(client, &to.address, head).await else {
            return Ok(None);
        };
        let limits = client.limits();
        let response = exchange(&mut link, message, limits.response_bytes).await;
        let response = response.map_err(|error| HttpError::interrupted(&to.address, error))?;
        // The server may close the link after a refusal.
        let state = match response.is_success() {
            true => State::Open(link),
            false => State::CLOSED,
        };
        cached.set(state, limits.idle_timeout);
        Ok(Some(response))
    }
}

async fn exchange(link: &mut Link, message: &[u8], limit: usize) -> io::Result<HttpResponse> {
    link.write(0, message).await?;
    let (status, length) = link.read_head().await?;
    if length > limit {
        return Err(io::Error::other(format!(
            "the response has {length} bytes, must be at most {limit}"
        )));
    }
    let body = link.read_body(length, |_| true).await?;
    Ok(HttpResponse::new(status, HeaderMap::new(), body))
}
