//! The task behind `runner`: calls the hooks, and forwards their acknowledgements.
//!
//! `clusterkit_core::hooks::HookOrder` decides which hook is called when, and when it is called
//! again.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use clusterkit_base::clock::SLEEP_MAX;
use clusterkit_base::tasks::{Ended, TaskSet, panic_message};
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::control::View;
use clusterkit_core::hooks::{
    CallId, End, HookAcks, HookKind, HookNote, HookOrder, HookOutput, Limits,
};
use clusterkit_core::id::EventSeq;
use clusterkit_core::notice::Notice;
use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tracing::Instrument as _;

use super::call::{Called, Context, HookCall};
use super::payload::ClusterEvent;
use crate::telemetry::logging;

pub(super) struct Dispatcher {
    context: Arc<Context>,
    order: HookOrder,
    views: watch::Receiver<Option<Arc<View>>>,
    view: Option<Arc<View>>,
    answers: mpsc::Sender<HookAcks>,
    /// The calls that have not ended.
    calls: BTreeMap<CallId, HookCall>,
    tasks: TaskSet<(CallId, Called)>,
}

impl Dispatcher {
    pub(super) fn new(
        context: Arc<Context>,
        cursor: EventSeq,
        answers: mpsc::Sender<HookAcks>,
    ) -> Self {
        let handles = HookKind::ALL.into_iter();
        let handles = handles.filter(|hook| context.subscriber.handles(*hook));
        let limits = Limits {
            at_once: context.settings.at_once,
            queue: context.settings.queue,
        };
        Self {
            order: HookOrder::new(context.me, cursor, handles.collect_tree(), limits)
                .with_observer(context.subscriber.observes_partitions())
                .with_stale_cleanup(context.subscriber.moves_data()),
            views: context.views.clone(),
            context,
            view: None,
            answers,
            calls: BTreeMap::new(),
            tasks: TaskSet::new(),
        }
    }

