//! Sends requests to other members, and checks the requests that arrive.
//!
//! The envelope of every Raft request contains the cluster, the sender and the receiver, each with
//! the id of its data directory. A member handles only requests that are addressed to it. So a
//! member that lost its disk and returned empty under its old id can neither vote nor acknowledge
//! entries. If it could, committed entries could be lost. The transport delivers the bytes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::codec::CodecError;
use clusterkit_base::transport::{PeerAddress, PeerError, RpcKind, Transport, TransportError};
use clusterkit_base::views::ViewCell;
use clusterkit_core::id::{ClusterId, DiskId, RaftId};
use clusterkit_core::security::Proof;
use clusterkit_core::state::ClusterState;

use crate::frames::{self, EnvelopeV1, Framed, codec};
use crate::options::RaftOptions;
use crate::rpc::terms::{self, TermLeap, Terms};

/// The id of a peer of which only the address is known: any node may respond there.
pub(crate) const ANY_NODE: RaftId = RaftId(0);

/// Sends the requests of this member, and checks the requests of other members.
#[derive(Debug)]
pub(crate) struct Peers {
    cluster: ClusterId,
    this: RaftId,
    disk: DiskId,
    transport: Arc<dyn Transport>,
    view: Arc<ViewCell>,
}

/// Why a request to a member got no usable response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Transport(TransportError),
    #[error("{peer} did not respond within {after:?}")]
    Timeout { peer: PeerAddress, after: Duration },
    #[error("{peer} sent a malformed response: {detail}")]
    Malformed { peer: PeerAddress, detail: String },
    #[error("the response from {peer} is rejected: {leap}")]
    Term { peer: PeerAddress, leap: TermLeap },
}

impl Peers {
    pub(crate) fn new(
        options: &RaftOptions,
        transport: Arc<dyn Transport>,
        view: Arc<ViewCell>,
    ) -> Self {
        Self {
            cluster: options.cluster,
            this: options.raft_id,
            disk: options.disk,
            transport,
            view,
        }
    }

    pub(crate) const fn this(&self) -> RaftId {
        self.this
    }

    /// Sends `body` to the member `to` and waits at most `limit` for the response.
    ///
    /// Uses the address that the member announced last. If this node has not applied the join of
    /// the member yet, uses `known_address`. If `to` is [`ANY_NODE`], any node at that address may
    /// respond.
    pub(crate) async fn call<Q: Framed + Sync, A: Framed + Terms>(
        &self,
        to: RaftId,
        known_address: Option<&str>,
        kind: RpcKind,
        body: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        let view = self.view.current();
        let record = view.state.node(to);
        let address = record
            .map(|node| node.peer_address())
            .or(known_address)
            .unwrap_or_default();
        let peer = match to {
            ANY_NODE => PeerAddress::seed(address),
            _ => PeerAddress::member(to, address),
        };
        let envelope = EnvelopeV1 {
            cluster: *self.cluster.as_bytes(),
            from: self.this,
            from_disk: *self.disk.as_bytes(),
            to,
            to_disk: record.map(|node| *node.disk.as_bytes()),
            body: body.to_frame(),
        };
        drop(view);
        let unreadable = |peer: &PeerAddress, error: CodecError| CallError::Malformed {
            peer: peer.clone(),
            detail: error.to_string(),
        };
        let request = codec::encode_frame(kind.as_str(), &envelope)
            .map_err(|error| unreadable(&peer, error))?;
        let sent = self.transport.send(&peer, kind, Bytes::from(request));
        match tokio::time::timeout(limit, sent).await {
            Ok(Ok(answer)) => {
                let answer = frames::decode(kind.as_str(), &answer)
                    .map_err(|error| unreadable(&peer, error))?;
                match terms::check(&answer, self.known_term()) {
                    Ok(()) => Ok(answer),
                    Err(leap) => Err(CallError::Term { peer, leap }),
                }
            }
            Ok(Err(error)) => Err(CallError::Transport(error)),
            Err(_) => Err(CallError::Timeout { peer, after: limit }),
        }
    }

