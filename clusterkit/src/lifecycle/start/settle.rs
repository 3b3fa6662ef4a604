//! The last stage of a start. It waits until the cluster is final (its nodes will not abandon it
//! for another cluster), knows this process, and has sent it the Raft log.

use std::collections::BTreeSet;
use std::time::Duration;

use clusterkit_core::departure::Departure;
use clusterkit_core::id::RaftId;
use clusterkit_core::member::joining::Next;
use clusterkit_core::member::{IDENTIFY_LIMIT, Input, Participation, ROUND_PAUSE};
use clusterkit_core::planted;

use super::membership::check_versions;
use super::outcome::{Aborted, abandon};
use super::retries::Retries;
use crate::error::{JoinError, StartError};
use crate::lifecycle::identity::save;
use crate::lifecycle::join::{check_key_hasher, refused};
use crate::lifecycle::timing::Steps;
use crate::node::inner::Inner;

/// How long a restarted node tries to announce itself during its start. After that, it tries in the
/// background.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until the cluster is final, and until the Raft state shows this process. Skips the second
/// wait if no leader is reachable: the node then announces itself later.
pub(super) async fn settle(inner: &Inner, steps: &mut Steps) -> Result<(), Aborted> {
    agree(inner).await?;
    steps.ended("agreeing on one cluster");
    inner.member.tell(Input::Settled).await;
    let taking_part = async {
        announced(inner).await?;
        steps.ended("announcing the process");
        catch_up(inner).await?;
        check_key_hasher(inner, &inner.view().state)?;
        check_versions(inner, &inner.view().state)?;
        steps.ended("receiving the Raft log");
        Ok(())
    };
    tokio::select! {
        biased;
        reverted = inner.discovery.until_reverted() =>
            Err(reverted.map_or_else(Aborted::Failed, |()| Aborted::Retry)),
        taken_part = taking_part => taken_part,
        () = inner.discovery.maintain_contact() => Ok(()),
    }
}

/// Waits until the cluster accepts or refuses this process, for at most [`ANNOUNCE_TIMEOUT`].
async fn announced(inner: &Inner) -> Result<(), StartError> {
    let mut changes = inner.member.changes.subscribe();
    let announcing = async {
        loop {
            if let Some(member) = &*inner.member.published.load() {
                let refusal = match &member.status {
                    Participation::Member => return Ok(()),
                    Participation::Left => Some(no_member(inner, "is no longer a member")),
                    Participation::Superseded => Some(JoinError::Removed {
                        reason: format!("{} is no longer a member", inner.local.spec.id),
                    }),
                    Participation::Refused(refusal, reason) => {
                        Some(refused(*refusal, reason.clone()))
                    }
                    Participation::Announcing => {
                        let refused_now = member.refused.clone();
                        refused_now.map(|(refusal, reason)| refused(refusal, reason))
                    }
                };
                match refusal {
                    None | Some(JoinError::Refused { .. } | JoinError::Unverified { .. }) => {}
                    Some(error) => return Err(StartError::Join(error)),
                }
            }
            // The sender lives as long as `inner`.
            let _ = changes.changed().await;
        }
    };
    let announced = tokio::time::timeout(ANNOUNCE_TIMEOUT, announcing).await;
    announced.unwrap_or_else(|_| {
        tracing::info!("no leader has accepted this start yet: it will be announced later");
        Ok(())
    })
}

/// Waits until the new cluster is final, which means that its nodes will not abandon it for another
/// one. Returns at once unless a number of nodes is expected.
async fn agree(inner: &Inner) -> Result<(), Aborted> {
    let mut retries = Retries::new(&inner.settings, &inner.local);
    let mut backoff = ROUND_PAUSE.0;
    while !inner.local.identity().settled {
        let is_alone = || {
            let founded = inner.local.raft_id() == Some(RaftId::BOOTSTRAP);
            founded && inner.view().state.nodes().len() <= 1
        };
        let now = inner.clock.now();
        let next = inner.discovery.search().decide(is_alone(), now);
        match next {
            Next::Settled => {
                let mut identity = inner.local.identity();
                identity.settled = true;
                save(&inner.local, identity)?;
                return Ok(());
            }
            Next::Abandon => {
                let was_alone = is_alone();
                inner.member.tell(Input::Admits(false)).await;
                // After this barrier, every node that was admitted earlier is visible here.
                let _ = inner.raft.control().read_barrier().await;
                if is_alone() == was_alone {
                    return Err(abandon(&inner.discovery, inner.clock.now()));
                }
                inner.member.tell(Input::Admits(true)).await;
            }
            Next::Wait(why) => retries.report(&why),
            next => tracing::debug!(?next, "waiting for the cluster to settle"),
        }
        tokio::time::sleep(backoff).await;
        backoff = (backoff * 2).min(ROUND_PAUSE.1);
        inner
            .discovery
            .greet_all(IDENTIFY_LIMIT, &BTreeSet::new())
            .await;
    }
    Ok(())
}

/// Waits until this node has applied its own admission. The log index of the admission is its
/// `raft_id`.
async fn catch_up(inner: &Inner) -> Result<(), StartError> {
    let limit = inner.settings.join_timeout;
    let control = inner.raft.control();
    let raft_id = control.raft_id();
    let applying = async {
        let mut view = control.view();
        while view.state.applied().0 < raft_id.0 {
            view = control.changed(view.version).await;
        }
        view
    };
    match tokio::time::timeout(limit, applying).await {
        Ok(view) if inner.local.was_removed(&view) => Err(StartError::Join(no_member(
            inner,
            "was removed while it joined",
        ))),
        Ok(_) => Ok(()),
        Err(_) => Err(StartError::Join(JoinError::Timeout {
            after: limit,
            attempts: vec![String::from(
                "the cluster admitted this node, but did not send it the Raft log in time",
            )],
        })),
    }
}

/// Returns the refusal for a directory whose membership has ended. The Raft log decides whether the
/// node may join again, because the last process may have been killed before it could record in the
/// directory that it had left.
fn no_member(inner: &Inner, what: &str) -> JoinError {
    let view = inner.view();
    let me = inner.raft.control().raft_id();
    let reason = format!("{} {what}", inner.local.spec.id);
    // The leader sends no further entries to a former member, so its log may end before its
    // removal.
    let was_leaving = view
        .state
        .departure_of(me)
        .is_some_and(Departure::is_leaving);
    planted!(LeaverCannotReturn => return JoinError::Removed { reason });
    if was_leaving || view.state.may_join_again(me) {
        JoinError::Dismissed { reason }
    } else {
        JoinError::Removed { reason }
    }
}
