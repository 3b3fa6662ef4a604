//! [`Links`]: at most one [`Link`] to each member, for application messages.
//!
//! A link is only a fast path. A message is sent as an ordinary request if the link is busy, or if the member accepts
//! none: it may run an older build, or be behind a proxy.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_core::id::RaftId;
use clusterkit_raft::transport::PeerAddress;
use futures_util::FutureExt;
use hyper::HeaderMap;
use tokio::time::Instant;

use crate::client::{HttpClient, HttpError, HttpRequest, HttpResponse};
use crate::clock;
use crate::link::{Link, PROTOCOL};

/// Backoff before a member that has refused a link is asked again.
const REFUSED_BACKOFF: Duration = Duration::from_secs(10);

/// The largest message on a link, in bytes. For larger ones the HTTP overhead is negligible, and HTTP reports why it
/// rejects them.
const MESSAGE_MAX_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<RaftId, Arc<LinkSlot>>>);

/// The slot for the link to one address. A message holds the lock until its response arrives.
#[derive(Debug)]
struct LinkSlot {
    address: String,
    cached: tokio::sync::Mutex<Option<Cached>>,
}

/// The link state between two messages.
#[derive(Debug)]
struct Cached {
    /// `None`: the member has refused a link.
    link: Option<Link>,
    until: Instant,
}

impl Links {
    fn slots(&self) -> MutexGuard<'_, BTreeMap<RaftId, Arc<LinkSlot>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the links whose address `matches`. One that is in use closes after its response.
    pub(super) fn forget(&self, matches: impl Fn(&str) -> bool) {
        self.slots().retain(|_, slot| !matches(&slot.address));
    }

    fn slot(&self, member: RaftId, address: &str, now: Instant) -> Arc<LinkSlot> {
        let mut slots = self.slots();
        if let Some(slot) = slots.get(&member).filter(|it| it.address == address) {
            return Arc::clone(slot);
        }
        // Close the expired links whenever a new slot is created.
        slots.retain(|_, slot| match slot.cached.try_lock() {
            Ok(cached) => cached.as_ref().is_some_and(|cached| now < cached.until),
            Err(_) => true,
        });
        let slot = Arc::new(LinkSlot {
            address: address.to_owned(),
            cached: tokio::sync::Mutex::default(),
        });
        slots.insert(member, Arc::clone(&slot));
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
        to: &PeerAddress,
        head: impl FnOnce() -> HttpRequest,
        message: &[u8],
    ) -> Result<Option<HttpResponse>, HttpError> {
        let Some(member) = to.raft_id.filter(|_| message.len() <= MESSAGE_MAX_BYTES) else {
            return Ok(None);
        };
        let (address, now) = (&to.address, clock::now());
        let slot = self.slot(member, address, now);
        let Ok(mut cached) = slot.cached.try_lock() else {
            return Ok(None);
        };
        cached.take_if(|cached| cached.until <= now);
        if cached.as_ref().is_some_and(|cached| cached.link.is_none()) {
            return Ok(None);
        }
        let mut link = cached.take().and_then(|cached| cached.link);
        link.take_if(|link| link.broken().now_or_never().is_some());
        if link.is_none() {
            // The backoff stays in force unless the first message gets a response: a proxy may let a link hang.
            let until = clock::deadline(REFUSED_BACKOFF);
            *cached = Some(Cached { link: None, until });
            let upgraded = Box::pin(client.upgrade(address, head(), PROTOCOL)).await;
            // A member that cannot be reached has refused nothing.
            link = upgraded.inspect_err(|_| *cached = None)?.map(Link::new);
        }
        let Some(open) = &mut link else {
            return Ok(None);
        };
        let limits = client.limits();
        let response = exchange(open, message, limits.response_bytes).await;
        let response = response.map_err(|error| HttpError::interrupted(address, error))?;
        // The server may close the link after a refusal.
        let until = clock::deadline(limits.idle_timeout);
        *cached = response.is_success().then_some(Cached { link, until });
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