    /// Checks and decodes a request of kind `kind`. Returns the sender and the body. A sender that
    /// has left the cluster is refused unless `takes_part` returns `true` for it.
    pub(crate) fn receive<Q: Framed + Terms>(
        &self,
        kind: RpcKind,
        proof: &Proof,
        request: &[u8],
        takes_part: impl Fn(RaftId) -> bool,
    ) -> Result<(RaftId, Q), PeerError> {
        let malformed = |detail: String| PeerError::Malformed { kind, detail };
        let envelope: EnvelopeV1<Q::Frame> = codec::decode_frame(kind.as_str(), request)
            .map_err(|error| malformed(error.to_string()))?;
        let only_reads = matches!(
            kind,
            RpcKind::Follow | RpcKind::FollowSnapshot | RpcKind::ReadBarrier
        );
        if envelope.to == ANY_NODE && !only_reads {
            let reason = format!("the `{kind}` request does not name its receiver");
            return Err(PeerError::Refused { reason });
        }
        if !proof.speaks_for(envelope.from, &self.view.current().state) {
            let reason = format!("the sender is not member {}", envelope.from);
            return Err(PeerError::Refused { reason });
        }
        self.admit(&envelope, takes_part)
            .map_err(|reason| PeerError::Refused { reason })?;
        let body = Q::from_frame(envelope.body).map_err(|error| malformed(error.to_string()))?;
        if let Err(leap) = terms::check(&body, self.known_term()) {
            let reason = format!("`{kind}` of member {}: {leap}", envelope.from);
            tracing::warn!(%reason, "refused a request: its term would make further elections \
                impossible");
            return Err(PeerError::Refused { reason });
        }
        Ok((envelope.from, body))
    }

    /// Returns the highest term that this member knows.
    fn known_term(&self) -> u64 {
        self.view.current().leadership.term
    }

    fn admit<Q>(
        &self,
        envelope: &EnvelopeV1<Q>,
        takes_part: impl Fn(RaftId) -> bool,
    ) -> Result<(), String> {
        let cluster = ClusterId::from_bytes(envelope.cluster);
        if cluster != self.cluster {
            return Err(format!(
                "this is cluster {}, the request is for {cluster}",
                self.cluster
            ));
        }
        if envelope.to != self.this && envelope.to != ANY_NODE {
            return Err(format!(
                "this is member {}, the request is for {}",
                self.this, envelope.to
            ));
        }
        if let Some(disk) = envelope.to_disk
            && disk != *self.disk.as_bytes()
        {
            return Err(format!(
                "member {} is on data directory {}, the request is for {}",
                self.this,
                self.disk,
                DiskId::from_bytes(disk)
            ));
        }
        admit_sender(
            &self.view.current().state,
            envelope.from,
            DiskId::from_bytes(envelope.from_disk),
            takes_part,
        )
    }

    pub(crate) fn respond<A: Framed>(kind: RpcKind, answer: &A) -> Result<Bytes, PeerError> {
        match frames::encode(kind.as_str(), answer) {
            Ok(bytes) => Ok(Bytes::from(bytes)),
            Err(error) => Err(PeerError::Unavailable {
                detail: error.to_string(),
            }),
        }
    }
}

/// Refuses a member that has left, and a member with another data directory than the one it joined
/// with.
fn admit_sender(
    state: &ClusterState,
    from: RaftId,
    disk: DiskId,
    takes_part: impl Fn(RaftId) -> bool,
) -> Result<(), String> {
    match state.node_record(from) {
        Some(node) if node.disk != disk => Err(format!(
            "member {from} joined with data directory {}, not {disk}: it must join as a new node",
            node.disk
        )),
        Some(_) if state.node(from).is_none() && !takes_part(from) => {
            Err(format!("member {from} has left"))
        }
        None if from.0 < state.generation() => Err(format!(
            "the cluster recovered from quorum loss without member {from}"
        )),
        _ => Ok(()),
    }
}
