//! The handle of the task that runs hooks, which `driver/hooks.rs` holds.
//!
//! The task itself is in `dispatch`, and the code for a single hook call is in `call`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clusterkit_base::tasks::{Ended, Task};
use clusterkit_core::control::View;
use clusterkit_core::hooks::HookAcks;
use clusterkit_core::id::{EventSeq, RaftId};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::Subscriber;
use super::call::Context;
use super::dispatch::Dispatcher;
use super::host::{HookSettings, Host};

/// How many batches of acknowledgements may wait to be proposed. A longer queue would not help,
/// because the batches would only be merged later.
const ACK_BATCHES: usize = 2;

/// Runs the hooks of this node. Dropping it aborts them.
#[derive(Debug)]
pub(crate) struct HookRunner {
    views: watch::Sender<Option<Arc<View>>>,
    cursor: Arc<AtomicU64>,
    stop: CancellationToken,
    task: Task<()>,
    grace: Duration,
}

impl HookRunner {
    /// Starts calling the hooks of `subscriber` for the events after `cursor`, on behalf of the
    /// member `me`.
    pub(crate) fn start(
        subscriber: Arc<dyn Subscriber>,
        host: Host,
        me: RaftId,
        cursor: EventSeq,
        settings: HookSettings,
    ) -> (Self, mpsc::Receiver<HookAcks>) {
        let (views, fed) = watch::channel(None);
        let (acks, answers) = mpsc::channel(ACK_BATCHES);
        let position = Arc::new(AtomicU64::new(cursor.0));
        let stop = CancellationToken::new();
        let grace = settings.grace;
        let supervisor = Arc::clone(&host.supervisor);
        let context = Arc::new(Context {
            subscriber,
            host,
            me,
            settings,
            views: fed,
            cursor: Arc::clone(&position),
            stop: stop.clone(),
        });
        let dispatcher = Dispatcher::new(context, cursor, acks);
        let runner = Self {
            views,
            cursor: position,
            stop,
            task: Task::spawn(supervisor.watch("hook dispatcher", Box::pin(dispatcher.run()))),
            grace,
        };
        (runner, answers)
    }

    /// Passes `view` to the task. Returns at once.
    pub(crate) fn feed(&self, view: Arc<View>) {
        self.views.send_replace(Some(view));
    }

    /// Returns the last event up to which no hook has to be called after a restart; see
    /// `clusterkit_core::hooks::HookOrder::cursor`.
    pub(crate) fn cursor(&self) -> EventSeq {
        EventSeq(self.cursor.load(Ordering::Acquire))
    }

    /// Starts no more hooks, gives running hooks their grace period, then aborts and joins those
    /// that are still running. Returns the last cursor.
    ///
    /// # Cancel safety
    /// Dropping the future aborts the hooks that still run.
    pub(crate) async fn shutdown(self) -> EventSeq {
        self.stop.cancel();
        // The task enforces the grace period itself. The extra second lets it join the hooks that
        // it aborts.
        let limit = self.grace.saturating_add(Duration::from_secs(1));
        let Self { task, cursor, .. } = self;
        if task.join_within(limit).await == Ended::Aborted {
            tracing::warn!("hooks did not stop in time and were aborted");
        }
        EventSeq(cursor.load(Ordering::Acquire))
    }
}
