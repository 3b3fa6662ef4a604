//! A copy in progress: with [`Copying`], an application acknowledges after the hook has returned,
//! and reports its progress.
//!
//! `clusterkit_core::hooks` decides when the hook is called, and called again;
//! `clusterkit_core::copying` evaluates the reports.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use clusterkit_core::config::ConfigError;
use clusterkit_core::control::View;
use clusterkit_core::copying::{CopyProgress, CopyReport};
use clusterkit_core::hooks::HookAck;
use clusterkit_core::id::{Epoch, PartitionId, RaftId, StageId};
use clusterkit_core::state::ClusterState;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::payload::PartitionChange;

/// An error from acknowledging a copy, or from reporting its progress.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CopyError {
    /// The change does not ask this node for a copy: it is about another node or another stage, or
    /// comes from an event stream. Nothing happened.
    #[error("partition {partition}: stage {stage} does not ask this node for a copy")]
    NotAsked {
        /// The partition.
        partition: PartitionId,
        /// The stage of the change.
        stage: StageId,
    },
    /// The copy was already acknowledged: the hook has returned, or a [`Copying`] was taken before.
    /// Nothing happened.
    #[error(
        "partition {partition}: stage {stage} was already acknowledged, or its `Copying` taken"
    )]
    Answered {
        /// The partition.
        partition: PartitionId,
        /// The stage of the change.
        stage: StageId,
    },
    /// The cluster no longer waits for this copy: its move was cancelled, this node was marked
    /// down, or the hook was called again. The copy is void. If the cluster needs another copy, it
    /// calls the hook again.
    #[error("partition {partition}: stage {stage} has ended; {}", asked(*.now))]
    Ended {
        /// The partition.
        partition: PartitionId,
        /// The stage that has ended.
        stage: StageId,
        /// The stage under which this node must now copy the partition, if any.
        now: Option<StageId>,
    },
    /// The node shut down before it knew whether the acknowledgement was committed.
    #[error(
        "partition {partition}: the node stopped, and it is unknown whether stage {stage} is \
         synced"
    )]
    Unknown {
        /// The partition.
        partition: PartitionId,
        /// The stage.
        stage: StageId,
    },
    /// The text of a report is too long. Nothing was reported.
    #[error(transparent)]
    Text(ConfigError),
}

fn asked(now: Option<StageId>) -> String {
    match now {
        Some(now) => format!("this node has to copy it under stage {now}"),
        None => String::from("this node need not copy it now"),
    }
}

/// The outcome of a copy. `Ok` means that it is complete, and holds the epoch of the primary that
/// admitted this node, if one did. `Err` holds the reason for a failure.
type Said = Result<Option<Epoch>, String>;

/// A copy that the application acknowledges later: see [`PartitionChange::later`].
///
/// If this value is dropped without an acknowledgement, the copy has failed, and the hook is
/// retried with the same backoff as after an error. So a task that panics or is aborted does not
/// block the move.
#[derive(Debug)]
#[must_use = "a copy that is dropped has failed"]
pub struct Copying {
    call: Arc<CopyCall>,
    answer: oneshot::Sender<Said>,
}

impl Copying {
    /// Returns the partition that is copied.
    #[must_use]
    pub fn partition(&self) -> PartitionId {
        self.call.partition
    }

    /// Returns the id of the stage that asks for the copy.
    #[must_use]
    pub fn stage(&self) -> StageId {
        self.call.stage
    }

    /// Reports the progress of the copy: see [`PartitionChange::progress`].
    ///
    /// # Errors
    /// [`CopyError::Ended`], [`CopyError::Text`].
    pub fn progress(
        &self,
        done: u64,
        total: impl Into<Option<u64>>,
        text: &str,
    ) -> Result<(), CopyError> {
        self.call.report(done, total.into(), text)
    }

    /// Acknowledges that this node has every write of the partition, and waits until that is
    /// committed.
    ///
    /// # Errors
    /// [`CopyError::Ended`] when the stage ended first; it names the new stage, if any.
    /// [`CopyError::Unknown`] when the node stops while it waits.
    ///
    /// # Cancel safety
    /// The acknowledgement is sent when the future is first polled. Dropping the future afterwards
    /// does not withdraw it.
    pub async fn synced(self) -> Result<(), CopyError> {
        let Self { call, answer } = self;
        call.give(answer, Ok(None))?;
        call.taken().await
    }

