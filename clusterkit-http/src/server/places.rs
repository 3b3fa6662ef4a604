//! Tracks the use of each connection. `slots.rs` evicts connections by it.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use tokio_util::sync::CancellationToken;

use super::body::AnswerBody;
use super::handler::RequestClass;

/// What the server knows of the use of one connection.
#[derive(Clone, Debug)]
pub(crate) struct Usage(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// How many requests have begun to arrive, and are not answered to their end.
    open: AtomicU32,
    /// How many requests are being answered.
    running: AtomicU32,
    /// When the last request ended, in requests of the whole server.
    last: AtomicU64,
    /// Cancelled when the connection must end.
    ending: CancellationToken,
    /// Where the connection comes from.
    site: IpAddr,
    /// Whether it has one of the reserved slots.
    is_reserved: bool,
    /// Whether another node has sent a request on it.
    is_peer: AtomicBool,
}

/// A request, up to the end of its answer.
#[derive(Debug)]
pub(super) struct Running {
    usage: Usage,
    clock: Arc<AtomicU64>,
    /// Whether the request has arrived completely. Before that, the connection counts as unused.
    has_begun: bool,
}

impl Usage {
    /// Returns the usage of a new connection, which ends with `ending`. `clock` counts the requests of the server.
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

    pub(super) fn request(&self, clock: &Arc<AtomicU64>) -> Running {
        self.0.open.fetch_add(1, Ordering::Relaxed);
        Running {
            usage: self.clone(),
            clock: Arc::clone(clock),
            has_begun: false,
        }
    }

    /// Returns whether a request arrives, or is answered.
    pub(crate) fn has_request(&self) -> bool {
        self.0.open.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_unused(&self) -> bool {
        self.unused_since().is_some()
    }

    /// Returns the time of the last use, `None` while the connection is used.
    fn unused_since(&self) -> Option<u64> {
        let is_unused = self.0.running.load(Ordering::Relaxed) == 0;
        is_unused.then(|| self.0.last.load(Ordering::Relaxed))
    }

    /// Returns the signal for the end of the connection. Requests in progress may be completed.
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

    /// Closes the one of `all` that has been unused for longest, those of peers last. Returns whether there is one.
    pub(super) fn close_one<'a>(all: impl Iterator<Item = &'a Self>) -> bool {
        let open = all.filter(|usage| usage.is_open() && !usage.0.ending.is_cancelled());
        let unused = open.filter_map(|usage| Some((usage.unused_since()?, usage)));
        let oldest = unused.min_by_key(|(since, usage)| (usage.is_peer(), *since));
        oldest.inspect(|(_, usage)| usage.end()).is_some()
    }

    /// Closes the connection. A request in progress may be completed.
    pub(crate) fn end(&self) {
        self.0.ending.cancel();
    }
}

impl Running {
    /// Records the class of an accepted request. Returns whether the slot of its connection may serve it.
    pub(super) fn admit(&self, class: RequestClass) -> bool {
        if class == RequestClass::Peer {
            self.usage.0.is_peer.store(true, Ordering::Relaxed);
        }
        class != RequestClass::Client || !self.usage.0.is_reserved
    }

    /// Records that the request has arrived.
    pub(super) fn begin(&mut self) {
        if !self.has_begun {
            self.has_begun = true;
            self.usage.0.running.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.usage.0.open.fetch_sub(1, Ordering::Relaxed);
        if !self.has_begun {
            return;
        }
        let now = self.clock.fetch_add(1, Ordering::Relaxed);
        self.usage.0.last.store(now, Ordering::Relaxed);
        self.usage.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The body of an answer. While it is being sent, its connection is used.
pub(super) struct Served {
    body: AnswerBody,
    _running: Running,
}

impl Served {
    pub(super) const fn new(body: AnswerBody, running: Running) -> Self {
        let _running = running;
        Self { body, _running }
    }
}

impl Body for Served {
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
