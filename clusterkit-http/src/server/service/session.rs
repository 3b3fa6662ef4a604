//! Serves a [`Link`]. The handler authorises and handles each request on the link like any other
//! request.

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use clusterkit_base::net::{Caller, move_socket_here};
use clusterkit_base::tasks::Task;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Collected, Limited};
use hyper::Response;
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use super::parked::{Parked, Ticket, key_of};
use super::shared::{Shared, finish, overloaded};
use crate::Method;
use crate::link::{self, Frame, Kind, Link};
use crate::server::body::{ResponseBody, SHUTDOWN_IDLE_TIMEOUT};
use crate::server::budget::Share;
use crate::server::message::{Closing, Request};
use crate::server::usage::{InFlight, Usage};

/// An upgrade that the server has accepted. The link starts once hyper has sent the status 101.
pub(super) struct PendingLink {
    pub(super) upgrade: OnUpgrade,
    /// The RPC that offered the upgrade. `None` for a shared link, which carries forwarded
    /// requests.
    pub(super) rpc: Option<Request>,
    /// The runtime that serves the link.
    pub(super) runtime: Handle,
}

/// The result of handling a request.
enum Outcome {
    Whole(Response<Bytes>),
    Stream(Response<ResponseBody>),
    Failed,
}

/// The state of a request until its response is sent or the client cancels it. Dropping it aborts
/// the handler and discards any parked response.
struct Running<'a> {
    parked: &'a Parked,
    ticket: Option<Ticket>,
    _task: Task,
    _in_flight: InFlight,
    _share: Share<'a>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = &self.ticket {
            // The application's response body is dropped after the lock has been released.
            let _unfetched = self.parked.lock().remove(ticket);
        }
    }
}

struct Session<'a> {
    shared: &'a Arc<Shared>,
    caller: Caller,
    usage: Usage,
    link: Link,
    /// The share of the body budget for the request that is arriving.
    arriving: Share<'a>,
    /// The heads of the RPCs so far. Empty on a shared link.
    heads: BTreeMap<u32, Request>,
    /// Whether forwarded requests share the link. Otherwise it carries RPCs.
    is_shared: bool,
    running: BTreeMap<u32, Running<'a>>,
    outcomes: UnboundedSender<(u32, Outcome)>,
    is_closing: bool,
}

/// Serves the requests on the link until it closes.
pub(super) async fn serve(
    shared: Arc<Shared>,
    pending: Box<PendingLink>,
    caller: Caller,
    usage: Usage,
) -> io::Result<()> {
    let mut ending = pin!(usage.ending().clone().cancelled_owned());
    let (outcomes, mut finished) = unbounded_channel();
    let is_shared = pending.rpc.is_none();
    let limit = if is_shared {
        link::SHARED_REQUEST_BYTES
    } else {
        link::HEAD_BYTES + link::RPC_BODY_BYTES
    };
    let mut session = Session {
        shared: &shared,
        arriving: shared.budget.share(caller.address.ip()),
        caller,
        usage,
        link: Link::new(pending.upgrade.await.map_err(io::Error::other)?),
        is_shared,
        heads: BTreeMap::new(),
        running: BTreeMap::new(),
        outcomes,
        is_closing: false,
    };
    move_socket_here(session.link.flush()).await?;
    if let Some(mut rpc) = pending.rpc {
        let body = std::mem::take(&mut rpc.body);
        // The result is ignored, because the budget had room for the body when it arrived.
        session.arriving.grow(body.len());
        session.heads.insert(link::RPC_IDS.start, rpc.clone());
        session.start(link::RPC_IDS.start, rpc, body);
    }
    while !(session.is_closing && session.running.is_empty()) {
        let idle = async { sleep(shared.limits.header_read_timeout).await };
        tokio::select! {
            biased;
            () = &mut ending, if !session.is_closing => session.refuse(0),
            Some((id, outcome)) = finished.recv() => {
                if session.running.len() > 1 {
                    // Handlers that are about to finish add their responses to this write.
                    tokio::task::yield_now().await;
                }
                session.respond(id, outcome);
                while let Ok((id, outcome)) = finished.try_recv() {
                    session.respond(id, outcome);
                }
            }
            frame = session.link.next(limit, |bytes| session.arriving.grow(bytes)) =>
                session.receive(frame?)?,
            () = idle, if session.running.is_empty() => session.refuse(0),
        }
    }
    if !is_shared {
        // The client reads from a pooled link only during an RPC, so send a refusal for any RPC
        // that may be on its way.
        session.refuse(link::RPC_IDS.start);
        return session.link.flush().await;
    }
    session.link.flush().await?;
    // The client closes the connection. Until then, requests that were on their way are refused.
    let refusing = async {
        loop {
            let frame = session.link.next(limit, |_| true).await?;
            session.receive(frame)?;
        }
    };
    timeout(SHUTDOWN_IDLE_TIMEOUT, refusing).await?
}

