//! Serves a multiplexed connection ([`crate::mux`]). The handler authorises and handles each request as any other.

use std::collections::BTreeMap;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use http_body_util::{BodyExt, Collected, Limited};
use hyper::Response;
use hyper::body::Body;
use hyper::upgrade::OnUpgrade;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};

use super::parked::{Parked, Ticket, key_of};
use super::shared::{Shared, finish};
use crate::Method;
use crate::mux::{self, Connection, Frame, Kind};
use crate::net::Caller;
use crate::server::body::{ResponseBody, SHUTDOWN_IDLE_TIMEOUT};
use crate::server::message::{Closing, Request};
use crate::server::usage::{InFlight, Usage};
use crate::tasks::OwnedTask;

/// The most requests in flight on one connection. A node sends at most half as many.
const REQUESTS_MAX: usize = 256;

/// What a handler has made of a request.
enum Outcome {
    Whole(Response<Bytes>),
    Stream(Response<ResponseBody>),
    Failed,
}

/// A request until its response is sent, or the client cancels it. Dropping it ends the handler and a parked response.
struct Running<'a> {
    parked: &'a Parked,
    ticket: Option<Ticket>,
    _task: OwnedTask,
    _in_flight: InFlight,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if let Some(ticket) = &self.ticket {
            // The application's body is dropped without the lock.
            let _unfetched = self.parked.lock().remove(ticket);
        }
    }
}

struct Session<'a> {
    shared: &'a Arc<Shared>,
    caller: Caller,
    usage: Usage,
    connection: Connection,
    running: BTreeMap<u64, Running<'a>>,
    outcomes: UnboundedSender<(u64, Outcome)>,
    is_closing: bool,
}

/// Serves the requests on the connection until it closes.
pub(super) async fn serve(
    shared: Arc<Shared>,
    upgrade: OnUpgrade,
    caller: Caller,
    usage: Usage,
) -> io::Result<()> {
    let mut ending = pin!(usage.ending().clone().cancelled_owned());
    let (outcomes, mut finished) = unbounded_channel();
    let mut session = Session {
        shared: &shared,
        caller,
        usage,
        connection: Connection::new(upgrade.await.map_err(io::Error::other)?),
        running: BTreeMap::new(),
        outcomes,
        is_closing: false,
    };
    while !(session.is_closing && session.running.is_empty()) {
        let idle = async { sleep(shared.limits.header_read_timeout).await };
        tokio::select! {
            biased;
            () = &mut ending, if !session.is_closing => session.refuse(0),
            Some(first) = finished.recv() => {
                // Handlers that are about to finish add their responses to this write.
                tokio::task::yield_now().await;
                session.respond(first);
                while let Ok(next) = finished.try_recv() {
                    session.respond(next);
                }
            }
            frame = session.connection.next() => session.receive(frame?)?,
            () = idle, if session.running.is_empty() => session.refuse(0),
        }
    }
    session.connection.flush().await?;
    // The client closes the connection. Until then, requests that were on their way are refused.
    let refusing = async {
        loop {
            let frame = session.connection.next().await?;
            session.receive(frame)?;
        }
    };
    timeout(SHUTDOWN_IDLE_TIMEOUT, refusing).await?
}

impl Session<'_> {
    fn refuse(&mut self, id: u64) {
        self.is_closing = true;
        self.connection.output.signal(Kind::Refused, id);
    }

    fn receive(&mut self, Frame { kind, id, payload }: Frame) -> io::Result<()> {
        match kind {
            Kind::Request if self.is_closing || self.running.len() >= REQUESTS_MAX => {
                self.refuse(id);
            }
            Kind::Request if payload.len() <= mux::REQUEST_MAX_BYTES => {
                self.start(id, mux::decode_request(payload).ok_or_else(mux::invalid)?);
            }
            Kind::Ping => self.connection.output.signal(Kind::Ping, id),
            Kind::Cancel => drop(self.running.remove(&id)),
            _ => return Err(mux::invalid()),
        }
        Ok(())
    }

    fn start(&mut self, id: u64, request: hyper::Request<Bytes>) {
        let (head, body) = request.into_parts();
        let method = Method::from_hyper(&head.method);
        let closing = Closing(self.shared.closing.clone());
        let request = Request::begin(method, head, self.caller.clone(), closing);
        let (shared, outcomes) = (Arc::clone(self.shared), self.outcomes.clone());
        let task = OwnedTask::spawn(async move {
            let handling = AssertUnwindSafe(shared.handle_small(request, body));
            let outcome = handling.catch_unwind().await.unwrap_or(Outcome::Failed);
            let is_parked = matches!(outcome, Outcome::Stream(_));
            // The connection may have closed.
            let _ = outcomes.send((id, outcome));
            if is_parked {
                // The client may have lost power.
                sleep(shared.limits.write_stall_timeout).await;
                let _ = outcomes.send((id, Outcome::Failed));
            }
        });
        let mut in_flight = self.usage.request(&self.shared.clock);
        in_flight.begin();
        let running = Running {
            parked: &self.shared.parked,
            ticket: None,
            _task: task,
            _in_flight: in_flight,
        };
        self.running.insert(id, running);
    }

    fn respond(&mut self, (id, outcome): (u64, Outcome)) {
        let (Some(running), output) = (self.running.get_mut(&id), &mut self.connection.output)
        else {
            return;
        };
        match outcome {
            Outcome::Whole(response) => output.response(id, &response),
            Outcome::Failed => output.signal(Kind::Cancel, id),
            Outcome::Stream(response) => {
                let ticket = format!("{:032x}", fastrand::u128(..));
                output.parked(id, &ticket);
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
    async fn handle_small(&self, mut request: Request, body: Bytes) -> Outcome {
        let (address, method) = (request.caller.address, request.method);
        let response = match self.handler.accept(&request) {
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
        let Some(length) = length.filter(|length| mux::fits(response.headers(), *length)) else {
            return Outcome::Stream(response);
        };
        let (head, body) = response.into_parts();
        let limit = usize::try_from(length).unwrap_or_default();
        let body = Limited::new(body, limit).collect().await;
        match body.map(Collected::to_bytes) {
            Ok(body) if body.len() == limit => Outcome::Whole(Response::from_parts(head, body)),
            _ => Outcome::Failed,
        }
    }
}
