//! [`Answers`]: where the answers of the writes of one turn arrive, and [`Writer`], the record that
//! travels with each of those writes.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

/// The result of an operation, in the type of its state.
pub(crate) type AnyAnswer = Box<dyn Any + Send>;

/// The index of a write in its turn, and its answer. Without an answer, its outcome is unknown.
pub(crate) type Arrival = (usize, Option<AnyAnswer>);

/// The receiving end. When it is dropped, its writes count as abandoned.
#[derive(Default)]
pub(crate) struct Answers(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    is_abandoned: AtomicBool,
}

#[derive(Default)]
struct Queue {
    arrived: Vec<Arrival>,
    waker: Option<Waker>,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Answers {
    pub(crate) fn writer(&self, index: usize) -> Writer {
        Writer {
            shared: Arc::clone(&self.0),
            index,
            answer: None,
        }
    }

    /// Moves what has arrived into the empty list `taken`. The next arrival wakes `context`.
    pub(crate) fn take(&self, taken: &mut Vec<Arrival>, context: &Context<'_>) {
        debug_assert!(taken.is_empty(), "an answer would be taken twice");
        let mut queue = self.0.queue();
        if !queue.arrived.is_empty() {
            std::mem::swap(&mut queue.arrived, taken);
        }
        queue.waker = Some(context.waker().clone());
    }

    /// Records that nobody waits any more. It must precede the report of an unknown outcome, so
    /// that a later read waits for the write: see `LocalPartition::last_abandoned`.
    pub(crate) fn abandon(&self) {
        self.0.is_abandoned.store(true, Ordering::Release);
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// The sending end of one write. Dropping it reports an unknown outcome.
pub(crate) struct Writer {
    shared: Arc<Shared>,
    index: usize,
    answer: Option<AnyAnswer>,
}

impl Writer {
    pub(crate) fn is_abandoned(&self) -> bool {
        self.shared.is_abandoned.load(Ordering::Acquire)
    }

    pub(crate) fn send(mut self, answer: AnyAnswer) {
        self.answer = Some(answer);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut queue = self.shared.queue();
        queue.arrived.push((self.index, self.answer.take()));
        let waker = queue.waker.take();
        drop(queue);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}