    pub(super) async fn run(mut self) {
        let stop = self.context.stop.clone();
        let answers = self.answers.clone();
        while !stop.is_cancelled() {
            self.take_view();
            self.start_due_calls();
            let now = self.context.host.clock.now();
            let left = self.order.wakes_at().saturating_since(now);
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = self.tasks.join_next() => self.ended(ended),
                fed = self.views.changed() => if fed.is_err() { return },
                permit = answers.reserve(), if self.order.has_answers() => {
                    let due = self.order.answers(now);
                    // If the receiver is gone, this node is stopping, and no more acknowledgements
                    // are proposed.
                    if let Ok(permit) = permit {
                        permit.send(due);
                    }
                }
                () = tokio::time::sleep(left.min(SLEEP_MAX)) => {}
            }
        }
        self.finish().await;
    }

    /// Waits for running hooks until the grace period expires, then aborts the hooks that are still
    /// running.
    async fn finish(mut self) {
        let grace = self.context.settings.grace;
        let drained = timeout(grace, async {
            while let Some(ended) = self.tasks.join_next().await {
                self.ended(ended);
            }
        });
        if drained.await.is_err() {
            let running = self.order.figures().running;
            tracing::warn!(running, ?grace, "aborting hooks that did not end in time");
        }
        if self.order.has_answers() {
            // Best effort: acknowledgements that are lost here are requested again at the next
            // start.
            let due = self.order.answers(self.context.host.clock.now());
            let _ = self.answers.try_send(due);
        }
        self.tasks.abort_all().await;
        self.publish();
        self.context
            .host
            .counters
            .running
            .store(0, Ordering::Relaxed);
    }

    fn take_view(&mut self) {
        let newest = self.views.borrow_and_update().clone();
        let Some(newest) = newest else { return };
        let known = self.view.as_ref();
        if !known.is_some_and(|view| Arc::ptr_eq(view, &newest)) {
            self.order.take_state(Arc::clone(&newest.state));
            self.view = Some(newest);
        }
    }

    /// Makes the calls that are due.
    fn start_due_calls(&mut self) {
        let mut events = Vec::new();
        while let Some(output) = self.order.poll(self.context.host.clock.now()) {
            match output {
                HookOutput::Call { id, seq, call } => {
                    let now = self.context.host.clock.now();
                    let call = HookCall::new(seq, ClusterEvent::of(call), now);
                    self.calls.insert(id, call.clone());
                    let context = Arc::clone(&self.context);
                    let span = call.span.clone();
                    let calling = async move { call.run(&context).await };
                    self.spawn(id, calling.instrument(span));
                }
                HookOutput::Cancel(id) => {
                    if let Some(call) = self.calls.get(&id) {
                        call.cancelled.cancel();
                    }
                }
                HookOutput::Note(HookNote::Event(event)) => events.push(event),
                HookOutput::Note(note) => log(&note),
            }
        }
        if let Some(view) = self.view.as_ref().filter(|_| !events.is_empty()) {
            logging::tell(&events, &view.state, self.context.host.clock.wall());
        }
        self.publish();
    }

    fn spawn(&mut self, id: CallId, call: impl Future<Output = Called> + Send + 'static) {
        // The call itself catches panics. A panic that still escapes comes from dropping one of the
        // application's values.
        let call = AssertUnwindSafe(call).catch_unwind();
        let program = &self.context.host.program;
        self.tasks.spawn_on(program, async move {
            let called = call.await;
            let dropped = |panic: Box<_>| Called::Panicked(panic_message(&*panic));
            (id, called.unwrap_or_else(dropped))
        });
    }

    fn ended(&mut self, ended: Ended<(CallId, Called)>) {
        let Ended::Done((id, called)) = ended else {
            return; // Aborted at shutdown: a call catches its panics.
        };
        let counters = Arc::clone(&self.context.host.counters);
        let end = match &called {
            Called::Ok => End::Done,
            Called::Admitted(epoch) => End::Admitted(*epoch),
            Called::Later(_) => End::Later,
            Called::Err(_) | Called::Panicked(_) => End::Failed,
            Called::Cancelled => End::Cancelled,
            // The next process calls the hook again.
            Called::Stopped => return,
        };
        let again_in = self.order.ended(id, end, self.context.host.clock.now());
        if let Called::Later(copy) = called {
            let Some(call) = self.calls.get(&id).cloned() else {
                return;
            };
            let context = Arc::clone(&self.context);
            let span = call.span.clone();
            let waiting = async move { call.wait(*copy, &context).await };
            return self.spawn(id, waiting.instrument(span));
        }
        let call = self.calls.remove(&id);
        if let Some(call) = &call {
            call.measure(&called, &self.context);
        }
        match &called {
            Called::Ok | Called::Admitted(_) => counters.succeeded.fetch_add(1, Ordering::Relaxed),
            Called::Panicked(_) => counters.panicked.fetch_add(1, Ordering::Relaxed),
            Called::Err(_) => counters.failed.fetch_add(1, Ordering::Relaxed),
            _ => return,
        };
        if let (End::Failed, Some(call)) = (end, call) {
            tracing::warn!(hook = call.event.hook(), seq = %call.seq, about = %call.event.about(),
                problem = %called, ?again_in, "a hook failed");
            let text = format!(
                "the hook {} keeps failing for {}",
                call.event.hook(),
                call.event.about()
            );
            let notice = Notice::new("hook", text)
                .with_error(&called)
                .with_next("fix the application");
            let host = &self.context.host;
            let now = self.context.host.clock.now();
            host.notices
                .record_failure(notice, now..now, again_in.unwrap_or_default());
        }
    }

    fn publish(&self) {
        let cursor = self.order.cursor();
        self.context.cursor.store(cursor.0, Ordering::Release);
        self.context.host.counters.publish(self.order.figures());
    }
}

/// Logs a warning if hooks could not be called, because their events were dropped or the record of
/// a node was deleted.
fn log(note: &HookNote) {
    match note {
        HookNote::Event(_) => {}
        HookNote::Forgotten(seq, hook) => tracing::warn!(
            %seq,
            hook = hook.as_str(),
            "the record of a node was deleted before the hook for its event could be called"
        ),
        HookNote::Missed(missed) => tracing::warn!(
            from = %missed.from,
            to = %missed.to,
            "events about nodes were dropped before their hooks could be called"
        ),
    }
}
