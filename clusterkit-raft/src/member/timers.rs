//! Sends the leader's heartbeats, and runs openraft's ticks only while an election may be due.
//!
//! openraft ticks five times per heartbeat interval, in every role. On an idle node, that would be half of all wake-ups.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::time::{Instant, timeout_at};

use crate::member::shared::Local;
use crate::rt::clock;
use crate::types::TypeConfig;

/// Runs until Raft stops.
pub(crate) async fn run(local: Arc<Local>) {
    let mut roles = local.raft.server_metrics();
    loop {
        let now = clock::now();
        let role = roles.borrow_watched().clone();
        let is_leader = role.state.is_leader();
        let quiet_until = match is_leader {
            true => Some(now + local.options.heartbeat),
            false => no_election_until(&local, &role, now),
        };
        local.raft.runtime_config().tick(quiet_until.is_none());
        if is_leader && local.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let next = quiet_until.unwrap_or_else(|| now + local.options.election_min);
        if let Ok(Err(_)) = timeout_at(next, roles.changed()).await {
            return;
        }
    }
}

/// Returns a time after `now` before which this follower starts no election, if there is one.
fn no_election_until(
    local: &Local,
    role: &RaftServerMetrics<TypeConfig>,
    now: Instant,
) -> Option<Instant> {
    let memberships = [&role.membership_config, &role.committed_membership_config];
    let mut voters = memberships.into_iter().flat_map(|it| it.voter_ids());
    if !voters.any(|id| id == local.options.raft_id.0) {
        return Some(now + local.options.member_timeout);
    }
    // The election timeout begins when the leader's lease ends.
    let (lease, _) = local.options.election_timeouts();
    let ends_at = local.heard()? + lease;
    (now < ends_at).then_some(ends_at)
}
