//! Sends RPCs on pooled [`Link`]s. Each link carries one RPC at a time.
//!
//! An RPC that is sent on an HTTP connection also offers to upgrade that connection to a link, so
//! opening a link costs no extra round trip. A proxy may ignore the offer, reject it, or let it
//! hang. The client then pauses its offers.

use std::io;
use std::mem::DropGuard;

use clusterkit_base::clock;
use futures_util::FutureExt;
use tokio::time::{Instant, timeout_at};

use super::connection::{Connection, SendFailure};
use super::pool::{Offers, Pool, PooledLink, Reusable, flush_guard, lock};
use super::{HttpClient, HttpError, HttpRequest, HttpResponse};
use crate::link::{self, Kind, Link, RPC_IDS};

impl HttpClient {
    /// Like [`Self::send`], but sends the request on a link if the server accepts links.
    pub(crate) async fn send_linked(
        &self,
        address: &str,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let after = request.deadline();
        let deadline = clock::deadline(after);
        let pool = self.pool(address, request.expect());
        let permit = pool.acquire(address, deadline).await?;
        let sending = async {
            let Some((mut link, mut heads)) = pool.links.take() else {
                return Box::pin(self.offer(&pool, address, request.clone(), deadline)).await;
            };
            let Some(id) = request.frame(&mut link.output, &mut heads) else {
                return Ok(None);
            };
            let guard = flush_guard(&pool);
            self.receive(&pool, address, (link, heads), id)
                .await
                .inspect(|_| DropGuard::dismiss(guard))
        };
        let timed_out = |_| HttpError::Timeout {
            address: address.to_owned(),
            after,
        };
        if let Some(response) = timeout_at(deadline, sending).await.map_err(timed_out)?? {
            return Ok(response);
        }
        drop(permit);
        let left = deadline.saturating_duration_since(clock::now());
        Box::pin(self.send(address, request.timeout(left))).await
    }

    /// Sends `request` with an offer to upgrade the connection to a link. Returns `None` if no
    /// handler has seen the request.
    async fn offer(
        &self,
        pool: &Pool,
        address: &str,
        request: HttpRequest,
        deadline: Instant,
    ) -> Result<Option<HttpResponse>, HttpError> {
        if lock(&pool.offers).are_paused() {
            return Ok(None);
        }
        let mut connection = match pool.connections.take() {
            Some(kept) => kept,
            None => self.connect(address, request.expect(), deadline).await?,
        };
        // The backoff starts before the offer is sent, because a proxy may let the offer hang.
        lock(&pool.offers).begin();
        let resume_offers = || *lock(&pool.offers) = Offers::default();
        let guard = flush_guard(pool);
        let head = match connection
            .begin(address, offering(request.clone()).build(address)?)
            .await
        {
            Ok(head) => head,
            Err(SendFailure::Unsent(_)) => return Ok(None),
            Err(SendFailure::Failed(error)) => return Err(error),
        };
        DropGuard::dismiss(guard);
        if head.status() == 101 {
            let link = upgrade(connection, head).await;
            let link = link.map_err(|error| HttpError::interrupted(address, error))?;
            return self
                .receive(pool, address, (link, vec![request.body("")]), RPC_IDS.start)
                .await
                .inspect(|_| resume_offers());
        }
        let response = connection
            .finish(address, head, self.inner.limits.response_bytes)
            .await?;
        pool.connections.put(connection);
        if response.is_success() || response.problem().is_some() {
            resume_offers();
        } else if matches!(response.status(), 400..=499 | 501) {
            return Ok(None);
        }
        Ok(Some(response))
    }

    /// Waits for the response on the link, and then puts the link back into `pool`. Returns `None`
    /// if no handler has seen the request.
    async fn receive(
        &self,
        pool: &Pool,
        address: &str,
        pooled: PooledLink,
        id: u32,
    ) -> Result<Option<HttpResponse>, HttpError> {
        let (mut link, heads) = pooled;
        let broken = |error| HttpError::interrupted(address, error);
        let mut is_closing = false;
        let response = loop {
            let frame = link
                .next(self.inner.limits.response_bytes, |_| true)
                .await
                .map_err(broken)?;
            match (frame.kind, frame.id) {
                (Kind::Response, of) if of == id => break link::decode_response(frame.payload),
                (Kind::Refused, 1..) => return Ok(None),
                (Kind::Refused, _) => is_closing = true,
                _ => break None,
            }
        };
        let (head, body) = response
            .ok_or_else(|| broken(link::invalid()))?
            .into_parts();
        if !is_closing {
            pool.links.put((link, heads));
            // While links carry all RPCs, no other code would close the expired HTTP connections.
            pool.connections.close_expired();
        }
        Ok(Some(HttpResponse::new(
            head.status.as_u16(),
            head.headers,
            body,
        )))
    }

    /// Opens a link for forwarded requests. Returns `None` unless the server accepts.
    #[cfg(feature = "tower")]
    pub(crate) async fn shared_link(&self, address: &str) -> Result<Option<Link>, HttpError> {
        let request = offering(HttpRequest::get(link::PATH));
        let deadline = clock::deadline(request.deadline());
        let expect = request.expect();
        let message = request.build(address)?;
        let mut connection = self.connect(address, expect, deadline).await?;
        let upgrading = async {
            let head = connection.begin(address, message).await.ok()?;
            upgrade(connection, head).await.ok()
        };
        Ok(timeout_at(deadline, upgrading).await.ok().flatten())
    }
}

fn offering(request: HttpRequest) -> HttpRequest {
    request
        .header("connection", "upgrade")
        .header("upgrade", link::PROTOCOL)
}

async fn upgrade<B>(connection: Connection, head: hyper::Response<B>) -> io::Result<Link> {
    let upgrading = hyper::upgrade::on(head);
    let upgraded = connection.into_driver().with(upgrading).await;
    upgraded.map(Link::new).map_err(io::Error::other)
}

impl Reusable for PooledLink {
    fn is_usable(&mut self) -> bool {
        self.0.next(0, |_| true).now_or_never().is_none()
    }
}
