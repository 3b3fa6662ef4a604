//! Serves a [`Link`]. The handler authorises and handles each message as a separate request, within the same limits.

use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use futures_util::FutureExt;
use hyper::upgrade::OnUpgrade;
use tokio::time::timeout;

use super::shared::{BODY_TIMEOUT, REJECTED_BODY_TIMEOUT, Shared};
use crate::link::Link;
use crate::server::message::{Content, Request, Response};
use crate::server::usage::Usage;

/// A link upgrade that the server has accepted. The link starts once hyper has sent the response.
pub(super) struct PendingLink {
    pub(super) head: Request,
    pub(super) upgrade: OnUpgrade,
}

impl Shared {
    /// Serves the messages on a link until the connection closes.
    pub(super) async fn serve_link(&self, pending: PendingLink, usage: &Usage) -> io::Result<()> {
        let PendingLink { head, upgrade } = pending;
        let mut link = Link::new(upgrade.await.map_err(io::Error::other)?);
        let mut ending = pin!(usage.ending().cancelled());
        loop {
            let (_, length) = tokio::select! {
                biased;
                () = &mut ending => return Ok(()),
                read = timeout(self.limits.header_read_timeout, link.read_head()) => read??,
            };
            let mut in_flight = usage.request(&self.clock);
            // The caller may have been removed from the cluster since its last message.
            let refusal = match self.handler.accept(&head) {
                Ok(limit) => (length > limit).then(|| self.too_large(&head, limit)),
                Err(refusal) => Some(*refusal),
            };
            if let Some(refusal) = refusal {
                send(&mut link, refusal).await?;
                // The sender reads the response only after it has sent its message.
                return timeout(REJECTED_BODY_TIMEOUT, link.skip(length))
                    .await?
                    .map(drop);
            }
            let mut share = self.budget.share(head.caller.address.ip());
            let mut request = head.clone();
            request.body = tokio::select! {
                biased;
                read = timeout(BODY_TIMEOUT, link.read_body(length, |bytes| share.grow(bytes))) => read??,
                () = &mut ending => return Ok(()),
            };
            in_flight.begin();
            let response = tokio::select! {
                biased;
                response = AssertUnwindSafe(self.handler.handle(request)).catch_unwind() => response,
                () = link.broken() => return Ok(()),
            };
            let response =
                response.unwrap_or_else(|_| self.panicked(head.caller.address, head.method));
            send(&mut link, response).await?;
        }
    }
}

async fn send(link: &mut Link, response: Response) -> io::Result<()> {
    match response.content {
        Content::Whole(body) => link.write(response.status, &body).await,
        _ => Err(io::Error::other("a link cannot carry a stream")),
    }
}
