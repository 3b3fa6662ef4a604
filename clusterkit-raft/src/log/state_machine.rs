//! openraft's state machine: applies entries, builds snapshots and installs them.
//!
//! The state is in memory. At start it is rebuilt from the last snapshot and the Raft log on disk.
//! [`ClusterState::apply`] alone decides the effect of a command. If this node cannot read a
//! command, or panics while it applies one, it stops: otherwise its state would differ from the
//! state of other nodes.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use clusterkit_base::storage::{Storage, StorageError, WriteOp};
use clusterkit_base::tasks::Execution;
use clusterkit_base::views::ViewCell;
use clusterkit_base::{codec, command};
use clusterkit_core::command::{Applied, Rejected};
use clusterkit_core::explain::PlanHistory;
use clusterkit_core::id::LogIndex;
use clusterkit_core::state::ClusterState;
use futures_util::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};

use crate::frames;
use crate::log::store::decode_entry;
use crate::log::writer::Writer;
use crate::types::{
    CommandBytes, LogId, Reply, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// The maximum number of bytes of the log that are replayed at once.
const REPLAY_BYTES: usize = 16 << 20;

/// No snapshot is taken if there is more custom data than this, which only releases without the
/// quota accept. A snapshot above 1 GiB cannot be sent to other nodes, and a snapshot above 3 GiB
/// cannot be stored. The log then grows until data is deleted.
const SNAPSHOT_DATA_MAX_BYTES: usize = 960 << 20;

/// From this many partitions on, entries are applied on another thread. An entry that marks a node
/// down changes most partitions, and the threads of the runtime must stay free for heartbeats. With
/// fewer partitions, the thread switch would cost more than it saves.
const MANY_PARTITIONS: usize = 4_096;

/// The state machine; the builder of snapshots shares it.
#[derive(Clone)]
pub(crate) struct StateMachine {
    shared: Arc<Shared>,
}

struct Shared {
    storage: Arc<dyn Storage>,
    writer: Writer,
    view: Arc<ViewCell>,
    execution: Execution,
    applied: Mutex<AppliedState>,
    /// The last entry in the stored snapshot. The lock is held while a snapshot is stored, so that
    /// a slow build cannot replace a newer snapshot that was installed in the meantime.
    stored: Arc<tokio::sync::Mutex<Option<LogId>>>,
}

#[derive(Clone, Default)]
struct AppliedState {
    state: Arc<ClusterState>,
    /// In memory only: after a restart, the plans that are part of the snapshot are missing here.
    plans: PlanHistory,
    last: Option<LogId>,
    membership: StoredMembership,
}

/// Returns the state in the stored snapshot, or an empty state if there is no snapshot.
pub(crate) fn load_state(storage: &dyn Storage) -> Result<Arc<ClusterState>, StorageError> {
    Ok(load(storage)?.state)
}

/// Returns the state after the last entry of the Raft log in `storage`, committed or not, with the
/// id of this entry. No control plane may have the storage open.
pub(crate) fn replay(storage: &dyn Storage) -> Result<(ClusterState, Option<LogId>), StorageError> {
    let mut applied = load(storage)?;
    let last = storage.log_bounds()?.map_or(0, |(_, last)| last);
    loop {
        let next = applied.last.as_ref().map_or(0, |id| id.index() + 1);
        let records = if next <= last {
            storage.read_log(next, last + 1, REPLAY_BYTES)?
        } else {
            Vec::new()
        };
        if records.is_empty() {
            return Ok((Arc::unwrap_or_clone(applied.state), applied.last));
        }
        for record in records {
            let entry = decode_entry(storage, &record)?;
            applied.last = Some(entry.log_id());
            if let EntryPayload::Normal(command) = entry.payload {
                let done = apply_command(&mut applied, record.index, &command, false, &|| ());
                let _refused = done.map_err(|error| StorageError::damaged(storage, error))?;
            }
        }
    }
}

fn load(storage: &dyn Storage) -> Result<AppliedState, StorageError> {
    let Some(stored) = stored_snapshot(storage)? else {
        return Ok(AppliedState::default());
    };
    let state = codec::decode_state("snapshot state", &stored.snapshot)
        .map_err(|error| StorageError::damaged(storage, error))?;
    Ok(AppliedState::of_snapshot(state, &stored.meta))
}

impl AppliedState {
    fn of_snapshot(state: ClusterState, meta: &SnapshotMeta) -> Self {
        Self {
            plans: PlanHistory::starting_after(state.applied()),
            state: Arc::new(state),
            last: meta.last_log_id,
            membership: meta.last_membership.clone(),
        }
    }
}

fn stored_snapshot(storage: &dyn Storage) -> Result<Option<Snapshot>, StorageError> {
    // The value is empty after `RaftControlPlane::forget_member`.
    let known = storage.snapshot()?.filter(|bytes| !bytes.is_empty());
    let Some(bytes) = known else {
        return Ok(None);
    };
    frames::decode("snapshot", &bytes)
        .map(Some)
        .map_err(|error| StorageError::damaged(storage, error))
}

impl StateMachine {
    /// Opens the state machine with the state of the snapshot in `storage`.
    pub(crate) fn open(
        storage: Arc<dyn Storage>,
        writer: Writer,
        view: Arc<ViewCell>,
        execution: Execution,
    ) -> Result<Self, StorageError> {
        let applied = load(&*storage)?;
        Ok(Self {
            shared: Arc::new(Shared {
                stored: Arc::new(tokio::sync::Mutex::new(applied.last)),
                storage,
                writer,
                view,
                execution,
                applied: Mutex::new(applied),
            }),
        })
    }

    fn lock(&self) -> MutexGuard<'_, AppliedState> {
        self.shared
            .applied
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns where work on `state` runs.
    fn execution_for(&self, state: &ClusterState) -> Execution {
        if state.partitions().len() >= MANY_PARTITIONS {
            self.shared.execution
        } else {
            Execution::Inline
        }
    }

    async fn set(&self, applied: AppliedState) -> io::Result<()> {
        let index = applied.last.as_ref().map_or(0, LogId::index);
        self.shared
            .storage
            .set_feature_level(applied.state.feature_level());
        let view = Arc::clone(&self.shared.view);
        let publishing = self.execution_for(&applied.state).run(move || {
            view.publish_state(&applied.state, &applied.plans, index);
            applied
        });
        let applied = publishing.await.map_err(io::Error::other)?;
        *self.lock() = applied;
        Ok(())
    }

    async fn save(&self, snapshot: &Snapshot) -> io::Result<()> {
        let mut newest = self.shared.stored.lock().await;
        let covers = snapshot.meta.last_log_id;
        if *newest > covers {
            return Ok(());
        }
        let bytes = frames::encode("snapshot", snapshot).map_err(io::Error::other)?;
        let op = WriteOp::SaveSnapshot(Bytes::from(bytes));
        self.shared.writer.write(vec![op]).await?;
        *newest = covers;
        Ok(())
    }
}

impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine").finish_non_exhaustive()
    }
}