    /// Reports that this node has every write of the partition, and that the primary of `epoch` no
    /// longer acknowledges any write without this node. Use this in place of [`Self::synced`] if
    /// primaries do not send each write to all nodes that are copying the partition. If another
    /// node has become the primary, the hook is called again.
    ///
    /// # Errors
    /// The same as for [`Self::synced`].
    ///
    /// # Cancel safety
    /// The acknowledgement is sent when the future is first polled. Dropping the future afterwards
    /// does not withdraw it.
    pub async fn admitted(self, epoch: Epoch) -> Result<(), CopyError> {
        let Self { call, answer } = self;
        call.give(answer, Ok(Some(epoch)))?;
        call.taken().await
    }

    /// Reports that this attempt has failed. The hook is retried with backoff, while the
    /// stage is open.
    ///
    /// # Errors
    /// [`CopyError::Ended`] when the stage ended first.
    pub fn failed(self, reason: impl fmt::Display) -> Result<(), CopyError> {
        self.call.give(self.answer, Err(reason.to_string()))
    }

    /// Waits until the cluster no longer needs this copy. The application should then stop
    /// copying.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn ended(&self) {
        self.call.over.cancelled().await;
    }
}

impl PartitionChange {
    /// Lets the application acknowledge a local [`ChangeStage::Syncing`] after the hook has
    /// returned. `Ok` from the hook then has no meaning; the copy is synced when
    /// [`Copying::synced`] is called. Use this for long copies: the hook returns early, and frees
    /// its slot among the concurrent hooks. Further calls about the partition wait until the
    /// application has acknowledged or the stage has ended.
    ///
    /// ```
    /// # async fn pull(_: &clusterkit::hooks::Copying) -> std::io::Result<()> { Ok(()) }
    /// use clusterkit::Hooks;
    /// use clusterkit::event::ChangeStage;
    /// use clusterkit::hooks::PartitionChange;
    ///
    /// let hooks = Hooks::new().on_partition_change(|change: PartitionChange| async move {
    ///     if change.local && change.stage == ChangeStage::Syncing {
    ///         let copying = change.later()?;
    ///         tokio::spawn(async move {
    ///             tokio::select! {
    ///                 // The move was cancelled.
    ///                 () = copying.ended() => return Ok(()),
    ///                 pulled = pull(&copying) => if let Err(error) = pulled {
    ///                     return copying.failed(error);
    ///                 }
    ///             }
    ///             copying.synced().await
    ///         });
    ///     }
    ///     Ok(())
    /// });
    /// ```
    ///
    /// # Errors
    /// [`CopyError::NotAsked`], [`CopyError::Answered`].
    ///
    /// [`ChangeStage::Syncing`]: clusterkit_core::event::ChangeStage::Syncing
    pub fn later(&self) -> Result<Copying, CopyError> {
        let call = self.asked_copy()?;
        let answer = call.answer().take();
        let answer = answer.ok_or(CopyError::Answered {
            partition: self.partition,
            stage: self.stage_id,
        })?;
        let call = Arc::clone(call);
        Ok(Copying { call, answer })
    }

    /// Returns whether the application has chosen to acknowledge after the hook has returned. This
    /// is meant for simulations, which check the hook calls.
    #[must_use]
    pub fn is_left_for_later(&self) -> bool {
        let call = self.copy.as_ref();
        call.is_some_and(|call| call.answer().is_none())
    }

    /// Reports the progress of the copy that a local [`ChangeStage::Syncing`] asks for: `done` of
    /// `total`, in any unit, and a `text` of at most 128 bytes. A few heartbeat intervals later,
    /// every node shows the progress in its list of operations.
    ///
    /// A copy that makes progress is not overdue: the copy deadline starts again with each report
    /// in which `done` is higher than ever before in this stage.
    ///
    /// # Errors
    /// [`CopyError::NotAsked`], [`CopyError::Ended`], [`CopyError::Text`].
    ///
    /// [`ChangeStage::Syncing`]: clusterkit_core::event::ChangeStage::Syncing
    pub fn progress(
        &self,
        done: u64,
        total: impl Into<Option<u64>>,
        text: &str,
    ) -> Result<(), CopyError> {
        self.asked_copy()?.report(done, total.into(), text)
    }

    fn asked_copy(&self) -> Result<&Arc<CopyCall>, CopyError> {
        self.copy.as_ref().ok_or(CopyError::NotAsked {
            partition: self.partition,
            stage: self.stage_id,
        })
    }
}

/// The newest progress report of each copy on this node, until the task that drives the member
/// takes it.
#[derive(Debug, Default)]
pub(crate) struct Copies(Mutex<BTreeMap<(PartitionId, StageId), CopyReport>>);

