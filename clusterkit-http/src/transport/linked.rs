//! [`Links`]: at most one [`Link`] to each member, for the messages of the program.
//!
//! A link is only a faster way. A message goes as an ordinary request if the link is in use, or if the member takes
//! none: it may run an earlier build, or stand behind a proxy.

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

/// How long a member that has refused a link is not asked for one.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);

/// The largest message on a link, in bytes. HTTP costs little beside a larger one, and tells why it refuses it.
const MESSAGE_MAX_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<RaftId, Arc<Place>>>);

/// The place for the link to one address. A message holds the lock until it has its answer.
#[derive(Debug)]
struct Place {
    address: String,
    kept: tokio::sync::Mutex<Option<Kept>>,
}

/// What the last message has left for the next one.
#[derive(Debug)]
struct Kept {
    /// `None`: the member has refused a link.
    link: Option<Link>,
    until: Instant,
}

impl Links {
    fn places(&self) -> MutexGuard<'_, BTreeMap<RaftId, Arc<Place>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes the links whose address `is_meant`. One that is in use closes after its answer.
    pub(super) fn forget(&self, is_meant: impl Fn(&str) -> bool) {
        self.places().retain(|_, place| !is_meant(&place.address));
    }

    fn place(&self, member: RaftId, address: &str, now: Instant) -> Arc<Place> {
        let mut places = self.places();
        if let Some(place) = places.get(&member).filter(|it| it.address == address) {
            return Arc::clone(place);
        }
        // Each new address is an occasion to close the links that are not used any more.
        places.retain(|_, place| match place.kept.try_lock() {
            Ok(kept) => kept.as_ref().is_some_and(|kept| now < kept.until),
            Err(_) => true,
        });
        let place = Arc::new(Place {
            address: address.to_owned(),
            kept: tokio::sync::Mutex::default(),
        });
        places.insert(member, Arc::clone(&place));
        place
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
        let place = self.place(member, address, now);
        let Ok(mut kept) = place.kept.try_lock() else {
            return Ok(None);
        };
        kept.take_if(|kept| kept.until <= now);
        if kept.as_ref().is_some_and(|kept| kept.link.is_none()) {
            return Ok(None);
        }
        let mut link = kept.take().and_then(|kept| kept.link);
        link.take_if(|link| link.broken().now_or_never().is_some());
        if link.is_none() {
            // This stays unless the first message is answered: a proxy may let a link hang.
            let until = clock::deadline(REFUSED_PAUSE);
            *kept = Some(Kept { link: None, until });
            let upgraded = Box::pin(client.upgrade(address, head(), PROTOCOL)).await;
            // A member that cannot be reached has refused nothing.
            link = upgraded.inspect_err(|_| *kept = None)?.map(Link::new);
        }
        let Some(open) = &mut link else {
            return Ok(None);
        };
        let limits = client.limits();
        let answer = exchange(open, message, limits.response_bytes).await;
        let answer = answer.map_err(|error| HttpError::interrupted(address, error))?;
        // The server may close the link after a refusal.
        let until = clock::deadline(limits.idle_timeout);
        *kept = answer.is_success().then_some(Kept { link, until });
        Ok(Some(answer))
    }
}

async fn exchange(link: &mut Link, message: &[u8], limit: usize) -> io::Result<HttpResponse> {
    link.write(0, message).await?;
    let (status, length) = link.read_head().await?;
    if length > limit {
        return Err(io::Error::other(format!(
            "the answer has {length} bytes, must be at most {limit}"
        )));
    }
    let body = link.read_body(length, |_| true).await?;
    Ok(HttpResponse::new(status, HeaderMap::new(), body))
}
