//! Carries typed calls as single requests, for the JSON routes of nodes whose proxies refuse the
//! upgrade to a connection.
//!
//! The client uses its normal protocol: it gets one end of an in-memory stream, and a function
//! forwards each request that arrives at the other end.

use std::future::{pending, ready};
use std::io;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use clusterkit_base::net::BoxStream;
use clusterkit_core::id::Epoch;
use futures_util::future::{BoxFuture, join};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};

use super::channel::{CallChannel, CallFrame};
use super::message::{CallRefusal, REQUEST_MAX_BYTES, take_route};
use super::service::{CallReplies, CallRequest, CallService};

const BUFFER_BYTES: usize = 64 << 10;

/// Sends a request for one partition to [`run_tunnelled`] on another node, and returns the reply.
type Exchange = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, CallRefusal>> + Send + Sync>;

/// Returns a connection for typed calls, and the future that serves it with `exchange` until it is
/// closed.
pub fn open_tunnel(exchange: Exchange) -> (BoxStream, BoxFuture<'static, ()>) {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let serving = serve(Box::new(far), exchange).map(drop);
    (Box::new(near), serving.boxed())
}

async fn serve(stream: BoxStream, exchange: Exchange) -> io::Result<()> {
    let replies = CallReplies::new(usize::MAX);
    let mut channel = CallChannel::new(stream, Arc::clone(&replies.outbox));
    // The pending future keeps the set from ever being empty, which would end the stream.
    let mut running = FuturesUnordered::from_iter([join(ready(0_u32), pending().boxed())]);
    loop {
        let frame = tokio::select! {
            biased;
            Some((id, reply)) = running.next() => {
                let reply: Result<Bytes, CallRefusal> = reply;
                match reply {
                    Ok(reply) => replies.outbox.push(id, &mut |message| message.put_slice(&reply)),
                    Err(refusal) => replies.refuse(id, &refusal, Epoch::default()),
                }
                continue;
            }
            frame = channel.receive(false) => frame?,
        };
        match frame {
            CallFrame::Message(first, message) => {
                for (index, request) in
                    (0..).zip(by_partition(&message).ok_or(io::ErrorKind::InvalidData)?)
                {
                    running.push(join(ready(first.wrapping_add(index)), exchange(request)));
                }
            }
            CallFrame::Begin(id, length) if length <= REQUEST_MAX_BYTES => {
                channel.accept(id, length)
            }
            CallFrame::Alive => replies.outbox.ping(),
            CallFrame::Begin(..) | CallFrame::Closing => return Ok(()),
        }
    }
}

/// Returns a request for each partition of `message`, so that each has one reply.
fn by_partition(message: &[u8]) -> Option<impl Iterator<Item = Bytes>> {
    let mut calls = message;
    let (_, partitions) = take_route(&mut calls)?;
    let mode = &message[..message.len() - calls.len() - size_of_val(partitions) - size_of::<u32>()];
    Some(partitions.iter().map(move |partition| {
        let mut request = BytesMut::from(mode);
        request.put_u32(1);
        request.put_slice(partition);
        request.put_slice(calls);
        request.freeze()
    }))
}

/// Runs a `request` that has come through a tunnel, and returns its reply. Returns `None` if it is
/// malformed.
pub async fn run_tunnelled(service: &dyn CallService, request: Bytes) -> Option<Bytes> {
    let mut requests = Vec::new();
    CallRequest::decode(0, &request, &mut requests).filter(|()| requests.len() == 1)?;
    let replies = CallReplies::new(usize::MAX);
    service.run(requests, replies.clone()).await;
    replies.outbox.take_only_message()
}
