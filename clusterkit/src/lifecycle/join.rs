//! The joining node's side of admission: it retries until a member gives a final response.
//!
//! `clusterkit_core::member::JoinClient` picks the next address. The leader's side is in
//! `clusterkit_core::member`.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::transport::PeerAddress;
use clusterkit_core::id::{ClusterId, RaftId};
use clusterkit_core::member::message::{JoinRequest, Refusal, Wanted};
use clusterkit_core::member::{
    ANSWER_LIMIT, Ask, JoinClient, NoReply, PeerReply, PeerRequest, ROUND_PAUSE,
};
use clusterkit_core::state::ClusterState;

use crate::error::{JoinError, StartError};
use crate::node::inner::Inner;

/// Returns the settings that the cluster of this node must have.
pub(crate) fn wanted(inner: &Inner) -> Wanted {
    let fixed = &inner.settings.fixed;
    Wanted {
        cluster: inner.local.cluster(),
        cluster_name: fixed.cluster_name.clone(),
        partition_count: fixed.partition_count,
        hash: fixed.hash,
        key_groups: inner.settings.config.hash.key_groups,
    }
}

/// Checks the key hasher of this node against `state`, if that state already contains the cluster.
/// The leader checks the hasher too, but a node can restart without a leader, or as the leader.
pub(crate) fn check_key_hasher(inner: &Inner, state: &ClusterState) -> Result<(), StartError> {
    if state.cluster().is_none() {
        return Ok(());
    }
    let own = inner.settings.config.hash.algorithm.custom();
    let checked = state.config().hash.algorithm.check_key_hasher(own);
    checked.map_err(|error| StartError::Join(refused(Refusal::Mismatch, error.to_string())))
}

/// Sends join requests to `seeds`, and to the leader that they name, until this node is admitted or
/// permanently refused, or `limit` expires.
pub(crate) async fn request_admission(
    inner: &Inner,
    seeds: Vec<Arc<str>>,
    limit: Duration,
) -> Result<(ClusterId, RaftId), JoinError> {
    let mut request = JoinRequest::new(inner.local.spec.clone());
    request.wanted = wanted(inner);
    let mut client = JoinClient::new(seeds, ROUND_PAUSE.1);
    let asked = async {
        loop {
            let now = inner.clock.now();
            let address = match client.next(now) {
                Ask::Send(address) => address,
                Ask::Wait(until) => {
                    tokio::time::sleep(until.saturating_since(now)).await;
                    continue;
                }
                Ask::Await => {
                    unreachable!("invariant: each reply is handled before the next request")
                }
            };
            let body = PeerRequest::Join(Box::new(request.clone()));
            let peer = PeerAddress::seed(&*address);
            let reply = match inner.request(&peer, body, ANSWER_LIMIT).await {
                Ok(PeerReply::Join(reply)) => Ok(reply),
                Ok(_) => Err(NoReply::Silent(String::from("unexpected response type"))),
                Err(error) => Err(error),
            };
            if let Some(answer) = client.handle(reply, inner.clock.now()) {
                return answer;
            }
        }
    };
    match tokio::time::timeout(limit, asked).await {
        Ok(answer) => answer.map_err(|(refusal, reason)| refused(refusal, reason)),
        Err(_) => Err(JoinError::Timeout {
            after: limit,
            attempts: client.attempts(),
        }),
    }
}

pub(crate) fn refused(refusal: Refusal, reason: String) -> JoinError {
    match refusal {
        Refusal::NodeIdInUse => JoinError::NodeIdInUse { reason },
        Refusal::AddressInUse => JoinError::AddressInUse { reason },
        Refusal::Mismatch => JoinError::Mismatch { reason },
        Refusal::Removed => JoinError::Removed { reason },
        Refusal::Dismissed => JoinError::Dismissed { reason },
        Refusal::OlderFeatureLevel => JoinError::OlderFeatureLevel { reason },
        Refusal::OlderApplication => JoinError::OlderApplication { reason },
        Refusal::Token => JoinError::Token { reason },
        Refusal::Unverified => JoinError::Unverified { reason },
        Refusal::Other => JoinError::Refused { reason },
    }
}
