//! openraft's network layer: sends its RPCs over a
//! [`Transport`](clusterkit_base::transport::Transport).
//!
//! There is one [`Link`] for each member. It looks up the address for each request, so it uses a
//! new address as soon as the member has announced it.
//! [`RaftControlPlane`](crate::RaftControlPlane) receives the requests.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_base::transport::{PeerAddress, RpcKind, TransportError};
use clusterkit_core::id::RaftId;
use clusterkit_core::planted;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::impls::BasicNode;
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RPCTypes, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::time::Instant;

use crate::frames::Framed;
use crate::log::store::LogStore;
use crate::messages::{AppendResponse, SnapshotMessage, VoteMessage};
use crate::options::{DURABLE_TIMEOUT, REQUEST_TIMEOUT, SNAPSHOT_TIMEOUT};
use crate::rpc::grace::Grace;
use crate::rpc::peers::{CallError, Peers};
use crate::rpc::piggyback::Piggyback;
use crate::rpc::terms::Terms;
use crate::types::{LogId, Snapshot, TypeConfig, Vote};

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// The timeout of a request that may have to open its connection, in heartbeat intervals. A round
/// trip may take one interval, and TCP, TLS and the request need one round trip each. The fourth
/// interval is for the handshake's computation.
const CONNECT_INTERVALS: u32 = 4;

/// Creates a [`Link`] to each member.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    peers: Arc<Peers>,
    log: LogStore,
    acks: Arc<Mutex<Acks>>,
    piggyback: Piggyback,
    grace: Arc<Grace>,
    heartbeat: Duration,
}

/// What the members have acknowledged to the leader of `term`.
#[derive(Debug, Default)]
struct Acks {
    term: u64,
    /// For each member, the end of its durable log and the time of its last acknowledgement.
    members: BTreeMap<u64, (Option<LogId>, Instant)>,
}

impl Network {
    pub(crate) fn new(
        peers: Arc<Peers>,
        log: LogStore,
        piggyback: Piggyback,
        grace: Arc<Grace>,
        heartbeat: Duration,
    ) -> Self {
        Self {
            peers,
            log,
            acks: Arc::default(),
            piggyback,
            grace,
            heartbeat,
        }
    }

    /// Returns the timeout of a request that may have to open its connection.
    fn connect_timeout(&self) -> Duration {
        planted!(NoTimeToConnect => return self.heartbeat);
        self.heartbeat * CONNECT_INTERVALS
    }

    fn last_ack(&self, term: u64, member: u64) -> Option<(Option<LogId>, Instant)> {
        let acks = self.lock_acks();
        let ack = acks.members.get(&member).copied();
        ack.filter(|_| acks.term == term)
    }

    fn record_ack(&self, term: u64, member: u64, end: Option<LogId>) {
        self.grace.note_contact();
        let mut acks = self.lock_acks();
        if acks.term < term {
            acks.term = term;
            acks.members.clear();
        }
        if acks.term == term {
            let before = acks.members.get(&member).and_then(|(end, _)| *end);
            acks.members.insert(member, (end.max(before), clock::now()));
        }
    }

