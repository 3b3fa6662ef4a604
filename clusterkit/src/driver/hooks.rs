//! Connects the hooks to the control plane: passes every view to the runner, and proposes the
//! results of the hooks.
//!
//! `hooks/runner.rs` calls the hooks. This file also persists the cursor: the last event that this
//! node has handled.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_base::disk::Directory;
use clusterkit_base::tasks::Execution;
use clusterkit_core::hooks::{HookAcks, HookOrder};
use clusterkit_core::id::{ClusterId, EventSeq, RaftId};
use tokio_util::sync::CancellationToken;

use crate::hooks::{HookRunner, Host};
use crate::node::inner::Inner;

/// How often the cursor is saved. After a crash, the hooks that ran since the last save may run
/// again.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// The file in the data directory that holds the cursor.
const CURSOR_FILE: &str = "hooks.cursor";

/// Passes the views to the hook runner until the node stops or is no longer a member.
pub(crate) async fn run(inner: Arc<Inner>) {
    let (Some(me), Some(cluster)) = (inner.local.raft_id(), inner.local.cluster()) else {
        return;
    };
    let control = inner.raft.control().plane();
    let cursor_file = CursorFile::new(
        Arc::clone(&inner.settings.directory),
        inner.settings.environment.execution,
        cluster,
        me,
    );
    let mut view = control.view();
    let start = cursor_file
        .read()
        .await
        .unwrap_or_else(|| HookOrder::first_cursor(&view.state, me));
    let subscriber = Arc::clone(&inner.settings.hooks);
    let settings = inner.settings.hook_settings.clone();
    let host = Host {
        program: inner.runtimes.program.clone(),
        clock: Arc::clone(&inner.clock),
        counters: Arc::clone(&inner.hook_counters),
        copies: Arc::clone(&inner.copies),
        guards: Arc::clone(&inner.ownership.guards),
        measured: Arc::clone(&inner.measured),
        notices: Arc::clone(&inner.notices),
        supervisor: Arc::clone(&inner.supervisor),
    };
    let (runner, mut answers) = HookRunner::start(subscriber, host, me, start, settings);
    // This runs concurrently with the loop that passes the views: a proposal may wait for a leader,
    // but hooks must not.
    let answering = async {
        while let Some(acks) = answers.recv().await {
            propose_results(&inner, me, acks).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::pin!(answering);
    let feeding_ends = CancellationToken::new();
    let mut written = {
        // The cursor is saved concurrently too, because the disk may be slow.
        let saving = cursor_file.follow(&runner, start, &feeding_ends);
        tokio::pin!(saving);
        loop {
            runner.feed(Arc::clone(&view));
            if inner.local.was_removed(&view) {
                break;
            }
            tokio::select! {
                newer = control.changed_for(view.version, None) => view = newer,
                () = &mut answering => {}
                _ = &mut saving => {}
                () = inner.local.handed_over.cancelled() => break,
            }
        }
        feeding_ends.cancel();
        saving.await
    };
    let ending = runner.shutdown();
    tokio::pin!(ending);
    let last = loop {
        tokio::select! {
            last = &mut ending => break last,
            // The results of hooks that finish in time are still proposed.
            () = &mut answering => {}
        }
    };
    cursor_file.save(&mut written, last).await;
}

/// Proposes the results of hooks. If a proposal fails, the runner sends them again.
async fn propose_results(inner: &Inner, node: RaftId, answers: HookAcks) {
    for command in answers.commands(node, inner.clock.wall()) {
        let proposed = tokio::select! {
            proposed = inner.raft.propose(command) => proposed,
            () = inner.local.stop.cancelled() => return,
        };
        if let Err(error) = proposed {
            tracing::debug!(%error, "could not propose the result of a hook yet");
        }
    }
}

/// The file with the cursor of one membership.
struct CursorFile {
    directory: Arc<dyn Directory>,
    execution: Execution,
    owner: String,
}

impl CursorFile {
    fn new(
        directory: Arc<dyn Directory>,
        execution: Execution,
        cluster: ClusterId,
        me: RaftId,
    ) -> Self {
        Self {
            directory,
            execution,
            owner: format!("{cluster} {me}"),
        }
    }

    /// Returns the cursor that this membership saved last.
    async fn read(&self) -> Option<EventSeq> {
        let directory = Arc::clone(&self.directory);
        let read = self
            .execution
            .run(move || directory.read(CURSOR_FILE))
            .await;
        let content = match read {
            Ok(Ok(content)) => content?,
            Ok(Err(error)) => {
                tracing::warn!(%error, "could not read the hook cursor: hooks run again");
                return None;
            }
            Err(panic) => {
                tracing::warn!(panic, "could not read the hook cursor: hooks run again");
                return None;
            }
        };
        let text = String::from_utf8(content).ok()?;
        let (owner, seq) = text.trim().rsplit_once(' ')?;
        if owner == self.owner {
            seq.parse().ok().map(EventSeq)
        } else {
            None
        }
    }

    /// Saves the cursor of `runner` at intervals until `end`. Returns the value that was saved
    /// last.
    async fn follow(
        &self,
        runner: &HookRunner,
        start: EventSeq,
        end: &CancellationToken,
    ) -> EventSeq {
        let mut written = start;
        let mut ticks = tokio::time::interval(SAVE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = end.cancelled() => return written,
            }
            self.save(&mut written, runner.cursor()).await;
        }
    }

    async fn save(&self, written: &mut EventSeq, cursor: EventSeq) {
        if cursor == *written {
            return;
        }
        let directory = Arc::clone(&self.directory);
        let line = format!("{} {cursor}\n", self.owner);
        let writing = self
            .execution
            .run(move || directory.publish(CURSOR_FILE, line.as_bytes()))
            .await;
        match writing {
            Ok(Ok(())) => *written = cursor,
            Ok(Err(error)) => tracing::warn!(%error, "could not save the hook cursor"),
            Err(panic) => tracing::warn!(panic, "could not save the hook cursor"),
        }
    }
}

#[cfg(test)]
mod tests {
    use clusterkit_base::disk::OsDirectory;

    use super::*;

    #[tokio::test]
    async fn a_cursor_belongs_to_one_membership() {
        let temporary = tempfile::tempdir().unwrap();
        let directory: Arc<dyn Directory> = Arc::new(OsDirectory::new(temporary.path()));
        let cluster = ClusterId::from_bytes([7; 16]);
        let file = CursorFile::new(
            Arc::clone(&directory),
            Execution::Threads,
            cluster,
            RaftId(9),
        );
        assert_eq!(file.read().await, None);
        let mut written = EventSeq(0);
        file.save(&mut written, EventSeq(41)).await;
        assert_eq!(written, EventSeq(41));
        assert_eq!(file.read().await, Some(EventSeq(41)));
        let other = CursorFile::new(
            Arc::clone(&directory),
            Execution::Threads,
            cluster,
            RaftId(10),
        );
        assert_eq!(other.read().await, None);
        directory.publish(CURSOR_FILE, b"garbage").unwrap();
        assert_eq!(file.read().await, None);
    }
}
