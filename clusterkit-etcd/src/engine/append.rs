//! Appends a command to the log at most once, and waits for what is committed. `follow.rs` applies
//! the entries.
//!
//! Each proposal has its own key, so proposers do not conflict, and a repeated transaction finds
//! its own entry. If etcd receives the repeated transaction after that entry was trimmed, the
//! comparison of `root` fails.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use clusterkit_base::clock;
use clusterkit_core::command::{Applied, Command};
use clusterkit_core::control::ProposeError;

use super::blob;
use super::layout::{self, Leader, Root, Stored, holds, written_at};
use super::link::{RETRY_TIMEOUT, Sent};
use super::shared::Shared;
use crate::client::EtcdError;
use crate::client::messages::{Compare, CompareResult, RequestOp, Target, TxnRequest};

/// The largest command that is stored inline. A larger command is stored as a blob, which bounds
/// the size of a page of entries.
const INLINE_MAX_BYTES: usize = 32 << 10;

/// How long a leader waits before it marks most members down, in lease durations.
const COMPLAINT_LEASES: u32 = 2;

/// Makes an append depend on the `leader` record. If a comparison fails, the error is `NotLeading`.
#[derive(Default)]
pub(super) struct Fence {
    term: u64,
    pub(super) compare: Vec<Compare>,
    /// Operations that are executed in the same transaction as the append.
    pub(super) also: Vec<RequestOp>,
}

impl Fence {
    pub(super) fn new(shared: &Shared, leader: &Stored<Leader>) -> Self {
        Self {
            term: leader.value.term,
            compare: vec![holds(&shared.keys.leader, Some(leader))],
            also: Vec::new(),
        }
    }
}

/// Commits `command`, and returns the result of applying it on this node. When this returns, the
/// published view includes the command.
pub(super) async fn append(
    shared: &Shared,
    command: &Command,
    fence: &Fence,
) -> Result<Applied, ProposeError> {
    let command = shared.context.state.encode(command)?;
    let id = shared.next_id();
    let mut outcome = shared.expect(&id);
    let outcome = match commit(shared, &id, &command, fence).await {
        Ok(()) => {
            let applied = shared.hurrying(outcome).await;
            applied.and_then(Result::ok).ok_or_else(|| {
                let reason = String::from("etcd has the command, but this node has not applied it");
                ProposeError::Unknown { reason }
            })?
        }
        Err(error) => outcome.try_recv().map_err(|_| error)?,
    };
    outcome.map_err(ProposeError::Rejected)
}

/// The round of one proposal of the leader. Dropping it ends the round, unless the outcome is
/// known.
///
/// As in a Raft log, a proposal with an unknown outcome must not commit after a later proposal: a
/// late `MarkDown` would hit a node that has returned since. So an entry of a later round fences
/// off the proposals of earlier rounds.
pub(super) struct Round<'a> {
    pub(super) number: u64,
    pub(super) is_outcome_known: bool,
    current: &'a AtomicU64,
}

impl<'a> Round<'a> {
    pub(super) fn current(shared: &'a Shared) -> Self {
        Self {
            number: shared.round.load(Ordering::SeqCst),
            is_outcome_known: false,
            current: &shared.round,
        }
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        if !self.is_outcome_known {
            self.current.fetch_max(self.number + 1, Ordering::SeqCst);
        }
    }
}

/// Commits `command` only while this process is the leader of `term`, and no [`Round`] after
/// `round` has an entry.
pub(super) async fn append_as_leader(
    shared: &Shared,
    term: u64,
    round: u64,
    command: &Command,
) -> Result<Applied, ProposeError> {
    await_complaints(shared, term, command).await;
    let known = shared.known();
    let record = known
        .leadership()
        .filter(|leader| leader.value.term == term);
    let mut fence = Fence::new(shared, record.ok_or(ProposeError::NotLeading { term })?);
    let key = &shared.keys.round;
    let next = Target::Value(layout::round(round + 1));
    fence
        .compare
        .push(Compare::new(key, CompareResult::Less, next));
    fence.also.push(RequestOp::put(key, layout::round(round)));
    let result = append(shared, command, &fence).await;
    result.map_err(|error| match error {
        ProposeError::NoLeader { .. } => ProposeError::NotLeading { term },
        error => error,
    })
}

/// Delays a `command` that marks most members down, unless `term` ends first.
///
/// It may be this leader that is cut off. If the complaints of the other members arrived after the
/// command, all in-sync replicas would be on a node that nobody can reach.
async fn await_complaints(shared: &Shared, term: u64, command: &Command) {
    let Command::MarkDown { nodes, .. } = command else {
        return;
    };
    let known = shared.known();
    let live = known.state.nodes().filter(|node| node.status.is_live());
    if nodes.len() * 2 > live.count() {
        let deposed = shared.until(|current| {
            current
                .leadership()
                .is_none_or(|leader| leader.value.term != term)
        });
        let _ = tokio::time::timeout(shared.context.leases.lease * COMPLAINT_LEASES, deposed).await;
    }
}