    fn lock_acks(&self) -> MutexGuard<'_, Acks> {
        self.acks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            network: self.clone(),
            target,
            address: node.addr.clone(),
            sends_heartbeats: false,
            heartbeat_timeout: self.connect_timeout(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> Link {
        Link {
            sends_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

/// Sends requests to one member.
pub(crate) struct Link {
    network: Network,
    target: u64,
    /// The address in the membership. Used until this node has applied the join of the member.
    address: String,
    sends_heartbeats: bool,
    heartbeat_timeout: Duration,
}

impl Link {
    /// Sends a heartbeat. The next heartbeat waits for this one, so its timeout is only a little
    /// longer than the previous heartbeat took. A timeout closes the connection, so the heartbeat
    /// after a timeout also gets time to connect.
    ///
    /// After a second timeout in a row, heartbeats are further apart than an election timeout.
    /// Otherwise a leader that is too far away to get their responses in time would have no quorum,
    /// but would still keep its followers from electing another leader.
    async fn send_heartbeat(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendResponse> {
        let begun = clock::now();
        let timeout = self.network.grace.extend(self.heartbeat_timeout);
        let response = self.call(RpcKind::Append, rpc, timeout).await;
        let took = clock::now().saturating_duration_since(begun);
        let connect = self.network.connect_timeout();
        let shortest = if response.is_ok() {
            self.network.heartbeat
        } else {
            connect
        };
        planted!(HeartbeatTimeoutIsFixed => let took = Duration::ZERO);
        planted!(NoTimeToConnect => let took = Duration::ZERO);
        self.heartbeat_timeout = (took * 2).clamp(shortest, connect * 2);
        response
    }

    /// Sends entries. Waits longer than [`REQUEST_TIMEOUT`] only while the member acknowledges
    /// heartbeats: then its disk is slow, and the connection is not lost.
    async fn replicate(&self, rpc: &AppendEntriesRequest<TypeConfig>) -> RpcResult<AppendResponse> {
        let silent = async {
            loop {
                let since = clock::now();
                tokio::time::sleep(REQUEST_TIMEOUT).await;
                let ack = self.network.last_ack(rpc.vote.leader_id.term, self.target);
                if ack.is_none_or(|(_, at)| at <= since + REQUEST_TIMEOUT / 2) {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            response = self.call(RpcKind::Append, rpc, DURABLE_TIMEOUT) => response,
            () = silent => {
                let peer = PeerAddress::member(RaftId(self.target), &*self.address);
                let timeout = CallError::Timeout { peer, after: REQUEST_TIMEOUT };
                Err(self.translate(RpcKind::Append, timeout))
            }
        }
    }

    async fn call<Q: Framed + Sync, A: Framed + Terms>(
        &self,
        kind: RpcKind,
        request: &Q,
        limit: Duration,
    ) -> RpcResult<A> {
        let peers = &self.network.peers;
        peers
            .call(
                RaftId(self.target),
                Some(&self.address),
                kind,
                request,
                limit,
            )
            .await
            .map_err(|error| self.translate(kind, error))
    }

    /// Translates `error` for openraft, which backs off if the member is `Unreachable`. Every error
    /// maps to that variant, except a broken connection and a timeout.
    fn translate(&self, kind: RpcKind, error: CallError) -> RPCError<TypeConfig> {
        match error {
            CallError::Timeout { after, .. } => RPCError::Timeout(Timeout {
                action: match kind {
                    RpcKind::Vote => RPCTypes::Vote,
                    RpcKind::PreVote => RPCTypes::PreVote,
                    RpcKind::Snapshot => RPCTypes::InstallSnapshot,
                    RpcKind::TransferLeader => RPCTypes::TransferLeader,
                    _ => RPCTypes::AppendEntries,
                },
                id: self.network.peers.this().0,
                target: self.target,
                timeout: after,
            }),
            CallError::Transport(error @ TransportError::Interrupted { .. }) => {
                RPCError::Network(NetworkError::new(&error))
            }
            CallError::Transport(error) => {
                if let TransportError::Refused { .. } = error {
                    tracing::warn!(%kind, %error, "a peer refused a Raft request from this member");
                }
                RPCError::Unreachable(Unreachable::new(&error))
            }
            error @ (CallError::Malformed { .. } | CallError::Term { .. }) => {
                tracing::warn!(%kind, %error, "invalid Raft response from a peer");
                RPCError::Unreachable(Unreachable::new(&error))
            }
        }
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let term = rpc.vote.leader_id.term;
        let prev = rpc.prev_log_id;
        let last = rpc.last_log_id();
        let acked = self.network.last_ack(term, self.target);
        let acked = acked.and_then(|(end, _)| end);
        let response = if self.sends_heartbeats {
            self.send_heartbeat(&rpc).await
        } else {
            self.replicate(&rpc).await
        };
        planted!(QuorumOffByOne if response.is_err() => return Ok(Ok(last)));
        let response = response?;
        match (&response, acked) {
            (AppendResponse::Success, _) => self.network.record_ack(term, self.target, last),
            // The member has lost entries that it had acknowledged. It must not catch up as if
            // nothing had happened, because it may have lost votes and data too.
            (AppendResponse::Conflict, Some(acked)) if prev <= Some(acked) => {
                self.call::<_, ()>(RpcKind::Reverted, &acked, REQUEST_TIMEOUT)
                    .await?;
                return Err(withheld("the member has lost acknowledged entries"));
            }
            _ => {}
        }
        let result = response.result(prev, last);
        result.ok_or_else(|| withheld("the response does not match the request"))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let requests = Box::pin(self.network.piggyback.clone().coalesce(requests));
        stream_append_sequential(self, requests, option)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.call(RpcKind::Vote, &VoteMessage::new(&rpc), DURABLE_TIMEOUT)
            .await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let Network { log, grace, .. } = &self.network;
        if !log.backoff().may_campaign() || log.fsyncs().is_stalled() || grace.excuses_silence() {
            return Err(withheld("elections back off"));
        }
        // The timeout is generous, because the only other voter may have a slow network.
        let timeout = grace.extend(option.hard_ttl().max(self.network.connect_timeout() * 2));
        self.call(RpcKind::PreVote, &VoteMessage::new(&rpc), timeout)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let message = SnapshotMessage { vote, snapshot };
        tokio::select! {
            answer = self.call(RpcKind::Snapshot, &message, SNAPSHOT_TIMEOUT) => Ok(answer?),
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        self.call(RpcKind::TransferLeader, &rpc, REQUEST_TIMEOUT)
            .await
    }
}

/// Returns the error for a request or response that openraft must treat as lost.
fn withheld(reason: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&io::Error::other(reason)))
}
