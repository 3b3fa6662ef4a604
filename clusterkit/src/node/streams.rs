//! Opens and accepts a [`MemberStream`]: the stream between two members, on which
//! `clusterkit-replica` sends entries and their acknowledgements. `clusterkit_http::stream` has its
//! framing.
//!
//! The member with the lower id opens it. The other member sends on a connection that it has not
//! dialled, so it accepts a stream only from the process that the cluster state names. A stale
//! process with the same id must not acknowledge entries.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::transport::{PeerAddress, RpcKind};
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_core::level::ATOMIC_ENTRIES;
use clusterkit_http::server::Request;
use clusterkit_http::stream::{AcceptStream, PeerStream};
use clusterkit_http::transport::PEER_PATH;

use crate::config::handlers::MemberStream;
use crate::member::codec::{decode, encode, read_message, write_message};
use crate::member::local::Phase;
use crate::node::handle::NodeHandle;
use crate::node::inner::Inner;

/// The protocol of the message that offers a stream. Its content is the sender's incarnation.
const PROTOCOL: &str = "clusterkit-stream";

/// The feature level from which every member accepts streams.
const LEVEL: u32 = ATOMIC_ENTRIES;

/// How long opening a stream may take. RPCs carry the messages meanwhile.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Returns whether this node may have a stream with the process `incarnation` of `peer`.
    fn may_stream(&self, peer: RaftId, incarnation: Incarnation) -> bool {
        let is_current = || {
            let view = self.raft.control().views().load();
            let node = view.state.node(peer);
            node.is_some_and(|node| node.incarnation == incarnation)
        };
        self.local.phase() == Phase::Member && is_current() && self.relays.get(peer).is_none()
    }

    /// Returns the receiver of the stream that the authorised `request` offers, if this node takes
    /// it.
    pub(crate) fn takes_stream(&self, request: &Request) -> Option<AcceptStream> {
        let accept = Arc::clone(self.settings.answerers.streams.as_ref()?);
        let (peer, protocol, content) = read_message(request.body()).ok()?;
        let incarnation = decode(RpcKind::Program, &content).ok()?;
        let is_taken = request.path().strip_prefix(PEER_PATH) == Some(RpcKind::Program.as_str())
            && protocol == PROTOCOL
            && self.transport.has_streams()
            && self.may_stream(peer, incarnation)
            && request.caller().proof.speaks_for(peer, &self.view().state);
        if !is_taken {
            return None;
        }
        Some(Box::new(move |messages: PeerStream| {
            accept(MemberStream {
                peer,
                incarnation,
                messages,
            });
        }))
    }
}

impl NodeHandle {
    /// Returns whether it is for this node to open the stream with `peer`.
    #[must_use]
    pub fn opens_stream_to(&self, peer: RaftId) -> bool {
        let inner = &self.node().inner;
        let state = &inner.view().state;
        inner.transport.has_streams()
            && inner.local.raft_id().is_some_and(|me| me < peer)
            && state.node(peer).is_some()
            && state.feature_level() >= LEVEL
    }

    /// Opens the stream with `peer`. Returns `None` if that is not possible now.
    pub async fn open_stream(&self, peer: RaftId) -> Option<MemberStream> {
        let inner = &self.node().inner;
        let node = inner.view().state.node(peer).cloned()?;
        let incarnation = node.incarnation;
        if !inner.may_stream(peer, incarnation) {
            return None;
        }
        let own = encode(RpcKind::Program, &self.node().incarnation());
        let offer = write_message(inner.local.raft_id()?, PROTOCOL, &own);
        let to = PeerAddress::member(peer, node.peer_address());
        let opening = inner.transport.open_stream(&to, offer, OPEN_TIMEOUT);
        Some(MemberStream {
            peer,
            incarnation,
            messages: opening.await?,
        })
    }

    /// Returns whether `stream` may still be used: both processes are members, and need no relay.
    #[must_use]
    pub fn is_current(&self, stream: &MemberStream) -> bool {
        let inner = &self.node().inner;
        inner.may_stream(stream.peer, stream.incarnation)
    }

    /// Records that a request on the stream with `peer` has waited for `waited`. A long wait starts
    /// the search for a relay, as it does for an RPC.
    pub fn record_stream_wait(&self, peer: RaftId, waited: Duration) {
        self.node().inner.relays.suspect_after(peer, waited);
    }

    /// Counts `bytes` that were sent or received on a stream.
    pub fn record_stream_bytes(&self, bytes: usize) {
        self.node().inner.delays.count_bytes(bytes);
    }
}
