//! [`Locks`]: the callers that wait for the objects of one partition, in the memory of its primary.
//!
//! The locks are advisory, and a failover drops them. They only avoid conflicts: a stale writer is
//! rejected by the version check of its change. So they need no commit, unlike the locks of
//! `clusterkit-replica`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::cluster::Instant;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::model::ObjectId;

/// After this time, a waiting caller takes the lock from its holder, which may have died.
pub(crate) const LOCK_TTL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Locks(Mutex<BTreeMap<ObjectId, Queue>>);

#[derive(Default)]
struct Queue {
    /// The first caller holds the lock.
    callers: VecDeque<Arc<Caller>>,
    /// `None` until a new holder has noticed its turn.
    expires: Option<Instant>,
}

struct Caller {
    id: String,
    wake: Notify,
}

/// A caller's place in a queue, which it leaves when this is dropped.
pub(crate) struct Turn<'a> {
    locks: &'a Locks,
    object: &'a ObjectId,
    id: Option<&'a str>,
}

impl Turn<'_> {
    /// Lets the caller keep the lock for a later request.
    pub(crate) fn keep(mut self) {
        self.id = None;
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.locks.release(self.object, id);
        }
    }
}

impl Locks {
    fn queues(&self) -> MutexGuard<'_, BTreeMap<ObjectId, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a guard for the place in the queue that the caller `id` may still have from an
    /// earlier request.
    pub(crate) const fn resume<'a>(&'a self, object: &'a ObjectId, id: &'a str) -> Turn<'a> {
        Turn {
            locks: self,
            object,
            id: Some(id),
        }
    }

    /// Waits until `id` holds the lock, or renews the lock if `id` already holds it. Returns `None`
    /// if `id` was removed from the queue meanwhile.
    pub(crate) async fn acquire<'a>(
        &'a self,
        object: &'a ObjectId,
        id: &'a str,
        now: impl Fn() -> Instant,
    ) -> Option<Turn<'a>> {
        let me = self.enqueue(object, id, now());
        let turn = self.resume(object, id);
        loop {
            let woken = me.wake.notified();
            let left = {
                let mut queues = self.queues();
                let now = now();
                let queue = queues.get_mut(object)?;
                if queue.position(id)? > 0 && queue.has_expired(now) {
                    queue.remove(0);
                }
                if queue.position(id)? == 0 {
                    queue.expires = Some(now + LOCK_TTL);
                    return Some(turn);
                }
                queue
                    .expires
                    .map_or(LOCK_TTL, |expires| expires.saturating_since(now))
            };
            let _ = timeout(left, woken).await;
        }
    }

    fn enqueue(&self, object: &ObjectId, id: &str, now: Instant) -> Arc<Caller> {
        let mut queues = self.queues();
        // Occasionally remove expired locks. Nothing else removes a lock that its holder has
        // abandoned and that nobody waits for.
        if queues.len().is_power_of_two() {
            queues.retain(|_, queue| queue.callers.len() > 1 || !queue.has_expired(now));
        }
        let queue = queues.entry(object.clone()).or_default();
        let position = queue.position(id).unwrap_or_else(|| {
            queue.callers.push_back(Caller::new(id));
            queue.callers.len() - 1
        });
        Arc::clone(&queue.callers[position])
    }

    /// Removes `id` from the queue, whether it holds the lock or waits.
    pub(crate) fn release(&self, object: &ObjectId, id: &str) {
        let mut queues = self.queues();
        if let Some(queue) = queues.get_mut(object)
            && let Some(position) = queue.position(id)
        {
            queue.remove(position);
            if queue.callers.is_empty() {
                queues.remove(object);
            }
        }
    }

    /// Extends the lock that `id` holds, or gives `id` the lock if it is free. This is how a holder
    /// gets its lock back after a failover.
    pub(crate) fn renew(&self, object: &ObjectId, id: &str, now: Instant) {
        let mut queues = self.queues();
        let queue = queues.entry(object.clone()).or_default();
        if queue.position(id) != Some(0) && queue.has_expired(now) {
            queue.remove(0);
        }
        if queue.callers.is_empty() {
            queue.callers.push_back(Caller::new(id));
        }
        if queue.position(id) == Some(0) {
            queue.expires = Some(now + LOCK_TTL);
        }
    }

    /// Removes all holders and waiters, and returns the holders.
    pub(crate) fn clear(&self, now: Instant) -> Vec<(ObjectId, String)> {
        let queues = std::mem::take(&mut *self.queues());
        for caller in queues.values().flat_map(|queue| &queue.callers) {
            caller.wake.notify_waiters();
        }
        let held = queues
            .into_iter()
            .filter(|(_, queue)| queue.expires > Some(now));
        held.filter_map(|(object, queue)| Some((object, queue.callers.front()?.id.clone())))
            .collect()
    }
}

impl Caller {
    fn new(id: &str) -> Arc<Self> {
        Arc::new(Self {
            id: id.to_owned(),
            wake: Notify::new(),
        })
    }
}

impl Queue {
    fn position(&self, id: &str) -> Option<usize> {
        self.callers.iter().position(|caller| caller.id == id)
    }

    fn has_expired(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }

    fn remove(&mut self, position: usize) {
        let removed = self.callers.remove(position);
        if position == 0 {
            self.expires = None;
        }
        for caller in removed.iter().chain(self.callers.front()) {
            caller.wake.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_take_turns_past_those_that_leave_or_die() {
        let locks = Locks::default();
        let object = ObjectId::new("ann", "").unwrap();
        let time = Cell::new(Instant::ZERO);
        let acquire = |id| {
            locks
                .acquire(&object, id, || time.get())
                .map(|turn| turn.map(Turn::keep).is_some())
        };
        assert!(acquire("first").await);
        assert_eq!(acquire("cancelled").now_or_never(), None);
        let mut waiters = [
            pin!(acquire("dead")),
            pin!(acquire("gone")),
            pin!(acquire("next")),
            pin!(acquire("last")),
        ];
        let mut poll = |index: usize| waiters[index].as_mut().now_or_never();
        assert_eq!([0, 1, 2, 3].map(&mut poll), [None; 4]);

        locks.release(&object, "gone");
        locks.release(&object, "first");
        assert_eq!(
            [3, 2, 1, 0].map(&mut poll),
            [None, None, Some(false), Some(true)]
        );

        time.set(Instant::ZERO + LOCK_TTL);
        tokio::time::advance(2 * LOCK_TTL).await;
        assert_eq!([3, 2].map(&mut poll), [None, Some(true)]);

        time.update(|time| time + LOCK_TTL / 2);
        locks.renew(&object, "dead", time.get());
        locks.renew(&object, "next", time.get());
        time.update(|time| time + LOCK_TTL / 2);
        tokio::time::advance(LOCK_TTL).await;
        assert_eq!(poll(3), None);

        assert_eq!(
            locks.clear(time.get()),
            [(object.clone(), String::from("next"))]
        );
        assert_eq!(poll(3), Some(false));
        assert!(locks.queues().is_empty());
    }
}
