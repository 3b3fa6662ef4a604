//! Answers to peers: Raft's requests go to the control plane, questions who this node is to its search for members,
//! and everything else to the member that `driver.rs` drives.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::control::ControlPlane;
use clusterkit_core::id::RaftId;
use clusterkit_core::member::joining::{Greeting, SearchState};
use clusterkit_core::member::message::{JoinReply, JoinRequest, Report, ReportReply};
use clusterkit_core::member::{PeerReply, PeerRequest};
use clusterkit_core::security::{Proof, Standing};
use clusterkit_raft::transport::{PeerError, PeerHandler, RpcKind};

use crate::member::codec::{decode, encode, read_message, unavailable};
use crate::member::inner::Inner;

/// Answers the requests of peers.
#[derive(Debug)]
pub(crate) struct Peers(pub(crate) Arc<Inner>);

#[async_trait]
impl PeerHandler for Peers {
    async fn handle(&self, proof: &Proof, kind: RpcKind, body: Bytes) -> Result<Bytes, PeerError> {
        match kind {
            RpcKind::Identify => {
                let question = match body.is_empty() {
                    true => None,
                    false => Some(decode(kind, &body)?),
                };
                let believed = question.as_ref().filter(|it| self.believes(proof, it));
                if let Some(question) = believed {
                    self.0.hear(question).await;
                }
                let mut response = self.0.greeting(None, question.as_ref());
                if let Some(question) = &question {
                    self.0.name_logged_process(&mut response, &question.from);
                }
                Ok(encode(kind, &response))
            }
            RpcKind::Heartbeat => {
                let report: Report = decode(kind, &body)?;
                self.check_sender(proof, report.node)?;
                self.check_sender(proof, report.lease.node)?;
                let report = PeerRequest::Report(Box::new(report));
                match self.0.ask_member(report).await {
                    Some(PeerReply::Report(reply)) => Ok(encode(kind, &reply)),
                    Some(_) => Ok(encode(kind, &ReportReply::NotLeader)),
                    None => Err(unavailable("this node cannot take reports")),
                }
            }
            RpcKind::Probe => {
                // With a stalled disk, this node may not learn of a new leader. That one must be free to mark it down.
                if self.0.health.borrow().raft_stalled {
                    return Err(unavailable("the disk of this node is stalled"));
                }
                let probe = PeerRequest::Probe(decode(kind, &body)?);
                match self.0.ask_member(probe).await {
                    Some(PeerReply::Probe(reply)) => Ok(encode(kind, &reply)),
                    Some(PeerReply::Unavailable(reason)) => Err(unavailable(&reason)),
                    _ => Err(unavailable("this node is not a member")),
                }
            }
            RpcKind::Join => {
                let mut request: JoinRequest = decode(kind, &body)?;
                self.0
                    .check_candidate(proof, &mut request.spec, request.member)?;
                Ok(encode(kind, &self.0.admit(request).await))
            }
            RpcKind::Program => {
                let (from, protocol, message) = read_message(&body)?;
                self.check_sender(proof, from)?;
                self.0.answer_program(from, protocol, message).await
            }
            RpcKind::Certificate | RpcKind::Authority => {
                self.0.answer_secured(proof, kind, &body).await
            }
            raft => match self.0.control() {
                // This request may wait long for news. It must not delay a node that stops.
                Some(control) if raft == RpcKind::Follow => tokio::select! {
                    biased;
                    () = self.0.stop.cancelled() => Err(unavailable("stopping")),
                    answer = control.handle(proof, raft, body) => answer,
                },
                Some(control) => control.handle(proof, raft, body).await,
                None => Err(unavailable("not a member yet")),
            },
        }
    }
}

impl Peers {
    /// Returns whether the sender of `greeting` is the node that it describes. A removed node may ask who this node is, but
    /// what it says does not count.
    fn believes(&self, proof: &Proof, greeting: &Greeting) -> bool {
        let (Some(credentials), Proof::Key(proof)) = (&self.0.credentials, proof) else {
            return true;
        };
        let claimed = greeting.from.raft_id;
        let looks = matches!(greeting.standing, SearchState::Looking { .. });
        match credentials.judge(proof) {
            Ok(Standing::Member(known) | Standing::Newer(known)) => {
                claimed.is_none_or(|claimed| claimed == known)
            }
            // Members have only their token in common until one of them has opened its log.
            Ok(Standing::Joining(_)) => looks || !credentials.state().is_secured(),
            _ => false,
        }
    }

    /// Refuses a request in the name of another member than the one that sends it.
    fn check_sender(&self, proof: &Proof, from: RaftId) -> Result<(), PeerError> {
        let state = self.0.control().map(|control| control.view());
        let state = state.map_or_else(Arc::default, |view| Arc::clone(&view.state));
        match proof.speaks_for(from, &state) {
            true => Ok(()),
            false => Err(PeerError::Refused {
                reason: format!("the sender is not member {from}"),
            }),
        }
    }
}

impl Inner {
    /// Handles a node that asks to become a member, or announces that it runs again.
    pub(crate) async fn admit(&self, request: JoinRequest) -> JoinReply {
        let request = PeerRequest::Join(Box::new(request));
        match self.ask_member(request).await {
            Some(PeerReply::Join(reply)) => reply,
            _ => JoinReply::Later {
                reason: String::from("this node is not a member yet, or it stops"),
            },
        }
    }
}
