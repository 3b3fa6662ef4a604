//! Responses that do not fit on a multiplexed connection, until the forwarding node fetches them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use clusterkit_core::id::KeyId;
use hyper::Response;
use hyper::header::HeaderValue;

use crate::headers::FORWARDED;
use crate::mux;
use crate::net::{Caller, Proof};
use crate::server::body::ResponseBody;

/// The parked responses of a server, by ticket and by the key of their caller.
#[derive(Default)]
pub(super) struct Parked(Mutex<BTreeMap<Ticket, Response<ResponseBody>>>);

pub(super) type Ticket = (String, Option<KeyId>);

impl Parked {
    /// Takes the response that `request` fetches.
    pub(super) fn take<B>(
        &self,
        request: &hyper::Request<B>,
        caller: &Caller,
    ) -> Option<Response<ResponseBody>> {
        // A client must not fetch through a node, with the node's key.
        if request.uri().path() != mux::PATH || request.headers().contains_key(FORWARDED) {
            return None;
        }
        let ticket = request.headers().get(mux::TICKET)?.to_str().ok()?;
        let mut response = self.lock().remove(&(ticket.to_owned(), key_of(caller)))?;
        let ticket = HeaderValue::from_str(ticket).ok()?;
        response.headers_mut().insert(mux::TICKET, ticket);
        Some(response)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Ticket, Response<ResponseBody>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) const fn key_of(caller: &Caller) -> Option<KeyId> {
    match &caller.proof {
        Proof::Key(proof) => Some(proof.key),
        _ => None,
    }
}
