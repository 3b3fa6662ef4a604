//! Checks whose keys the nodes of a secured cluster accept.

use std::collections::BTreeMap;
use std::time::Duration;

use clusterkit_core::id::{KeyId, LogIndex, RaftId};
use clusterkit_core::security::{Claim, Issuer, KeyProof, Principal, Trust};
use clusterkit_core::state::ClusterState;

use crate::Violation;
use crate::coverage::Checker;
use crate::full::sim_clock::BEGINNING;

/// A key that is not in the replicated state.
const STRANGER: KeyId = KeyId::from_bytes([7; 32]);

/// The keys of all members that were ever seen.
#[derive(Debug, Default)]
pub(super) struct KeyOracle(BTreeMap<RaftId, KeyId>);

impl KeyOracle {
    /// Checks that a node with the state `state` authenticates members, including those that it
    /// does not know yet, and that it rejects removed members and unknown keys.
    pub(super) fn see(&mut self, state: &ClusterState, now: Duration) -> Result<(), Violation> {
        let Some(cluster) = state.cluster().filter(|_| state.is_secured()) else {
            return Ok(());
        };
        for node in state.nodes() {
            if let Some(key) = node.key {
                self.0.insert(node.raft_id, key);
            }
        }
        Checker::KeysCountAsTheLogSays.ran();
        let broken = |detail| Err(Violation::new("keys-count-as-the-log-says", detail, now));
        if let Some(node) = state.member_with(&STRANGER) {
            return broken(format!("an unknown key passes as {}", node.id));
        }
        let trust = Trust {
            state,
            token: None,
            operator: None,
            is_certified: true,
            authorities: &[],
            members: &[],
        };
        let issuer = state.security().authority();
        let issuer = issuer.map(|authority| Issuer::Authority(authority.key));
        for (&member, &key) in &self.0 {
            let since = LogIndex(member.0);
            let claim = Some(Claim {
                cluster,
                member,
                since,
            });
            let proof = KeyProof { key, claim, issuer };
            let found = trust.authenticate(&proof, BEGINNING);
            let is_behind = state.applied() < since;
            let is_known = state.node(member).is_some();
            let is_right = match &found {
                Ok(Principal::Newer(found)) => is_behind && *found == member,
                Ok(Principal::Member(found)) => is_known && *found == member,
                Ok(Principal::Former(_)) | Err(_) => !is_behind && !is_known,
                Ok(_) => false,
            };
            if !is_right {
                let applied = state.applied();
                return broken(format!(
                    "a node at log index {applied} judges member {member}: {found:?}"
                ));
            }
        }
        Ok(())
    }
}