impl Session<'_> {
    fn refuse(&mut self, id: u32) {
        self.is_closing = true;
        self.link.output.signal(Kind::Refused, id);
    }

    fn receive(&mut self, Frame { kind, id, payload }: Frame) -> io::Result<()> {
        match kind {
            Kind::Request | Kind::Repeat
                if self.is_closing || self.running.len() >= link::REQUESTS_MAX =>
            {
                self.refuse(id);
            }
            Kind::Request => {
                let request = link::decode_request(payload).ok_or_else(link::invalid)?;
                let (head, body) = request.into_parts();
                let method = Method::from_hyper(&head.method);
                let closing = Closing(self.shared.closing.clone());
                let head = Request::begin(method, head, self.caller.clone(), closing);
                if !self.is_shared && link::RPC_IDS.contains(&id) {
                    self.heads.insert(id, head.clone());
                }
                self.start(id, head, body);
            }
            Kind::Repeat => {
                let head = self.heads.get(&id).ok_or_else(link::invalid)?;
                self.start(id, head.clone(), payload);
            }
            Kind::Ping => self.link.output.signal(Kind::Ping, id),
            Kind::Cancel => drop(self.running.remove(&id)),
            _ => return Err(link::invalid()),
        }
        Ok(())
    }

    fn start(&mut self, id: u32, head: Request, body: Bytes) {
        let mut in_flight = self.usage.request(&self.shared.clock);
        in_flight.begin();
        let is_admitted = in_flight.may_serve(self.shared.handler.classify(&head));
        // A larger response is parked.
        let limit = if self.is_shared {
            link::SHARED_RESPONSE_BYTES
        } else {
            u32::MAX as usize
        };
        let shared = Arc::clone(self.shared);
        let outcomes = self.outcomes.clone();
        let task = Task::spawn(async move {
            let handling = AssertUnwindSafe(shared.handle_framed(head, body, is_admitted, limit));
            let outcome = handling.catch_unwind().await.unwrap_or(Outcome::Failed);
            let is_parked = matches!(outcome, Outcome::Stream(_));
            // The connection may have closed.
            let _ = outcomes.send((id, outcome));
            if is_parked {
                // Discard the parked response after a timeout, because the client may have lost
                // power and never fetch it.
                sleep(shared.limits.write_stall_timeout).await;
                let _ = outcomes.send((id, Outcome::Failed));
            }
        });
        let next = self.shared.budget.share(self.caller.address.ip());
        let running = Running {
            parked: &self.shared.parked,
            ticket: None,
            _task: task,
            _in_flight: in_flight,
            _share: std::mem::replace(&mut self.arriving, next),
        };
        self.running.insert(id, running);
    }

    fn respond(&mut self, id: u32, outcome: Outcome) {
        let (Some(running), output) = (self.running.get_mut(&id), &mut self.link.output) else {
            return;
        };
        match outcome {
            Outcome::Whole(mut response) => {
                if !self.is_shared && response.status().is_success() {
                    // The headers would be larger than the response to a heartbeat itself.
                    response.headers_mut().clear();
                }
                output.response(id, &response);
            }
            Outcome::Failed => output.signal(Kind::Cancel, id),
            Outcome::Stream(response) => {
                let ticket = format!("{:032x}", fastrand::u128(..));
                output.raw(Kind::Parked, id, ticket.as_bytes());
                let ticket = running.ticket.insert((ticket, key_of(&self.caller)));
                running.parked.lock().insert(ticket.clone(), response);
                // The client cancels the request when it has fetched the response.
                return;
            }
        }
        self.running.remove(&id);
    }
}

impl Shared {
    async fn handle_framed(
        &self,
        mut request: Request,
        body: Bytes,
        is_admitted: bool,
        response_limit: usize,
    ) -> Outcome {
        let address = request.caller.address;
        let method = request.method;
        let response = match self.handler.accept(&request) {
            Ok(_) if !is_admitted => *overloaded(),
            Ok(limit) if body.len() > limit => self.too_large(&request, limit),
            Ok(_) => {
                request.body = body;
                let handling = AssertUnwindSafe(self.handler.handle(request)).catch_unwind();
                let response = handling.await;
                response.unwrap_or_else(|_| self.panicked(address, method))
            }
            Err(refusal) => *refusal,
        };
        let response = finish(method, response, &self.closing);
        let length = response.body().size_hint().exact();
        let limit =
            match length.filter(|length| link::fits(response.headers(), *length, response_limit)) {
                Some(length) => usize::try_from(length).unwrap_or_default(),
                None if self.closing.is_cancelled()
                    && link::fits(response.headers(), 0, response_limit) =>
                {
                    link::CLOSING_RESPONSE_BYTES - link::HEAD_BYTES
                }
                None => return Outcome::Stream(response),
            };
        let (head, body) = response.into_parts();
        let body = Limited::new(body, limit).collect().await;
        match body.map(Collected::to_bytes) {
            Ok(body) if length.is_none_or(|announced| announced == body.len() as u64) => {
                Outcome::Whole(Response::from_parts(head, body))
            }
            _ => Outcome::Failed,
        }
    }
}
