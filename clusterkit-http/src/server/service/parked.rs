//! Holds the responses that do not fit on a shared link until the forwarding node fetches them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit_base::net::{Caller, Proof};
use clusterkit_core::id::KeyId;
use hyper::Response;
use hyper::body::Body;
use hyper::header::{CONNECTION, HeaderValue};
use tokio::sync::Semaphore;

use crate::headers::FORWARDED;
use crate::link;
use crate::server::RequestClass;
use crate::server::body::ResponseBody;
use crate::server::usage::InFlight;

/// The parked responses of a server, by ticket and by the key of their caller.
pub(super) struct Parked {
    responses: Mutex<BTreeMap<Ticket, Response<ResponseBody>>>,
    /// Limits how many of the reserved connection slots, which are meant for peers, may be used to
    /// fetch parked responses.
    reserved: Arc<Semaphore>,
}

pub(super) type Ticket = (String, Option<KeyId>);

impl Parked {
    pub(super) fn new(reserved_connections: usize) -> Self {
        Self {
            responses: Mutex::default(),
            reserved: Arc::new(Semaphore::new(reserved_connections.div_ceil(4))),
        }
    }

    /// Takes the parked response that `request` fetches. Returns an error, and keeps the response,
    /// if the connection's slot may not be used for that response.
    pub(super) fn take<B>(
        &self,
        request: &hyper::Request<B>,
        caller: &Caller,
        in_flight: &mut InFlight,
    ) -> Option<Result<Response<ResponseBody>, ()>> {
        // A client must not fetch a response through a forwarding node, which would present the
        // node's key.
        if request.uri().path() != link::PATH || request.headers().contains_key(FORWARDED) {
            return None;
        }
        let ticket = request.headers().get(link::TICKET)?.to_str().ok()?;
        let key = (ticket.to_owned(), key_of(caller));
        let mut responses = self.lock();
        let response = responses.get_mut(&key)?;
        if !in_flight.admit(RequestClass::Client) {
            // The handler has already run, so its response may use a reserved slot, unless the
            // response has no known length and may never end.
            let permit = Arc::clone(&self.reserved).try_acquire_owned().ok();
            in_flight.permit = permit.filter(|_| response.body().size_hint().exact().is_some());
            if in_flight.permit.is_none() {
                return Some(Err(()));
            }
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let mut response = responses.remove(&key)?;
        let ticket = HeaderValue::from_str(ticket).ok()?;
        response.headers_mut().insert(link::TICKET, ticket);
        Some(Ok(response))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Ticket, Response<ResponseBody>>> {
        self.responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) const fn key_of(caller: &Caller) -> Option<KeyId> {
    match &caller.proof {
        Proof::Key(proof) => Some(proof.key),
        _ => None,
    }
}
