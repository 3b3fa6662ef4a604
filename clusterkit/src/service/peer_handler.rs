//! Dispatches the requests of peers to Raft, discovery, security, the application, or the member in
//! `driver/mod.rs`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_base::transport::{PeerError, PeerHandler, RpcKind};
use clusterkit_core::hooks::HookKind;
use clusterkit_core::id::{NodeId, RaftId};
use clusterkit_core::level::FLOOR;
use clusterkit_core::member::joining::{Greeting, SearchState};
use clusterkit_core::member::message::{
    Heartbeat, HeartbeatReply, JoinReply, JoinRequest, Refusal,
};
use clusterkit_core::member::{PeerReply, PeerRequest};
use clusterkit_core::notice::Notice;
use clusterkit_core::security::{Principal, Proof};

use crate::member::codec::{decode, encode, read_message, unavailable};
use crate::member::control::Control;
use crate::member::local::Phase;
use crate::member::takeover;
use crate::member::versions::{JoinVersions, check_versions};
use crate::node::inner::Inner;
use crate::peers::relays::{self, RelayRequest};
use crate::peers::{clocks, slow_nodes};
use crate::planning::balancer;
use crate::rt::runtime::run_on;

/// The usual delay before a supervisor restarts a node that was refused.
const RESTART_BACKOFF: Duration = Duration::from_secs(5);

/// Handles the requests of peers.
#[derive(Debug)]
pub(crate) struct Peers(pub(crate) Arc<Inner>);

#[async_trait]
impl PeerHandler for Peers {
    async fn handle(&self, proof: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        match kind {
            RpcKind::Identify => {
                let request = if body.is_empty() {
                    None
                } else {
                    Some(decode(kind, &body)?)
                };
                // Only a node on Raft searches for its cluster. If this cluster on another control
                // plane did not refuse it, it would join and then wait for a Raft log.
                let searches =
                    |greeting: &Greeting| matches!(greeting.standing, SearchState::Looking { .. });
                if self.0.settings.engine.is_some() && request.as_ref().is_some_and(searches) {
                    return Err(self.not_on_raft());
                }
                let trusted = request
                    .as_ref()
                    .filter(|greeting| self.trusts(proof, greeting));
                if let Some(request) = trusted {
                    self.0.discovery.handle_greeting(request).await;
                }
                let mut response = self.0.discovery.greeting(None, request.as_ref());
                if let Some(request) = &request {
                    self.0
                        .discovery
                        .name_logged_process(&mut response, &request.from);
                    response.disowns = self.0.discovery.disowns(request);
                    if self.holds_join_token(proof) {
                        self.0.discovery.check_second_cluster(request);
                    }
                }
                Ok(encode(kind, &response))
            }
            RpcKind::Heartbeat => {
                let heartbeat: Heartbeat = decode(kind, &body)?;
                self.check_sender(proof, heartbeat.node)?;
                self.check_sender(proof, heartbeat.lease.node)?;
                let heartbeat = PeerRequest::Heartbeat(Box::new(heartbeat));
                match self.0.member.request(heartbeat).await {
                    Some(PeerReply::Heartbeat(reply)) => Ok(encode(kind, &reply)),
                    Some(_) => Ok(encode(kind, &HeartbeatReply::NotLeader)),
                    None => Err(unavailable("this node cannot accept heartbeats")),
                }
            }
            RpcKind::Probe => {
                // With a stalled disk, this node may not learn of a new leader. The new leader must
                // be free to mark this node down.
                if self.0.health.borrow().raft_stalled {
                    return Err(unavailable("the disk of this node is stalled"));
                }
                // The same holds while the external log is unavailable.
                if let Some(outage) = self.0.raft.try_control().and_then(Control::outage) {
                    return Err(unavailable(&outage));
                }
                let probe = PeerRequest::Probe(decode(kind, &body)?);
                match self.0.member.request(probe).await {
                    Some(PeerReply::Probe(reply)) => Ok(encode(kind, &reply)),
                    Some(PeerReply::Unavailable(reason)) => Err(unavailable(&reason)),
                    _ => Err(unavailable("this node is not a member")),
                }
            }
            RpcKind::Join => {
                let mut request: JoinRequest = decode(kind, &body)?;
                self.0
                    .security
                    .check_candidate(proof, &mut request.spec, request.member)?;
                let node = request.spec.id.clone();
                let reply = self.admit(request, decode(kind, &body)?).await;
                self.record_refusal(&node, &reply);
                Ok(encode(kind, &reply))
            }
            RpcKind::Program => {
                let (from, protocol, message) = read_message(&body)?;
                self.check_sender(proof, from)?;
                if protocol == clocks::PROTOCOL {
                    return Ok(encode(
                        kind,
                        &self.0.clocks.handle_request(from, decode(kind, &message)?),
                    ));
                }
                if protocol == balancer::PROTOCOL && self.0.local.phase() == Phase::Member {
                    return Ok(self
                        .0
                        .balancer
                        .handle_request(decode(kind, &message)?)
                        .await);
                }
                if protocol == slow_nodes::PROTOCOL && self.0.local.phase() == Phase::Member {
                    let request = decode(kind, &message)?;
                    let response = Box::pin(self.0.slow_nodes.handle_request(from, request));
                    return self.unless_stopped(response).await;
                }
                if protocol == relays::PROTOCOL {
                    return Box::pin(self.relay(from, decode(kind, &message)?)).await;
                }
                handle_app_message(&self.0, from, protocol, message).await
            }
            RpcKind::Certificate | RpcKind::Authority => {
                let last_contact = self.0.ownership.last_contact();
                self.0
                    .security
                    .handle_request(proof, kind, &body, last_contact)
                    .await
            }
            _ if self.0.settings.engine.is_some() => Err(self.not_on_raft()),
            raft => match self.0.raft.try_control().and_then(Control::raft) {
                Some(control) if raft == RpcKind::Follow => {
                    let long_poll = control.handle(proof, raft, body);
                    self.unless_stopped(long_poll).await?
                }
                Some(control) => control.handle(proof, raft, body).await,
                None => Err(unavailable("not a member yet")),
            },
        }
    }
}

