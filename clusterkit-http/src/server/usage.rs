//! Tracks whether each connection is idle or busy. `slots.rs` uses this to choose which one to
//! evict.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio_util::sync::CancellationToken;

use super::body::ResponseBody;
use super::handler::RequestClass;

/// The usage state of one connection.
#[derive(Clone, Debug)]
pub(crate) struct Usage(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Requests that have started to arrive and whose response is not complete.
    open: AtomicU32,
    /// Requests that have fully arrived and whose response is not complete.
    running: AtomicU32,
    /// When the last request ended, on the server's logical clock, which counts requests.
    last: AtomicU64,
    /// Cancelled when the connection must close.
    ending: CancellationToken,
    /// The caller's address, as grouped by `net::site`.
    site: IpAddr,
    /// Whether the connection has one of the reserved slots.
    is_reserved: bool,
    /// Whether another node has sent a request on the connection.
    is_peer: AtomicBool,
}

/// A guard for one in-flight request, held until the end of its response.
#[derive(Debug)]
pub(super) struct InFlight {
    usage: Usage,
    clock: Arc<AtomicU64>,
    /// Whether the request has fully arrived. Until then, the connection is treated as idle.
    has_arrived: bool,
    /// Released with the request.
    pub(super) permit: Option<tokio::sync::OwnedSemaphorePermit>,
}

impl Usage {
    /// Returns the usage tracker for a new connection, which closes when `ending` is cancelled.
    /// `clock` counts the requests of the server.
    pub(super) fn begin(
        clock: &AtomicU64,
        ending: CancellationToken,
        site: IpAddr,
        is_reserved: bool,
    ) -> Self {
        Self(Arc::new(Inner {
            open: AtomicU32::new(0),
            running: AtomicU32::new(0),
            last: AtomicU64::new(clock.fetch_add(1, Ordering::Relaxed)),
            ending,
            site,
            is_reserved,
            is_peer: AtomicBool::new(false),
        }))
    }

    pub(super) fn request(&self, clock: &Arc<AtomicU64>) -> InFlight {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        InFlight {
            usage: self.clone(),
            clock: Arc::clone(clock),
            has_arrived: false,
            permit: None,
        }
    }

    /// Returns whether a request is arriving or being handled.
    pub(crate) fn has_request(&self) -> bool {
        self.0.open.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_idle(&self) -> bool {
        self.idle_since().is_some()
    }

    /// Returns the time of the last use, `None` while the connection is busy.
    fn idle_since(&self) -> Option<u64> {
        let is_idle = self.0.running.load(Ordering::Relaxed) == 0;
        is_idle.then(|| self.0.last.load(Ordering::Relaxed))
    }

    /// Returns the signal that closes the connection. In-flight requests may complete.
    pub(super) fn ending(&self) -> &CancellationToken {
        &self.0.ending
    }

    /// Returns whether the connection exists.
    pub(crate) fn is_open(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns whether the connection exists and comes from `site`.
    pub(crate) fn is_from(&self, site: IpAddr) -> bool {
        self.0.site == site && self.is_open()
    }

    pub(super) fn is_peer(&self) -> bool {
        self.0.is_peer.load(Ordering::Relaxed)
    }

    /// Evicts the longest-idle connection of `all`, peer connections last. Returns whether there
    /// was one.
    pub(super) fn evict_one<'a>(all: impl Iterator<Item = &'a Self>) -> bool {
        let open = all.filter(|usage| usage.is_open() && !usage.0.ending.is_cancelled());
        let idle = open.filter_map(|usage| Some((usage.idle_since()?, usage)));
        let oldest = idle.min_by_key(|(since, usage)| (usage.is_peer(), *since));
        oldest.inspect(|(_, usage)| usage.end()).is_some()
    }

    /// Closes the connection. An in-flight request may complete.
    pub(crate) fn end(&self) {
        self.0.ending.cancel();
    }
}

impl InFlight {
    /// Records the class of an accepted request. Returns whether the slot of its connection may
    /// serve it.
    pub(super) fn admit(&self, class: RequestClass) -> bool {
        if class == RequestClass::Peer {
            self.usage.0.is_peer.store(true, Ordering::Relaxed);
        }
        self.may_serve(class)
    }

    /// Returns whether the slot of the connection may serve a request of `class`.
    pub(super) fn may_serve(&self, class: RequestClass) -> bool {
        class != RequestClass::Client || !self.usage.0.is_reserved
    }

    /// Records that the request has arrived.
    pub(super) fn begin(&mut self) {
        if !self.has_arrived {
            self.has_arrived = true;
            self.usage.0.running.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.usage.0.open.fetch_sub(1, Ordering::Relaxed);
        if !self.has_arrived {
            return;
        }
        let now = self.clock.fetch_add(1, Ordering::Relaxed);
        self.usage.0.last.store(now, Ordering::Relaxed);
        self.usage.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A response body that keeps its connection marked as busy until it has been sent.
pub(super) struct TrackedBody {
    body: ResponseBody,
    _in_flight: InFlight,
}

impl TrackedBody {
    pub(super) const fn new(body: ResponseBody, in_flight: InFlight) -> Self {
        Self {
            body,
            _in_flight: in_flight,
        }
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
