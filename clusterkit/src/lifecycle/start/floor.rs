//! Holds a starting member back until its cluster has reached the floor of the feature level.
//!
//! Core's `member::floor` makes the decisions. This code runs after the control plane has opened
//! and before the driver starts, so no other part of the node ever sees a cluster of an older
//! release.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::command::Command;
use clusterkit_core::level::FLOOR;
use clusterkit_core::member::floor::{Step, next_step};
use clusterkit_core::member::joining::KNOWN_MAX;
use clusterkit_core::member::{IDENTIFY_LIMIT, ROUND_PAUSE};

use super::membership::control_error;
use super::outcome::Aborted;
use crate::error::{JoinError, StartError};
use crate::member::local::Phase;
use crate::node::inner::Inner;

/// How often a waiting node logs what it waits for.
const WARN_EVERY: Duration = Duration::from_secs(5);

/// Returns when the node may take part in its cluster. Fails if that cluster still runs an older
/// release.
pub(super) async fn reach_floor(inner: &Inner) -> Result<(), Aborted> {
    if step(inner) == Step::Start {
        return Ok(());
    }
    let mut phase = inner.local.phase.subscribe();
    tokio::select! {
        biased;
        reverted = inner.discovery.until_reverted() =>
            Err(reverted.map_or_else(Aborted::Failed, |()| Aborted::Retry)),
        // An order to recover can end the process.
        _ = phase.wait_for(|phase| *phase == Phase::Stopped) => {
            Err(control_error(inner.local.fatal.get().cloned().unwrap_or_default()).into())
        }
        raised = Box::pin(raise(inner)) => Ok(raised?),
    }
}

async fn raise(inner: &Inner) -> Result<(), StartError> {
    let control = inner.raft.control();
    let mut warn_at = inner.clock.now() + WARN_EVERY;
    loop {
        greet_members(inner).await;
        let view = control.view();
        let why = match step(inner) {
            Step::Start => return Ok(()),
            Step::Raise if view.leadership.is_leader => {
                let command = Command::RaiseLevel {
                    level: FLOOR,
                    at: inner.clock.wall(),
                };
                match inner
                    .raft
                    .propose_as_leader(view.leadership.term, command)
                    .await
                {
                    Ok(_) => {
                        let from = view.state.feature_level();
                        tracing::info!(from, to = FLOOR, "raised the feature level of the cluster");
                        continue;
                    }
                    Err(error) => format!("cannot raise the feature level of the cluster: {error}"),
                }
            }
            Step::Raise => control.outage().unwrap_or_else(|| {
                String::from("waiting for a leader to raise the feature level of the cluster")
            }),
            Step::Wait(why) => why,
            Step::Refuse(reason) => {
                // The cluster may have reached the floor while this node was down.
                if control.read_barrier().await.is_ok() && step(inner) != Step::Start {
                    return Err(StartError::Join(JoinError::OlderFeatureLevel { reason }));
                }
                reason
            }
        };
        if inner.clock.now() >= warn_at {
            warn_at = inner.clock.now() + WARN_EVERY;
            tracing::warn!("{why}");
        }
        *inner
            .local
            .waits_for
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = why;
        let _ = tokio::time::timeout(ROUND_PAUSE.1, control.changed(view.version)).await;
    }
}

fn step(inner: &Inner) -> Step {
    let control = inner.raft.control();
    let voters = control.stats().voters;
    let view = control.view();
    let search = inner.discovery.search();
    let peers = Vec::from_iter(search.running_members(inner.clock.now()));
    next_step(&view.state, control.raft_id(), &voters, &peers)
}

/// Greets the seeds and up to `KNOWN_MAX` members, beginning with the voters and the live members.
async fn greet_members(inner: &Inner) {
    let voters = inner.raft.control().stats().voters;
    let view = inner.view();
    let mut members = Vec::from_iter(view.state.nodes());
    members.order_by_key(|node| (!voters.contains(&node.raft_id), !node.status.is_live()));
    let members = members.into_iter().take(KNOWN_MAX);
    let mut peers = inner.local.identity().members;
    peers.extend(members.map(|node| inner.transport.peer(node)));
    let addresses = peers.into_iter().map(|peer| peer.address).collect();
    inner.discovery.search().look_at(addresses);
    inner
        .discovery
        .greet_all(IDENTIFY_LIMIT, &BTreeSet::new())
        .await;
}