impl Peers {
    /// Waits for `response`, but does not delay a shutdown. Use it only for long polls and
    /// measurements, because the error tells the sender that its request had no effect.
    async fn unless_stopped<T>(&self, response: impl Future<Output = T>) -> Result<T, PeerError> {
        let response = self.0.local.stop.run_until_cancelled(response).await;
        response.ok_or_else(|| unavailable("stopping"))
    }

    async fn relay(&self, from: RaftId, request: RelayRequest) -> Result<Bytes, PeerError> {
        let inner = &self.0;
        let kind = RpcKind::Program;
        match request {
            RelayRequest::Ping => Ok(Bytes::new()),
            _ if inner.local.phase() != Phase::Member => {
                Err(unavailable("this node is not a member"))
            }
            RelayRequest::Probe(to) => {
                let reaches = self.unless_stopped(inner.relays.reaches(to)).await?;
                Ok(encode(kind, &reaches))
            }
            RelayRequest::Relay {
                to,
                protocol,
                message,
                timeout,
            } => {
                let relayed = RelayRequest::Relayed {
                    from,
                    protocol,
                    message,
                };
                Ok(encode(
                    kind,
                    &inner.relays.relay(to, &relayed, timeout).await,
                ))
            }
            RelayRequest::Relayed {
                from,
                protocol,
                message,
            } => {
                let answerer = inner.settings.answerers.get(&protocol);
                if answerer.is_some_and(|answerer| !answerer.accepts_relayed()) {
                    let reason = format!("the handler for `{protocol}` takes no relayed messages");
                    return Err(PeerError::Refused { reason });
                }
                handle_app_message(inner, from, &protocol, message).await
            }
        }
    }

    /// Reports in the status that the join of `node` is refused repeatedly. The refused node has no
    /// status of its own.
    fn record_refusal(&self, node: &NodeId, reply: &JoinReply) {
        if let JoinReply::Refused { reason, .. } = reply {
            let notice = Notice::new("join", format!("the cluster keeps refusing {node}"))
                .with_error(reason)
                .with_next("correct that, or stop the node");
            let now = self.0.clock.now();
            self.0
                .notices
                .record_failure(notice, now..now, RESTART_BACKOFF);
        }
    }

