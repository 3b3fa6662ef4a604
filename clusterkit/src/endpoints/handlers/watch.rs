//! The endpoints for the topology and the events, with watches, long polls and event streams.
//!
//! A stream produces data only when its connection can send it. So a slow watcher does not delay
//! others, and its next document is always the newest topology. A node that is cut off from the
//! quorum ends its watches, because a client would take a silent watch to mean that nothing has
//! changed.

use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use clusterkit_base::clock;
use clusterkit_core::control::{ControlPlane, View};
use clusterkit_core::event::Event;
use clusterkit_core::id::{Epoch, EventSeq};
use clusterkit_core::topology::Topology;
use clusterkit_http::api::v1::{EventDocument, EventsDocument, event_kinds};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::limit::ProcessLimit;
use clusterkit_http::server::{Request, Response};
use futures_util::{Stream, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::endpoints::access::Reader;
use crate::endpoints::endpoint::Endpoint;
use crate::endpoints::params::{self, accepts, etag, none_match, not_modified, prefers};
use crate::endpoints::rendered::{Encoding, Rendered};
use crate::endpoints::{ClusterApi, Formed, RouteResult};

/// An epoch lower than any cluster's epoch, for watchers that have no topology yet.
pub(crate) const NO_EPOCH: Epoch = Epoch(0);

const EVENT_STREAM: &str = "text/event-stream";
const KEEP_ALIVE: Bytes = Bytes::from_static(b": keep-alive\n\n");
/// Default and longest time that a long poll waits.
const POLL_WAIT_DEFAULT_MS: u64 = 30_000;
const POLL_WAIT_MAX_MS: u64 = 300_000;
/// The largest interval between two documents that a stream may request.
const INTERVAL_MAX_MS: u64 = 5_000;
/// Largest and default number of events on a page.
const EVENTS_PAGE_MAX: usize = 1_000;
const EVENTS_PAGE_DEFAULT: usize = 100;
/// The largest integer that JavaScript represents exactly. No cluster reaches this cursor, so a
/// client that sends it, or a larger one, asks for new events only.
const FROM_NOW_ON: EventSeq = EventSeq((1 << 53) - 1);

impl ClusterApi {
    pub(crate) fn topology(&self, request: &Request) -> RouteResult {
        let view = self.formed()?.view;
        Ok(self.topology_or_unchanged(request, &view))
    }

    fn topology_or_unchanged(&self, request: &Request, view: &View) -> Response {
        let etag = etag(view.topology.epoch());
        if none_match(request, &etag) {
            return not_modified(&etag);
        }
        let document = self.rendered.topology(Encoding::Json, &view.topology);
        Response::json_bytes(200, document)
            .header("etag", etag)
            .header("cache-control", "no-cache")
    }

    pub(crate) async fn watch(&self, request: &Request) -> RouteResult {
        let after = Epoch(after(request, "after")?.unwrap_or(NO_EPOCH.0));
        if accepts(request, "application/json") {
            return self.long_poll(request, after).await;
        }
        let interval_ms = params::number(request, "interval_ms", 0, &(0..=INTERVAL_MAX_MS))?;
        let watch = TopologyWatch {
            interval: Duration::from_millis(interval_ms),
            sends_deltas: prefers(request, "deltas"),
            ..self.open_watch(request, after, Encoding::Json).await?
        };
        Ok(unbuffered(topologies(watch)))
    }

    /// Opens a watch with deltas for the sender of `head`. `after` is the epoch that the sender
    /// already has.
    pub(super) async fn open_watch(
        &self,
        head: &Request,
        after: Epoch,
        encoding: Encoding,
    ) -> Result<TopologyWatch, Problem> {
        let permit = self.watcher()?;
        let (Formed { control, view }, after) = self.start_of_watch(after).await?;
        Ok(TopologyWatch {
            _permit: permit,
            reader: self.reader(head),
            control,
            rendered: Arc::clone(&self.rendered),
            encoding,
            sends_deltas: true,
            known: after,
            base: (view.topology.epoch() == after).then(|| Arc::clone(&view.topology)),
            interval: Duration::ZERO,
            next_at: clock::now(),
            keep_alive: self.limits.keep_alive_interval,
        })
    }

    /// Returns the view and the epoch from which to start a watch for a client that has the epoch
    /// `after`. An epoch that this cluster has not reached comes from another cluster, so that
    /// client needs the whole current topology.
    async fn start_of_watch(&self, after: Epoch) -> Result<(Formed, Epoch), Problem> {
        if self.node.contact.is_lost() {
            return Err(cut_off());
        }
        let mut formed = self.formed()?;
        if after > formed.view.topology.epoch() {
            // The epoch may be valid, and this node may just be lagging.
            formed.view = self.consistent_view().await?;
        }
        let is_foreign = after > formed.view.topology.epoch();
        Ok((formed, if is_foreign { NO_EPOCH } else { after }))
    }

    async fn long_poll(&self, request: &Request, after: Epoch) -> RouteResult {
        let range = 0..=POLL_WAIT_MAX_MS;
        let wait_ms = params::number(request, "wait_ms", POLL_WAIT_DEFAULT_MS, &range)?;
        let _permit = self.watcher()?;
        let (formed, after) = self.start_of_watch(after).await?;
        let deadline = clock::deadline(Duration::from_millis(wait_ms));
        let closing = request.closing();
        let mut view = formed.view;
        while view.topology.epoch() <= after {
            let newer = async {
                tokio::select! {
                    newer = formed.control.changed_for(view.version, None) => Some(Ok(newer)),
                    () = self.node.contact.lost() => Some(Err(cut_off())),
                    () = closing.closed() => None,
                }
            };
            match timeout_at(deadline, newer).await {
                Ok(Some(newer)) => view = newer?,
                Ok(None) | Err(_) => return Ok(not_modified(&etag(view.topology.epoch()))),
            }
        }
        // The token of the caller may have been revoked meanwhile.
        self.check_access(request, Some(&Endpoint::Watch))?;
        let document = self.rendered.topology(Encoding::Json, &view.topology);
        Ok(Response::json_bytes(200, document).header("etag", etag(view.topology.epoch())))
    }

    pub(crate) async fn events(&self, request: &Request) -> RouteResult {
        let range = 1..=EVENTS_PAGE_MAX;
        let limit = params::number(request, "limit", EVENTS_PAGE_DEFAULT, &range)?;
        let last = params::number(request, "last", 0, &(0..=EVENTS_PAGE_MAX))?;
        let kinds = Kinds::read(request)?;
        let mut formed = self.formed()?;
        let cursor = after(request, "after")?.map(EventSeq);
        if cursor.is_some() && last > 0 {
            return Err(Problem::invalid("last", last, "left out beside `after`"));
        }
        let newest = formed.view.state.last_event();
        let cursor = cursor.map(|cursor| {
            if cursor >= FROM_NOW_ON {
                newest
            } else {
                cursor
            }
        });
        if accepts(request, EVENT_STREAM) && self.node.contact.is_lost() {
            return Err(cut_off());
        }
        if cursor > Some(newest) {
            // The cursor may be valid, and this node may just be lagging.
            formed.view = self.consistent_view().await?;
        }
        let state = &formed.view.state;
        if let Some(cursor) = cursor.filter(|cursor| *cursor > state.last_event()) {
            let newest = state.last_event();
            let message = format!("event {cursor} is of another cluster: the newest is {newest}");
            return Err(Problem::new(ProblemCode::CursorExpired, message));
        }
        let (mut events, missed) = state.events_after(cursor.unwrap_or_default());
        // A client with a cursor must learn that it missed events. Without a cursor, it gets all
        // kept events.
        if missed && let Some(cursor) = cursor {
            let oldest = events
                .first()
                .map_or_else(|| state.last_event(), |event| event.seq);
            let message = format!("events after {cursor} were deleted, the oldest is {oldest}");
            return Err(Problem::new(ProblemCode::CursorExpired, message));
        }
        events.retain(|event| kinds.include(event));
        if last > 0 {
            let newest = EventDocument::groups(&events).rev().take(last);
            let kept: usize = newest.map(<[_]>::len).sum();
            events.drain(..events.len() - kept);
        }
        if accepts(request, EVENT_STREAM) {
            let start = events.first().map_or_else(
                || state.last_event(),
                |event| EventSeq(event.seq.value().saturating_sub(1)),
            );
            let feed = Feed {
                reader: self.reader(request),
                control: formed.control,
                cursor: start,
                kinds,
                keep_alive: self.limits.keep_alive_interval,
                ended: false,
                _permit: self.watcher()?,
            };
            return Ok(unbuffered(event_stream(feed)));
        }
        let mut groups = EventDocument::groups(&events);
        let page: Vec<EventDocument> = groups
            .by_ref()
            .take(limit.max(last))
            .filter_map(|group| EventDocument::new(group, state))
            .collect();
        let has_more = groups.next().is_some();
        let last_shown = page.last().filter(|_| has_more);
        let next_after = last_shown.map_or_else(|| state.last_event(), |event| event.seq);
        let document = EventsDocument {
            has_more,
            events: page,
            next_after,
        };
        Ok(Response::json(200, &document))
    }

    fn watcher(&self) -> Result<OwnedSemaphorePermit, Problem> {
        Arc::clone(&self.watchers).try_acquire_owned().map_err(|_| {
            let message = format!(
                "the limit of {} open watches is reached",
                self.limits.watchers
            );
            ProcessLimit::WATCHES.report(format_args!("refusing clients: {message}"));
            Problem::new(ProblemCode::TooMany, message)
        })
    }
}

fn cut_off() -> Problem {
    let message =
        "this node has no contact with a quorum, and learns of no changes: watch another one";
    Problem::new(ProblemCode::NotReady, message)
}

/// Returns the cursor: the header `Last-Event-ID` of a client that reconnects, or the parameter
/// `name`.
fn after(request: &Request, name: &str) -> Result<Option<u64>, Problem> {
    let resumed = request.header("last-event-id").map(str::to_owned);
    let given = params::text(request, name);
    let Some(text) = resumed.or(given) else {
        return Ok(None);
    };
    text.parse()
        .map(Some)
        .map_err(|_| Problem::invalid(name, text, "a whole number of 0 or more"))
}

/// The kinds of events that a client wants; `None` for all.
struct Kinds(Option<Vec<&'static str>>);

impl Kinds {
    fn read(request: &Request) -> Result<Self, Problem> {
        let Some(text) = request.query().text("type") else {
            return Ok(Self(None));
        };
        Ok(Self(Some(event_kinds(&text)?)))
    }

    fn include(&self, event: &Event) -> bool {
        let name = event.kind.name();
        self.0.as_ref().is_none_or(|kinds| kinds.contains(&name))
    }
}

/// A watch of the topology, over HTTP or gRPC. It needs no history: a slow client gets one delta
/// over several epochs.
pub(crate) struct TopologyWatch {
    reader: Reader,
    control: Arc<dyn ControlPlane>,
    rendered: Arc<Rendered>,
    encoding: Encoding,
    sends_deltas: bool,
    /// The epoch that the client has, and its topology if this node knows it.
    known: Epoch,
    base: Option<Arc<Topology>>,
    /// The minimum interval between two documents, and when the next one may be sent.
    interval: Duration,
    next_at: Instant,
    keep_alive: Duration,
    _permit: OwnedSemaphorePermit,
}

/// What a watch sends next.
pub(crate) enum Update {
    Topology(Bytes),
    Delta(Bytes),
    KeepAlive,
}

impl TopologyWatch {
    /// Waits for the next update. Fails if the client may no longer read, or if the node was
    /// removed or is cut off.
    pub(crate) async fn next(&mut self) -> Result<Update, Problem> {
        sleep_until(self.next_at).await;
        let is_newer = |view: &View| view.topology.epoch() > self.known;
        let view = wait_for_view(&*self.control, &self.reader, self.keep_alive, is_newer).await?;
        if !self.reader.may_read() {
            let message = "the credentials of this watch are no longer valid";
            return Err(Problem::new(ProblemCode::Unauthorized, message));
        }
        let Some(view) = view else {
            let message = "this node is no longer a member of the cluster";
            return if self.reader.is_served() {
                Ok(Update::KeepAlive)
            } else {
                Err(Problem::new(ProblemCode::NotReady, message))
            };
        };
        let next = &view.topology;
        self.known = next.epoch();
        self.next_at = clock::now() + self.interval;
        let base = self.base.replace(Arc::clone(next));
        let base = base.filter(|_| self.sends_deltas);
        let delta = base.and_then(|base| self.rendered.delta(self.encoding, &base, next));
        Ok(match delta {
            Some(delta) => Update::Delta(delta),
            None => Update::Topology(self.rendered.topology(self.encoding, next)),
        })
    }
}

fn topologies(watch: TopologyWatch) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(watch, |mut watch| async move {
        let part = match watch.next().await.ok()? {
            Update::Topology(document) => event("topology", watch.known.value(), &document),
            Update::Delta(document) => event("delta", watch.known.value(), &document),
            Update::KeepAlive => KEEP_ALIVE,
        };
        Some((part, watch))
    })
}

/// Returns the first view for which `is_wanted` is true, or `None` after the timeout `limit`. Other
/// views do not extend the timeout. Fails if the node is cut off from the quorum.
async fn wait_for_view(
    control: &dyn ControlPlane,
    reader: &Reader,
    limit: Duration,
    is_wanted: impl Fn(&View) -> bool,
) -> Result<Option<Arc<View>>, Problem> {
    let wanted = async {
        let mut view = control.view();
        while !is_wanted(&view) {
            view = control.changed_for(view.version, None).await;
        }
        view
    };
    tokio::select! {
        biased;
        view = timeout_at(clock::deadline(limit), wanted) => Ok(view.ok()),
        () = reader.cut_off() => Err(cut_off()),
    }
}

/// A stream of events.
struct Feed {
    reader: Reader,
    control: Arc<dyn ControlPlane>,
    cursor: EventSeq,
    kinds: Kinds,
    keep_alive: Duration,
    ended: bool,
    _permit: OwnedSemaphorePermit,
}

fn event_stream(feed: Feed) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(feed, next_events)
}

