//! An in-process [`Transport`] for tests, with fault injection.
//!
//! Members register their handler under an address. A test can cut the links between addresses, or
//! make them lose requests or replies. This module uses no clock and no random numbers. The
//! transport over real sockets is in `clusterkit-http`.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{
    PeerAddress, PeerError, PeerHandler, RpcKind, Transport, TransportError,
};
use clusterkit_core::security::Proof;

/// A fault of a link, in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkFault {
    /// No connection can be made.
    Cut,
    /// Requests are lost: the peer never receives them, and the sender waits.
    LoseRequests,
    /// Replies are lost: the peer acts on the request, and the sender waits.
    LoseReplies,
}

/// A network of members within this process.
#[derive(Clone, Default)]
pub struct ChannelNetwork {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    handlers: BTreeMap<String, Arc<dyn PeerHandler>>,
    faults: BTreeMap<(String, String), LinkFault>,
}

impl ChannelNetwork {
    /// Returns a network without members and faults.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the sending end of the member at `address`.
    pub fn transport(&self, address: impl Into<String>) -> ChannelTransport {
        ChannelTransport {
            network: self.clone(),
            address: address.into(),
        }
    }

    /// Registers `handler` at `address`. Replaces an earlier handler.
    pub fn listen(&self, address: impl Into<String>, handler: Arc<dyn PeerHandler>) {
        self.lock().handlers.insert(address.into(), handler);
    }

    /// Removes the handler at `address`. Requests to this address then fail.
    pub fn hang_up(&self, address: &str) {
        self.lock().handlers.remove(address);
    }

    /// Breaks the link from `from` to `to`. Does not change the other direction.
    pub fn break_link(&self, from: &str, to: &str, fault: LinkFault) {
        self.lock()
            .faults
            .insert((from.to_string(), to.to_string()), fault);
    }

    /// Cuts every link between the addresses of `one` and those of `other`, both ways.
    pub fn partition(&self, one: &[&str], other: &[&str]) {
        for a in one {
            for b in other {
                self.break_link(a, b, LinkFault::Cut);
                self.break_link(b, a, LinkFault::Cut);
            }
        }
    }

    /// Repairs every link.
    pub fn heal(&self) {
        self.lock().faults.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for ChannelNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        f.debug_struct("ChannelNetwork")
            .field("addresses", &inner.handlers.keys().collect::<Vec<_>>())
            .field("faults", &inner.faults)
            .finish()
    }
}

/// The sending end of one member of a [`ChannelNetwork`].
#[derive(Clone, Debug)]
pub struct ChannelTransport {
    network: ChannelNetwork,
    address: String,
}

#[async_trait]
impl Transport for ChannelTransport {
    async fn send(
        &self,
        to: &PeerAddress,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, TransportError> {
        let link = (self.address.clone(), to.address.clone());
        let (handler, fault) = {
            let inner = self.network.lock();
            (
                inner.handlers.get(&to.address).cloned(),
                inner.faults.get(&link).copied(),
            )
        };
        let unreachable = || TransportError::Unreachable {
            peer: to.clone(),
            source: Box::new(io::Error::from(io::ErrorKind::ConnectionRefused)),
        };
        match fault {
            Some(LinkFault::Cut) => return Err(unreachable()),
            Some(LinkFault::LoseRequests) => return std::future::pending().await,
            Some(LinkFault::LoseReplies) | None => {}
        }
        let handler = handler.ok_or_else(unreachable)?;
        let answer = handler.handle(&Proof::Plain, kind, body).await;
        // A long poll may have been waiting since before the link was cut. It is read-only, so it
        // can safely fail as unreachable.
        let is_cut = self.network.lock().faults.get(&link) == Some(&LinkFault::Cut);
        if is_cut && kind == RpcKind::Follow {
            return Err(unreachable());
        }
        if fault == Some(LinkFault::LoseReplies) {
            return std::future::pending().await;
        }
        answer.map_err(|error: PeerError| TransportError::from_peer(to.clone(), error))
    }
}
