//! [`Node`]: both ends of the transport under test. `receiver.rs` has the receiving end.

use std::fmt::Display;

use bytes::Bytes;
use clusterkit_base::net::TcpNetwork;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport, TransportError};
use clusterkit_core::id::RaftId;
use clusterkit_core::text::describe;
use clusterkit_http::transport::PeerTransport;

use super::receiver::{CLUSTER, Receiver, echo};
use crate::config::options::validate::check_peer_transport;
use crate::member::peer_addresses::Routes;

/// How many bytes of a body a violation shows. These first bytes name the receiver, the kind and
/// the request.
const SHOWN_BYTES: usize = 40;

/// The result of one check: what was found, if it has failed.
pub(super) type Checked = Result<(), String>;

pub(super) struct Node {
    pub(super) member: RaftId,
    pub(super) address: String,
    pub(super) routes: Routes,
    pub(super) receiver: Receiver,
}

impl Node {
    pub(super) async fn start(
        transport: PeerTransport,
        member: RaftId,
        address: &str,
    ) -> Result<Self, String> {
        check_peer_transport(&transport, false).map_err(|error| error.to_string())?;
        let receiver = Receiver::start(&transport, member, address).await?;
        let routes = Routes::new(&transport, &TcpNetwork::shared());
        routes.identify(CLUSTER, member);
        Ok(Self {
            member,
            address: address.into(),
            routes,
            receiver,
        })
    }

    pub(super) fn peer_address(&self) -> PeerAddress {
        PeerAddress::member(self.member, &self.address)
    }

    pub(super) const fn to<'a>(&'a self, to: &'a Self) -> Pair<'a> {
        Pair { from: self, to }
    }
}

/// The sender and the receiver of requests.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    pub(super) from: &'a Node,
    pub(super) to: &'a Node,
}

impl Pair<'_> {
    pub(super) async fn send(self, kind: RpcKind, body: Bytes) -> Result<Bytes, TransportError> {
        let to = match kind {
            RpcKind::Join | RpcKind::Identify => PeerAddress::seed(&self.to.address),
            _ => self.to.peer_address(),
        };
        self.from.routes.send(&to, kind, body).await
    }

    /// Sends `body`, and compares the response with its [`echo`].
    pub(super) async fn round_trip(self, kind: RpcKind, body: Bytes) -> Checked {
        let from = self.from.member;
        let expected = echo(self.to.member, kind, &body);
        match self.send(kind, body).await {
            Ok(response) if response == expected => Ok(()),
            other => {
                let request = format!(
                    "`{kind}` of member {from} expected {}, but",
                    show(&expected)
                );
                Err(found(request, &other))
            }
        }
    }

    /// Makes a round trip with a stalling `body`, which the receiver holds until `meanwhile` has
    /// ended.
    pub(super) async fn hold(
        self,
        kind: RpcKind,
        body: Bytes,
        meanwhile: impl Future<Output = Checked>,
    ) -> Checked {
        let release = async {
            self.to.receiver.received(kind, &body).await;
            meanwhile.await?;
            self.to.receiver.release(&body);
            Ok(())
        };
        tokio::try_join!(self.round_trip(kind, body.clone()), release).map(drop)
    }

    /// Sends a stalling `body`, and drops the call when the receiver has it.
    pub(super) async fn cancel(self, kind: RpcKind, body: &Bytes) -> Checked {
        tokio::select! {
            result = self.send(kind, body.clone()) => Err(found(format_args!("a stalled \
                `{kind}`"), &result)),
            () = self.to.receiver.received(kind, body) => Ok(()),
        }
    }
}

/// Describes the unexpected `result` of `request`.
pub(super) fn found(request: impl Display, result: &Result<Bytes, TransportError>) -> String {
    match result {
        Ok(body) => format!("{request} got {}", show(body)),
        Err(error) => format!("{request} ended with: {}", describe(error)),
    }
}

fn show(body: &Bytes) -> String {
    let head = body.slice(..body.len().min(SHOWN_BYTES));
    format!("{} bytes starting with {head:?}", body.len())
}
