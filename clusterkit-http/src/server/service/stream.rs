//! Hands a [`PeerStream`] to its owner, and ends it when its caller loses its credentials.

use std::io;

use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::calls::RECHECK_INTERVAL;
use super::shared::Shared;
use crate::server::message::Request;
use crate::server::usage::Usage;
use crate::stream::{AcceptStream, PeerStream};

/// An upgrade that the server has accepted.
pub(super) struct PendingStream {
    pub(super) upgrade: OnUpgrade,
    pub(super) head: Request,
    pub(super) accept: AcceptStream,
}

/// Holds the slot of the connection until the stream is dropped or must end.
pub(super) async fn serve(
    shared: &Shared,
    pending: Box<PendingStream>,
    usage: &Usage,
) -> io::Result<()> {
    let stream = TokioIo::new(pending.upgrade.await.map_err(io::Error::other)?);
    // The server does not see the messages, so the connection counts as busy.
    let mut in_flight = usage.request(&shared.clock);
    in_flight.begin();
    let (mut admitted, admission) = oneshot::channel();
    (pending.accept)(PeerStream::new(Box::new(stream), Some(admission)));
    let head = pending.head;
    while shared.handler.accept(&head).is_ok() {
        tokio::select! {
            biased;
            () = admitted.closed() => break,
            () = usage.ending().cancelled() => break,
            () = sleep(RECHECK_INTERVAL) => {}
        }
    }
    Ok(())
}