impl Copies {
    fn reports(&self) -> MutexGuard<'_, BTreeMap<(PartitionId, StageId), CopyReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the reports since the last call.
    pub(crate) fn take(&self) -> Vec<CopyReport> {
        std::mem::take(&mut *self.reports()).into_values().collect()
    }
}

/// One call of a hook that asks for a copy. The payload and its [`Copying`] share it.
pub(crate) struct CopyCall {
    me: RaftId,
    partition: PartitionId,
    stage: StageId,
    /// Cancelled when the cluster no longer waits for the acknowledgement.
    over: CancellationToken,
    /// The sender of the acknowledgement. `None` once the hook has returned, or a `Copying` has
    /// taken the sender.
    answer: Mutex<Option<oneshot::Sender<Said>>>,
    views: watch::Receiver<Option<Arc<View>>>,
    copies: Arc<Copies>,
}

/// The receiving end of a [`CopyCall`]. Dropping it ends the call.
pub(super) struct AwaitedCopy {
    pub(super) call: Arc<CopyCall>,
    pub(super) answer: oneshot::Receiver<Said>,
    _over: DropGuard,
}

impl AwaitedCopy {
    pub(super) fn new(
        me: RaftId,
        partition: PartitionId,
        stage: StageId,
        views: watch::Receiver<Option<Arc<View>>>,
        copies: Arc<Copies>,
    ) -> Self {
        let (sender, answer) = oneshot::channel();
        let over = CancellationToken::new();
        let call = CopyCall {
            me,
            partition,
            stage,
            over: over.clone(),
            answer: Mutex::new(Some(sender)),
            views,
            copies,
        };
        Self {
            call: Arc::new(call),
            answer,
            _over: over.drop_guard(),
        }
    }

    /// Records that the hook has returned. Returns whether the application acknowledges later.
    pub(super) fn is_left_for_later(&self) -> bool {
        self.call.answer().take().is_none()
    }
}

impl CopyCall {
    fn answer(&self) -> MutexGuard<'_, Option<oneshot::Sender<Said>>> {
        self.answer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn report(&self, done: u64, total: Option<u64>, text: &str) -> Result<(), CopyError> {
        let progress = CopyProgress::new(done, total, text).map_err(CopyError::Text)?;
        if self.over.is_cancelled() {
            return Err(self.ended());
        }
        let report = CopyReport::new(self.me, self.partition, self.stage, progress);
        let copy = (self.partition, self.stage);
        self.copies.reports().insert(copy, report);
        Ok(())
    }

    fn give(&self, answer: oneshot::Sender<Said>, said: Said) -> Result<(), CopyError> {
        if self.over.is_cancelled() || answer.send(said).is_err() {
            Err(self.ended())
        } else {
            Ok(())
        }
    }

    /// Waits until the cluster has recorded that this node is in sync.
    async fn taken(&self) -> Result<(), CopyError> {
        let mut views = self.views.clone();
        loop {
            let view = views.borrow_and_update().clone();
            match view.and_then(|view| self.is_taken(&view.state)) {
                Some(true) => return Ok(()),
                Some(false) => return Err(self.ended()),
                None => {}
            }
            if views.changed().await.is_err() {
                let partition = self.partition;
                let stage = self.stage;
                return Err(CopyError::Unknown { partition, stage });
            }
        }
    }

    /// Returns whether the stage ended with this node in sync, or `None` while the cluster still
    /// waits for the acknowledgement.
    fn is_taken(&self, state: &ClusterState) -> Option<bool> {
        let open = (self.partition, self.stage);
        if HookAck::Synced.is_awaited(state, self.me, open) {
            return None;
        }
        let partition = state.partition(self.partition)?;
        let in_sync = partition.in_sync().any(|member| member == self.me);
        Some(in_sync || partition.is_syncing(self.me, self.stage))
    }

    fn ended(&self) -> CopyError {
        let view = self.views.borrow().clone();
        let partition = view
            .as_ref()
            .and_then(|view| view.state.partition(self.partition));
        let now = partition.and_then(|partition| partition.stage_of(self.me));
        CopyError::Ended {
            partition: self.partition,
            stage: self.stage,
            now,
        }
    }
}

impl fmt::Debug for CopyCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CopyCall")
            .field("partition", &self.partition)
            .field("stage", &self.stage)
            .field("is_over", &self.over.is_cancelled())
            .finish_non_exhaustive()
    }
}