/// Applies one command to `applied`. After an error, `applied` must not be used any more.
fn apply_command(
    applied: &mut AppliedState,
    index: u64,
    command: &CommandBytes,
    has_proposer: bool,
    concerns_all: &dyn Fn(),
) -> io::Result<Result<Applied, Rejected>> {
    let AppliedState { state, plans, .. } = applied;
    command::apply(
        state,
        plans,
        LogIndex(index),
        &command.0,
        has_proposer,
        concerns_all,
    )
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.lock();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let mut applied = self.lock().clone();
        let mut replies = Vec::new();
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let log_id = entry.log_id();
            let reply = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(command) => {
                    let view = Arc::clone(&self.shared.view);
                    let has_proposer = responder.is_some();
                    let applying = self.execution_for(&applied.state).run(move || {
                        let index = log_id.index();
                        let wake = || view.wake_all_next();
                        let result =
                            apply_command(&mut applied, index, &command, has_proposer, &wake);
                        (applied, result)
                    });
                    let result;
                    (applied, result) = applying.await.map_err(io::Error::other)?;
                    Some(result?)
                }
                EntryPayload::Membership(membership) => {
                    applied.membership = StoredMembership::new(Some(log_id), membership);
                    None
                }
            };
            if reply.is_none() {
                self.shared.view.wake_all_next();
            }
            applied.last = Some(log_id);
            replies.extend(responder.map(|responder| (responder, Reply(reply))));
        }
        // Publish the state before responding, so that proposers read their own writes from the
        // view.
        self.set(applied).await?;
        for (responder, reply) in replies {
            responder.send(reply);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let bytes = self.lock().state.data_bytes();
        if bytes > SNAPSHOT_DATA_MAX_BYTES && !force {
            let limit = SNAPSHOT_DATA_MAX_BYTES;
            tracing::warn!(
                bytes,
                limit,
                "too much custom data to compact the Raft log: delete some"
            );
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        // The builder needs a copy: it must not see entries that are applied after this call.
        let applied = self.lock().clone();
        Self {
            shared: Arc::new(Shared {
                storage: Arc::clone(&self.shared.storage),
                writer: self.shared.writer.clone(),
                view: Arc::clone(&self.shared.view),
                execution: self.shared.execution,
                applied: Mutex::new(applied),
                stored: Arc::clone(&self.shared.stored),
            }),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Bytes,
    ) -> Result<(), io::Error> {
        let bytes = snapshot.clone();
        let decode =
            move || codec::decode_state("snapshot state", &bytes).map_err(io::Error::other);
        let decoding = self.shared.execution.run(decode);
        let state: ClusterState = decoding.await.map_err(io::Error::other)??;
        let snapshot = Snapshot {
            meta: meta.clone(),
            snapshot,
        };
        self.save(&snapshot).await?;
        self.shared.view.wake_all_next();
        self.set(AppliedState::of_snapshot(state, meta)).await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        stored_snapshot(&*self.shared.storage).map_err(io::Error::other)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for StateMachine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let applied = self.lock().clone();
        let meta = SnapshotMeta {
            last_log_id: applied.last,
            last_membership: applied.membership,
        };
        let state = applied.state;
        let encode =
            move || codec::encode_state("snapshot state", &state).map_err(io::Error::other);
        let encoding = self.shared.execution.run(encode);
        let state = encoding.await.map_err(io::Error::other)??;
        let snapshot = Snapshot {
            meta,
            snapshot: Bytes::from(state),
        };
        self.save(&snapshot).await?;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_command_stops_the_node() {
        let mut applied = AppliedState::default();
        let before = Arc::clone(&applied.state);
        for bytes in [&b""[..], b"\x02", b"\x01\xff\xff\xff"] {
            let command = CommandBytes(Bytes::from_static(bytes));
            let error = apply_command(&mut applied, 7, &command, true, &|| ()).unwrap_err();
            let text = error.to_string();
            assert!(
                text.starts_with("cannot apply log entry 7: command "),
                "{text}"
            );
            assert_eq!(applied.state, before);
        }
    }
}
