//! What happens when etcd loses committed entries, by a restore from a backup or the deletion of
//! the prefix.
//!
//! Continuing from the older state would use epochs twice, and promote replicas that lack
//! acknowledged writes. So every member keeps a checkpoint of its state in its own storage. A
//! member that has applied a lost entry halts the log for all nodes. An operator then replaces the
//! log by the state of that member, in a new generation.
//!
//! A log in an etcd cluster with a different id is treated in the same way, even if it is complete,
//! because the original log may still be in use.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::codec;
use clusterkit_base::engine::EngineError;
use clusterkit_base::storage::{StorageError, WriteOp};
use clusterkit_core::command::Command;
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{DiskId, LogIndex, RaftId};
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::describe;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::append::{failed, unavailable};
use super::known::{Divergence, Known};
use super::layout::{self, Leader, Position, Root, Snapshot, Stored, Witness, holds};
use super::leadership::replace_leader;
use super::shared::Shared;
use super::{blob, snapshot};
use crate::client::EtcdError;
use crate::client::messages::{EtcdId, RequestOp, TxnRequest};

const CHECKPOINT_KEY: &str = "etcd.checkpoint";

/// The id of the etcd cluster that the checkpoint belongs to.
const HOME_KEY: &str = "etcd.cluster-id";

/// The pause after a checkpoint, per MiB of its size, rounded up.
const CHECKPOINT_PAUSE: Duration = Duration::from_secs(1);

/// How far a recovery advances the term, so that the new term exceeds all terms of the lost
/// entries.
const TERM_LEAP: u64 = 1 << 20;

#[derive(Serialize, Deserialize)]
struct Checkpoint {
    position: Position,
    state: Arc<ClusterState>,
}

/// Sets the local state to the checkpoint, or to the empty state if there is none. Returns its
/// position.
pub(super) async fn load_checkpoint(shared: &Shared) -> Result<Position, EngineError> {
    let context = &shared.context;
    let storage = Arc::clone(&context.storage);
    let load = move || {
        let bytes = storage.meta(CHECKPOINT_KEY)?;
        let decoded =
            bytes.map(|encoded| codec::decode_own::<Checkpoint>(CHECKPOINT_KEY, &encoded));
        let damaged = |error| StorageError::damaged(&*storage, error);
        let home = storage
            .meta(HOME_KEY)?
            .and_then(|text| EtcdId::parse(&text));
        decoded
            .transpose()
            .map_err(damaged)
            .map(|checkpoint| (checkpoint, home))
    };
    let loaded = context.execution.run(load).await;
    let loaded = loaded.map_err(|panic| EngineError::Fatal(panic.into()))?;
    let (checkpoint, home) = loaded.map_err(|error| EngineError::Fatal(error.into()))?;
    let checkpoint = checkpoint.filter(|checkpoint| checkpoint.state.cluster() == context.cluster);
    shared.link.set_home(home.filter(|_| checkpoint.is_some()));
    let (position, state) = checkpoint
        .map(|checkpoint| (checkpoint.position, checkpoint.state))
        .unwrap_or_default();
    context.state.restore(Arc::unwrap_or_clone(state));
    Ok(position)
}

/// Saves a checkpoint whenever the state of this member has changed, and once more when the log
/// stops.
pub(super) async fn save_checkpoints(shared: &Shared) {
    let mut saved = 0;
    let mut has_failed = false;
    loop {
        // A checkpoint of a state that lacks this member would make the member's data directory
        // useless for a recovery.
        let is_member = |known: &Known| known.me.is_some_and(|me| known.state.node(me).is_some());
        let is_due = |known: &Known| is_member(known) && known.log.position.index > saved;
        shared.stop.run_until_cancelled(shared.until(is_due)).await;
        let is_last = shared.stop.is_cancelled();
        let known = shared.known();
        let mut pause = CHECKPOINT_PAUSE;
        if is_due(&known) {
            match save_checkpoint(shared, &known).await {
                Ok(bytes) => {
                    saved = known.log.position.index;
                    has_failed = false;
                    pause *= u32::try_from(bytes.div_ceil(1 << 20)).unwrap_or(1);
                }
                Err(error) if !has_failed => {
                    has_failed = true;
                    tracing::warn!(error, "could not save a checkpoint of the cluster state");
                }
                Err(_) => {}
            }
        }
        if is_last {
            return;
        }
        shared.stop.run_until_cancelled(sleep(pause)).await;
    }
}

/// Returns the size of the checkpoint.
async fn save_checkpoint(shared: &Shared, known: &Known) -> Result<usize, String> {
    let storage = Arc::clone(&shared.context.storage);
    let checkpoint = Checkpoint {
        position: known.log.position.clone(),
        state: Arc::clone(&known.state),
    };
    let home = shared.link.home().map(|id| WriteOp::SetMeta {
        key: HOME_KEY,
        value: id.to_string().into(),
    });
    let save = move || {
        let value = codec::encode(CHECKPOINT_KEY, &checkpoint).map_err(|error| describe(&error))?;
        let key = CHECKPOINT_KEY;
        let bytes = value.len();
        let value = value.into();
        let written = storage.write(&Vec::from_iter(
            home.into_iter().chain([WriteOp::SetMeta { key, value }]),
        ));
        written.map(|()| bytes).map_err(|error| describe(&error))
    };
    shared.context.execution.run(save).await?
}