    /// Returns whether the sender could join this cluster. Such a sender is trusted to report that
    /// another cluster exists.
    fn holds_join_token(&self, proof: &Proof) -> bool {
        match (&self.0.security.credentials, proof) {
            (None, _) => true,
            (Some(credentials), Proof::Key(proof)) => {
                matches!(credentials.authenticate(proof), Ok(Principal::Joining(_)))
            }
            _ => false,
        }
    }

    /// Lets the `Member` decide on `request`, with two exceptions. An outdated build is not
    /// admitted as a new node, and a replaced node whose data may be needed is not invited to join
    /// again.
    async fn admit(&self, request: JoinRequest, build: JoinVersions) -> JoinReply {
        let member = request.member;
        if member.is_none()
            && let Some(control) = self.0.raft.try_control()
            && let Err(error) = check_versions(&build.versions, &control.view().state)
        {
            let refusal = if request.spec.feature_level > FLOOR {
                Refusal::OlderApplication
            } else {
                Refusal::Mismatch
            };
            let reason = error.to_string();
            return JoinReply::Refused { refusal, reason };
        }
        let reply = self.0.member.admit(request).await;
        let moves_data = self.0.settings.hooks.handles(HookKind::PartitionChange);
        if let (
            JoinReply::Refused {
                refusal: Refusal::Dismissed,
                ..
            },
            Some(member),
        ) = (&reply, member)
            && let Some(reason) = takeover::forbids_return(&self.0.view().state, member, moves_data)
        {
            let refusal = Refusal::Removed;
            return JoinReply::Refused { refusal, reason };
        }
        reply
    }

    fn not_on_raft(&self) -> PeerError {
        let name = self.0.settings.control_plane_name();
        let reason =
            format!("the control plane of this cluster is {name}, and the sender uses raft");
        PeerError::Refused { reason }
    }

    /// Returns whether the sender of `greeting` is the node that it describes. A removed node gets
    /// a response, but its greeting is ignored.
    fn trusts(&self, proof: &Proof, greeting: &Greeting) -> bool {
        let (Some(credentials), Proof::Key(proof)) = (&self.0.security.credentials, proof) else {
            return true;
        };
        let claimed = greeting.from.raft_id;
        let looks = matches!(greeting.standing, SearchState::Looking { .. });
        match credentials.authenticate(proof) {
            Ok(Principal::Member(known) | Principal::Newer(known)) => {
                claimed.is_none_or(|claimed| claimed == known)
            }
            // Members have only their token in common until one of them has opened its Raft log.
            Ok(Principal::Joining(_)) => looks || !credentials.state().is_secured(),
            _ => false,
        }
    }

    /// Refuses a request that claims to be from the member `from` if another sender has sent it.
    fn check_sender(&self, proof: &Proof, from: RaftId) -> Result<(), PeerError> {
        let state = self.0.raft.try_control().map(|control| control.view());
        let state = state.map_or_else(Arc::default, |view| Arc::clone(&view.state));
        if proof.speaks_for(from, &state) {
            Ok(())
        } else {
            Err(PeerError::Refused {
                reason: format!("the sender is not member {from}"),
            })
        }
    }
}

/// Passes a message of the application on another member to the
/// [`Answerer`](crate::options::Answerer) of its protocol.
async fn handle_app_message(
    inner: &Inner,
    from: RaftId,
    protocol: &str,
    message: Bytes,
) -> Result<Bytes, PeerError> {
    let Some(answerer) = inner.settings.answerers.get(protocol).cloned() else {
        let reason = format!("this application has no handler for `{protocol}`");
        return Err(PeerError::Refused { reason });
    };
    if inner.local.phase() != Phase::Member {
        return Err(unavailable("this node is not a member"));
    }
    inner.delays.count_bytes(message.len());
    // A message that arrived on a link is already being handled on the runtime for messages.
    let answering = async move { answerer.answer(from, message).await };
    let response = run_on(&inner.runtimes.messages, answering).await;
    response
        .inspect(|response| inner.delays.count_bytes(response.len()))
        .map_err(|reason| unavailable(&reason))
}
