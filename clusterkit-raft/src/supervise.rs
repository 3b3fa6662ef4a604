//! Watches openraft's metrics: publishes the current leader, and reports when this member fails.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use clusterkit_base::views::Role;
use clusterkit_core::id::RaftId;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;

use crate::log::writer::Writer;
use crate::member::shared::Local;
use crate::recovery::reversion;

/// Runs until this member has failed. A shutdown cancels this task before stopping Raft.
pub(crate) async fn supervise(local: Arc<Local>, writer: Writer) {
    let mut reverted = local.reverted.subscribe();
    let found = async { reverted.wait_for(Option::is_some).await.ok()?.clone() };
    let reason = tokio::select! {
        biased;
        Some(reason) = found => {
            let _ = local.raft.shutdown().await;
            match writer.write(vec![reversion::mark(local.options.raft_id)]).await {
                Ok(()) => format!("{reason}; it rejoins the cluster at its next start"),
                Err(error) => format!("{reason}; {error}"),
            }
        }
        reason = publish_roles(&local) => reason,
    };
    fail(&local, &reason);
}

/// Runs a long-lived `task` of this member, and fails the member if the task panics. The member
/// must not keep leading or voting without that task.
pub(crate) async fn fail_on_panic(local: Arc<Local>, task: BoxFuture<'static, ()>) {
    if AssertUnwindSafe(task).catch_unwind().await.is_err() {
        fail(&local, "a task of Raft has panicked");
        let _ = local.raft.shutdown().await;
    }
}

fn fail(local: &Local, reason: &str) {
    local.view.publish_role(Role::default());
    local.failure.send_if_modified(|known| {
        let is_first = known.is_none();
        known.get_or_insert_with(|| reason.to_owned());
        is_first
    });
    tracing::error!(reason, "Raft has failed; this node cannot apply commands");
}

/// Publishes each change of leadership. Returns the reason when Raft has failed.
async fn publish_roles(local: &Local) -> String {
    let mut metrics = local.raft.metrics();
    let this = local.options.raft_id.0;
    let mut role = Role::default();
    loop {
        let (next, committed) = {
            let now = metrics.borrow_watched();
            if let Err(error) = &now.running_state {
                return error.to_string();
            }
            let leads = now.state.is_leader() && now.current_leader == Some(this);
            let held = role.ready_at.filter(|_| role.term == now.current_term);
            let next = Role {
                leader: now.current_leader.map(RaftId),
                term: now.current_term,
                ready_at: leads.then(|| held.or(now.last_log_index).unwrap_or(0)),
            };
            (
                next,
                now.cluster_committed.as_ref().map_or(0, |id| id.index()),
            )
        };
        local.view.note_committed(committed);
        if next != role {
            role = next;
            local.view.publish_role(role);
        }
        if metrics.changed().await.is_err() {
            return String::from("the Raft task has panicked");
        }
    }
}