async fn next_events(mut feed: Feed) -> Option<(Bytes, Feed)> {
    if feed.ended {
        return None;
    }
    let has_events = |view: &View| view.state.last_event() > feed.cursor;
    let view = wait_for_view(&*feed.control, &feed.reader, feed.keep_alive, has_events)
        .await
        .ok()?;
    if !feed.reader.may_read() {
        return None;
    }
    let Some(view) = view else {
        return if feed.reader.is_served() {
            Some((KEEP_ALIVE, feed))
        } else {
            None
        };
    };
    let (events, missed) = view.state.events_after(feed.cursor);
    if missed {
        // The watcher was too slow and must start again from the topology.
        feed.ended = true;
        let problem = Problem::new(
            ProblemCode::CursorExpired,
            format!("events after {} were deleted", feed.cursor),
        );
        let problem = serde_json::to_vec(&problem).ok()?;
        return Some((event("expired", feed.cursor.value(), &problem), feed));
    }
    let mut part = BytesMut::new();
    for group in EventDocument::groups(&events).take(EVENTS_PAGE_MAX) {
        let last_event = group.last()?;
        feed.cursor = last_event.seq;
        if !feed.kinds.include(last_event) {
            continue;
        }
        let document = EventDocument::new(group, &view.state)?;
        let written = serde_json::to_vec(&document).ok()?;
        part.extend_from_slice(&event(
            last_event.kind.name(),
            last_event.seq.value(),
            &written,
        ));
    }
    if part.is_empty() {
        return Some((KEEP_ALIVE, feed));
    }
    Some((part.freeze(), feed))
}

/// Formats one server-sent event. `data` must be JSON on one line.
fn event(kind: &str, id: u64, data: &[u8]) -> Bytes {
    let mut part = BytesMut::with_capacity(data.len() + kind.len() + 48);
    part.put_slice(b"event: ");
    part.put_slice(kind.as_bytes());
    part.put_slice(b"\nid: ");
    part.put_slice(id.to_string().as_bytes());
    part.put_slice(b"\ndata: ");
    part.put_slice(data);
    part.put_slice(b"\n\n");
    part.freeze()
}

/// Returns a response with server-sent events that a reverse proxy neither caches nor buffers.
fn unbuffered(events: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    Response::stream(200, EVENT_STREAM, events)
        .header("cache-control", "no-store")
        .header("x-accel-buffering", "no")
}