/// Writes the entry `id`, and retries in the new segment whenever the log has moved on to one.
async fn commit(
    shared: &Shared,
    id: &str,
    command: &Bytes,
    fence: &Fence,
) -> Result<(), ProposeError> {
    let keys = &shared.keys;
    let deadline = clock::now() + RETRY_TIMEOUT;
    while clock::now() < deadline {
        let known = shared.running().await?;
        if let Some(reason) = known.exclusion() {
            let reason = reason.to_owned();
            return Err(ProposeError::Stopped { reason });
        }
        let Some(root) = &known.log.root else {
            let reason = format!("the prefix {:?} in etcd has no cluster", keys.prefix);
            return Err(ProposeError::NoLeader { reason });
        };
        let name = layout::name(root.value.segment, id);
        let value = match command.len() {
            ..=INLINE_MAX_BYTES => Some(command.clone()),
            _ => {
                let written =
                    blob::write(shared, known.log.etcd, root, name.clone(), command).await;
                let blob = written.map_err(|error| unavailable(&error))?;
                blob.map(|blob| Stored::new(blob).bytes)
            }
        };
        if let Some(value) = value {
            let entry = keys.entry(&name);
            let last = known.log.position.last.as_ref();
            let last = last.map_or_else(
                || keys.barrier.clone(),
                |last_entry| keys.entry(&last_entry.name),
            );
            let absent = vec![written_at(&entry, 0)];
            let txn = TxnRequest {
                compare: [shared.guard(&known), absent, fence.compare.clone()].concat(),
                success: [keys.append(&name, value), fence.also.clone()].concat(),
                failure: [&entry, &keys.root, &last]
                    .map(|key| RequestOp::get(key))
                    .into(),
            };
            let sent = shared.link.send(&txn).await;
            let response = sent.result.as_ref().map_err(|error| failed(&sent, error))?;
            if response.succeeded || !response.kvs(0).is_empty() {
                return Ok(());
            }
            // A comparison that has failed never holds again, so no earlier attempt can commit from
            // now on.
            let current = response.kvs(1).first();
            let current = current.and_then(|stored| Stored::<Root>::parse(stored).ok());
            let last = response
                .kvs(2)
                .first()
                .map_or(0, |last_entry| last_entry.mod_revision);
            let is_guard_met =
                current.as_ref() == Some(root) && last == known.log.position.revision();
            if is_guard_met {
                return Err(ProposeError::NotLeading { term: fence.term });
            }
            if sent.is_uncertain
                && !current.is_some_and(|current_root| keeps(&current_root.value, &root.value))
            {
                let reason = "etcd's response was lost, and the log was trimmed or restored since";
                let reason = reason.to_owned();
                return Err(ProposeError::Unknown { reason });
            }
        }
        shared
            .catch_up(|now| now.log.root != known.log.root || now.is_halted())
            .await;
    }
    Err(shared.behind())
}

/// Returns whether `current` directly follows `root`, so that the log still has all entries that
/// were written under `root`.
fn keeps(current: &Root, root: &Root) -> bool {
    (current.cluster, current.generation, current.segment)
        == (root.cluster, root.generation, root.segment + 1)
}

/// Waits until this node has applied everything that was committed before the call.
pub(super) async fn read_barrier(shared: &Shared) -> Result<(), ProposeError> {
    let keys = &shared.keys;
    let deadline = clock::now() + RETRY_TIMEOUT;
    while clock::now() < deadline {
        let known = shared.running().await?;
        // The delete sends this transaction through etcd's log. In some versions of etcd, a member
        // that was paused can serve a plain read with stale data.
        let txn = TxnRequest {
            compare: shared.guard(&known),
            success: vec![RequestOp::get(&keys.head), RequestOp::delete(&keys.barrier)],
            failure: Vec::new(),
        };
        let response = match shared.link.send(&txn).await.result {
            Ok(response) => response,
            Err(error) => {
                // Sleep to avoid a busy loop: callers retry at once, and some errors are immediate.
                tokio::time::sleep(shared.context.heartbeat).await;
                return Err(unavailable(&error));
            }
        };
        if response.succeeded {
            let root = known.log.root.as_ref();
            let index = root.map_or(0, |root| root.value.index(response.kvs(0).first()));
            let applied = shared.catch_up(|now| now.log.position.index >= index).await;
            return applied.map(drop).ok_or_else(|| shared.behind());
        }
        shared
            .catch_up(|now| now.log.root != known.log.root || now.is_halted())
            .await;
    }
    Err(shared.behind())
}

/// Returns the error for a request that has not changed the state.
pub(super) fn unavailable(error: &EtcdError) -> ProposeError {
    let reason = error.to_string();
    ProposeError::NoLeader { reason }
}

/// Returns the error for a failed transaction that would have changed the state, and whose outcome
/// may be unknown.
pub(super) fn failed(sent: &Sent, error: &EtcdError) -> ProposeError {
    let reason = error.to_string();
    if sent.is_uncertain {
        ProposeError::Unknown { reason }
    } else {
        ProposeError::NoLeader { reason }
    }
}
