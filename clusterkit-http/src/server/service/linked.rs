//! Serves a [`Link`]. The handler judges and answers each message as a request of its own, within the same limits.

use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::pin;

use futures_util::FutureExt;
use hyper::upgrade::OnUpgrade;
use tokio::time::timeout;

use super::{BODY_LIMIT, REFUSED_LIMIT, Shared};
use crate::link::Link;
use crate::server::message::{Content, Request, Response};
use crate::server::places::Usage;

/// A link that the server has agreed to. It begins when hyper has sent the answer.
pub(super) struct Agreed {
    pub(super) head: Request,
    pub(super) upgrade: OnUpgrade,
}

impl Shared {
    /// Answers the messages on a link until the connection ends.
    pub(super) async fn serve_link(&self, agreed: Agreed, usage: &Usage) -> io::Result<()> {
        let Agreed { head, upgrade } = agreed;
        let mut link = Link::new(upgrade.await.map_err(io::Error::other)?);
        let mut ending = pin!(usage.ending().cancelled());
        loop {
            let (_, length) = tokio::select! {
                biased;
                () = &mut ending => return Ok(()),
                read = timeout(self.limits.header_read_timeout, link.read_head()) => read??,
            };
            let mut running = usage.request(&self.clock);
            // The caller may have been removed from the cluster since its last message.
            let refusal = match self.handler.accept(&head) {
                Ok(limit) => (length > limit).then(|| self.too_large(limit)),
                Err(refusal) => Some(*refusal),
            };
            if let Some(refusal) = refusal {
                send(&mut link, refusal).await?;
                // The sender reads the answer only after it has sent its message.
                return timeout(REFUSED_LIMIT, link.skip(length)).await?.map(drop);
            }
            let mut share = self.budget.share(head.caller.address.ip());
            let mut request = head.clone();
            request.body = tokio::select! {
                biased;
                read = timeout(BODY_LIMIT, link.read_body(length, |bytes| share.grow(bytes))) => read??,
                () = &mut ending => return Ok(()),
            };
            running.begin();
            let answer = tokio::select! {
                biased;
                answer = AssertUnwindSafe(self.handler.handle(request)).catch_unwind() => answer,
                () = link.broken() => return Ok(()),
            };
            let answer = answer.unwrap_or_else(|_| self.panicked(head.caller.address, head.method));
            send(&mut link, answer).await?;
        }
    }
}

async fn send(link: &mut Link, answer: Response) -> io::Result<()> {
    match answer.content {
        Content::Whole(body) => link.write(answer.status, &body).await,
        _ => Err(io::Error::other("a link cannot carry a stream")),
    }
}
