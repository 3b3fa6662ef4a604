//! [`repoll`]: keeps a connection on its thread when it wakes itself.
//!
//! hyper passes a request body through a channel within one task, which so wakes itself. Tokio takes that for a yield: it
//! queues the task again, and wakes another thread to steal it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;

#[derive(Default)]
struct Wakes {
    /// Empty during the first poll of a turn.
    task: AtomicWaker,
    is_woken: AtomicBool,
}

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

/// Awaits `future`. If it is woken while it is polled, polls it once more in place of waking the task.
pub(super) async fn repoll<F: Future>(mut future: Pin<&mut F>) -> F::Output {
    let wakes = Arc::<Wakes>::default();
    let waker = Waker::from(Arc::clone(&wakes));
    let mut poll = || future.as_mut().poll(&mut Context::from_waker(&waker));
    poll_fn(|cx| {
        wakes.task.take();
        wakes.is_woken.swap(false, Ordering::SeqCst);
        let first = poll();
        wakes.task.register(cx.waker());
        match first.is_pending() && wakes.is_woken.load(Ordering::SeqCst) {
            true => poll(),
            false => first,
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    #[test]
    fn only_the_second_wake_of_a_turn_reaches_the_task() {
        for (own_wakes, expected) in [(0, (1, false)), (1, (2, false)), (9, (2, true))] {
            let (task, mut polls) = (Arc::<Wakes>::default(), 0);
            let future = poll_fn(|cx| {
                polls += 1;
                if polls <= own_wakes {
                    cx.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            });
            let waker = Waker::from(Arc::clone(&task));
            let future = pin!(future);
            assert!(
                pin!(repoll(future))
                    .poll(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            assert_eq!((polls, task.is_woken.load(Ordering::SeqCst)), expected);
        }
    }
}
