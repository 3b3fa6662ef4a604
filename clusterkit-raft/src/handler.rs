//! Handles the Raft RPCs that arrive. `peers.rs` validates them, and `network.rs` sends them.

use bytes::Bytes;
use clusterkit_base::transport::{PeerError, RpcKind};
use clusterkit_core::id::RaftId;
use clusterkit_core::planted;
use clusterkit_core::security::Proof;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest};

use crate::member::shared::Local;
use crate::messages::{FollowRequest, SnapshotMessage, VoteMessage};
use crate::options::REQUEST_TIMEOUT;
use crate::rpc::peers::Peers;
use crate::types::{CommandBytes, LogId, TypeConfig};

impl Local {
    /// Handles a request from a peer. Only kinds for which [`RpcKind::is_raft`] returns `true` are
    /// accepted.
    ///
    /// # Errors
    /// - [`PeerError::Refused`] if the sender belongs to another cluster, has left or has lost its
    ///   disk, or if the request is for another member;
    /// - [`PeerError::Malformed`] if this member cannot read the kind or the body;
    /// - [`PeerError::Unavailable`] if this member has stopped.
    ///
    /// # Cancel safety
    /// If the future is dropped, the request may still have been carried out.
    pub(crate) async fn handle_peer(
        &self,
        proof: &Proof,
        kind: RpcKind,
        body: Bytes,
    ) -> Result<Bytes, PeerError> {
        let raft = &self.raft;
        let peers = &self.peers;
        // A node that was removed from the cluster state remains a Raft member until the leader
        // removes it there. Until then this member accepts its requests: the removed node may be
        // that leader, or its vote may be needed to commit the change.
        let takes_part = |id: RaftId| {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            membership.get_node(&id.0).is_some()
        };
        if let Some(detail) = self.reverted.borrow().clone() {
            return Err(PeerError::Unavailable { detail });
        }
        match kind {
            RpcKind::Append => {
                let (_, request) = peers
                    .receive::<AppendEntriesRequest<TypeConfig>>(kind, proof, &body, takes_part)?;
                planted!(ApplyUncommitted => let request = AppendEntriesRequest {
                    leader_commit: request.entries.last().map(|entry| entry.log_id)
                        .or(request.leader_commit),
                    ..request
                });
                Peers::respond(kind, &self.append(request).await?)
            }
            RpcKind::Reverted => {
                let (_, acked): (_, LogId) = peers.receive(kind, proof, &body, takes_part)?;
                self.report_reversion(format!(
                    "this node's Raft log has reverted: it lost entry {}, which it had \
                     acknowledged",
                    acked.index()
                ));
                Peers::respond(kind, &())
            }
            RpcKind::Vote => {
                let (_, message): (_, VoteMessage) =
                    peers.receive(kind, proof, &body, takes_part)?;
                // The vote in the metrics lags behind until it is durable.
                let ours = raft.with_raft_state(|state| *state.vote_ref()).await;
                let request = message.request(ours.map_err(unavailable)?);
                let answer = raft.vote(request).await.map_err(unavailable)?;
                Peers::respond(kind, &answer)
            }
            RpcKind::PreVote => {
                let (_, message): (_, VoteMessage) =
                    peers.receive(kind, proof, &body, takes_part)?;
                self.check_pre_vote()?;
                let request = VoteRequest::new(message.vote, message.last_log_id);
                let answer = raft.pre_vote(request).await.map_err(unavailable)?;
                Peers::respond(kind, &answer)
            }
            RpcKind::Snapshot => {
                let (_, message): (_, SnapshotMessage) =
                    peers.receive(kind, proof, &body, takes_part)?;
                self.check_snapshot(&message).await?;
                let answer = raft
                    .install_full_snapshot(message.vote, message.snapshot)
                    .await
                    .map_err(unavailable)?;
                self.hear();
                Peers::respond(kind, &answer)
            }
            RpcKind::TransferLeader => {
                let (_, request) = peers.receive(kind, proof, &body, takes_part)?;
                let answer = raft
                    .handle_transfer_leader(request)
                    .await
                    .map_err(unavailable)?;
                Peers::respond(kind, &answer)
            }
            RpcKind::Propose => {
                let (_, command): (_, CommandBytes) =
                    peers.receive(kind, proof, &body, |_| false)?;
                let limit = self.options.propose_timeout;
                self.piggyback.note_forwarded();
                Peers::respond(kind, &self.propose_here(command, None, limit).await)
            }
            RpcKind::ReadBarrier => {
                let (_, ()) = peers.receive(kind, proof, &body, |_| false)?;
                self.piggyback.note_forwarded();
                Peers::respond(kind, &self.read_index_within(REQUEST_TIMEOUT).await)
            }
            // In an unsecured cluster a removed node may follow the log too, and so learns that it
            // was removed. A secured cluster rejects such a request before it gets here, and tells
            // the node about its removal in the responses to its heartbeats.
            RpcKind::Follow => {
                let (from, request): (_, FollowRequest) =
                    peers.receive(kind, proof, &body, |_| true)?;
                Peers::respond(kind, &self.relay(from, request).await?)
            }
            RpcKind::FollowSnapshot => {
                let (_, ()) = peers.receive(kind, proof, &body, |_| true)?;
                Peers::respond(kind, &self.relay_snapshot().await?)
            }
            _ => Err(PeerError::Malformed {
                kind,
                detail: String::from("the control plane does not handle this kind of request"),
            }),
        }
    }
}

fn unavailable(error: impl std::error::Error) -> PeerError {
    PeerError::Unavailable {
        detail: error.to_string(),
    }
}