/// Halts the log for all nodes, if this member has applied more of the lost entries than any member
/// that has already halted it. Returns whether `root` has changed.
pub(super) async fn halt(shared: &Shared) -> Result<bool, EtcdError> {
    let known = shared.known();
    let root = known.log.root.as_ref();
    let index = known.log.position.index;
    let me = known
        .state
        .nodes()
        .find(|node| node.disk == shared.context.disk);
    let (Some(me), Some(cluster)) = (me, known.state.cluster()) else {
        return Ok(false);
    };
    let divergence = known.log.divergence;
    if !matches!(
        divergence,
        Some(Divergence::Reverted | Divergence::Copied(_))
    ) || known
        .witness()
        .is_some_and(|witness| witness.index >= index)
    {
        return Ok(false);
    }
    // A root is created if there is none, because a new node would otherwise form another cluster
    // under this prefix.
    let mut halted = root.map_or_else(|| Root::new(cluster), |root| root.value.clone());
    halted.halted = Some(Witness {
        member: me.raft_id,
        node: me.id.to_string(),
        disk: me.disk,
        index,
    });
    let txn = TxnRequest {
        compare: vec![holds(&shared.keys.root, root)],
        success: vec![RequestOp::put(&shared.keys.root, Stored::new(halted).bytes)],
        failure: Vec::new(),
    };
    let sent = shared.link.send_to(known.log.etcd, &txn).await;
    sent.result.map(|_| true)
}

/// Replaces the halted log by a snapshot of this member's state in a new generation, which this
/// process leads.
pub(super) async fn recover(shared: &Shared, lost: &[RaftId]) -> Result<(), ProposeError> {
    let keys = &shared.keys;
    let context = &shared.context;
    let refused = |reason| ProposeError::Stopped { reason };
    // This member may be about to record itself as the witness.
    let is_recorded = |known: &Known| {
        let is_current = |witness: &Witness| witness.index >= known.log.position.index;
        known.log.divergence.is_none() || known.witness().is_some_and(is_current)
    };
    let known = shared.catch_up(is_recorded).await;
    let known = known.ok_or_else(|| shared.behind())?;
    let (root, witness, me) = check_recovery(&known, context.disk, lost).map_err(refused)?;

    let etcd = known.log.etcd;
    let mut state = ClusterState::clone(&known.state);
    let mut term = known.term();
    let at = context.clock.wall();
    let index = loop {
        let before = state.applied();
        let last = state.begin_generation(lost, before, at);
        term += TERM_LEAP;
        // A lost witness may be several generations ahead. Each of those generations has used up
        // one leap of epochs and terms.
        if state.generation().midpoint(before.0) > witness.index {
            break last.0 + 1;
        }
    };
    let led = state.apply(LogIndex(index), &Command::Lead { node: me, term, at });
    led.map_err(ProposeError::Rejected)?;
    let generation = state.generation();
    let bytes = snapshot::encode(shared, Arc::new(state)).await;
    // The segment that follows the segment of `root` may have an unfinished snapshot, so it is
    // skipped.
    let segment = root.value.segment + 2;
    let name = layout::name(segment, &shared.next_id());
    let blob = blob::write(shared, etcd, root, name, &bytes.map_err(refused)?).await;
    let changed = || {
        refused(String::from(
            "another node has changed the halted log: try again",
        ))
    };
    let blob = blob
        .map_err(|error| unavailable(&error))?
        .ok_or_else(changed)?;

    let position = Position {
        index,
        segment,
        ..Position::default()
    };
    let next = Stored::new(Root {
        generation,
        base: index,
        segment,
        snapshot: Some(Snapshot { blob, position }),
        ..Root::new(root.value.cluster)
    });
    let leader = Stored::new(Leader {
        term,
        member: Some(me),
        incarnation: context.incarnation,
    });
    let mut begin = vec![
        RequestOp::put(&keys.root, next.bytes.clone()),
        RequestOp::delete(&keys.head),
    ];
    begin.extend(etcd.map(|id| RequestOp::put(&keys.home, id.to_string())));
    let trim = snapshot::trim(keys, segment);
    let lead = replace_leader(shared, &leader);
    let txn = TxnRequest {
        compare: vec![holds(&keys.root, Some(root))],
        success: [begin, trim, lead].concat(),
        failure: vec![RequestOp::get(&keys.root)],
    };
    let sent = shared.link.send_to(etcd, &txn).await;
    let response = sent.result.as_ref().map_err(|error| failed(&sent, error))?;
    if !response.succeeded
        && !response
            .kvs(0)
            .iter()
            .any(|stored| stored.value == next.bytes)
    {
        return Err(changed());
    }
    shared.hurry.notify_one();
    let loaded = shared.catch_up(|current| current.state.generation() >= generation);
    loaded.await.map(drop).ok_or_else(|| ProposeError::Unknown {
        reason: String::from("etcd has the new generation, but this node has not loaded it"),
    })
}

/// Returns the halted root, its witness and this member, if this member may recover.
fn check_recovery<'a>(
    known: &'a Known,
    disk: DiskId,
    lost: &[RaftId],
) -> Result<(&'a Stored<Root>, &'a Witness, RaftId), String> {
    let (Some(root), Some(witness)) = (&known.log.root, known.witness()) else {
        return Err("the log in etcd is not halted: there is nothing to recover".into());
    };
    if known.state.cluster() != Some(root.value.cluster) {
        return Err("the log in etcd is not that of this node's cluster".into());
    }
    let me = known.me.filter(|me| !lost.contains(me));
    let Some(me) = me.filter(|_| known.exclusion().is_none()) else {
        return Err("only a member that is not lost can recover the cluster".into());
    };
    // A node that has not diverged has only what etcd has, even if its index is higher.
    let is_newest = known.log.divergence.is_some() && known.log.position.index >= witness.index;
    if !is_newest && witness.disk != disk && !lost.contains(&witness.member) {
        let Witness { node, index, .. } = witness;
        return Err(format!(
            "node `{node}` has more of the lost entries, up to index {index}: recover there, or \
             declare it lost"
        ));
    }
    Ok((root, witness, me))
}
