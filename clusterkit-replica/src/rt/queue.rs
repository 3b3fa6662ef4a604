//! [`PartitionQueue`]: the partitions that have work for one background task.

use std::future::poll_fn;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use clusterkit::id::PartitionId;

/// A round-robin queue of partitions without duplicates.
#[derive(Debug, Default)]
pub(crate) struct PartitionQueue {
    due: Mutex<Due>,
}

#[derive(Debug, Default)]
struct Due {
    /// One bit for each partition, up to the highest one that was ever added.
    words: Vec<u64>,
    count: usize,
    /// The index of the next partition to take, so that all get their turn.
    next: usize,
    /// The task that waits for a partition.
    waker: Option<Waker>,
}

const WORD_BITS: usize = u64::BITS as usize;

impl Due {
    fn insert(&mut self, index: usize) {
        if self.words.len() <= index / WORD_BITS {
            self.words.resize(index / WORD_BITS + 1, 0);
        }
        let word = &mut self.words[index / WORD_BITS];
        let bit = 1 << (index % WORD_BITS);
        self.count += usize::from(*word & bit == 0);
        *word |= bit;
    }

    fn remove(&mut self, index: usize) {
        if let Some(word) = self.words.get_mut(index / WORD_BITS) {
            let bit = 1 << (index % WORD_BITS);
            self.count -= usize::from(*word & bit != 0);
            *word &= !bit;
        }
    }

    /// Removes the first partition from `next` on, or else the lowest one.
    fn pop(&mut self) -> Option<usize> {
        while self.count > 0 {
            let Some(word) = self.words.get(self.next / WORD_BITS) else {
                self.next = 0;
                continue;
            };
            let later = word >> (self.next % WORD_BITS);
            if later == 0 {
                self.next = (self.next + 1).next_multiple_of(WORD_BITS);
                continue;
            }
            let index = self.next + later.trailing_zeros() as usize;
            self.remove(index);
            self.next = index + 1;
            return Some(index);
        }
        None
    }
}

impl PartitionQueue {
    fn due(&self) -> MutexGuard<'_, Due> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, partitions: impl IntoIterator<Item = PartitionId>) {
        let mut due = self.due();
        for partition in partitions {
            due.insert(partition.index());
        }
        if due.count > 0
            && let Some(waker) = due.waker.take()
        {
            drop(due);
            waker.wake();
        }
    }

    /// Waits until there are partitions. Only one task may wait.
    pub(crate) async fn filled(&self) {
        poll_fn(|context| self.poll_filled(context)).await;
    }

    pub(crate) fn poll_filled(&self, context: &Context<'_>) -> Poll<()> {
        let mut due = self.due();
        if due.count > 0 {
            return Poll::Ready(());
        }
        due.waker
            .get_or_insert_with(|| context.waker().clone())
            .clone_from(context.waker());
        Poll::Pending
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.due().count == 0
    }

    pub(crate) fn pop(&self) -> Option<PartitionId> {
        self.due().pop().map(PartitionId::from_index)
    }

    /// Takes at most `max` partitions.
    pub(crate) fn take(&self, max: usize) -> Vec<PartitionId> {
        let mut due = self.due();
        let mut taken = Vec::with_capacity(due.count.min(max));
        let popped = std::iter::from_fn(|| due.pop()).take(max);
        taken.extend(popped.map(PartitionId::from_index));
        taken
    }

    /// Returns the last partitions of a [`Self::take`] to the queue, because they have not had
    /// their turn. The next call takes them first.
    pub(crate) fn put_back(&self, unserved: &[PartitionId]) {
        if let Some(first) = unserved.first() {
            self.add(unserved.iter().copied());
            self.due().next = first.index();
        }
    }

    pub(crate) fn remove(&self, partitions: impl Iterator<Item = PartitionId>) {
        let mut due = self.due();
        for partition in partitions {
            due.remove(partition.index());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_are_taken_once_and_in_a_circle() {
        let queue = PartitionQueue::default();
        queue.add([65_535, 63, 0, 64, 63, 200].map(PartitionId));
        queue.remove([200, 201].map(PartitionId).into_iter());
        assert_eq!(queue.take(2), [0, 63].map(PartitionId));
        queue.add([1, 63].map(PartitionId));
        assert_eq!(queue.take(usize::MAX), [64, 65_535, 1, 63].map(PartitionId));
        assert_eq!(queue.take(usize::MAX), []);
    }

    #[test]
    fn partitions_that_always_have_work_get_equal_turns_although_only_two_fit() {
        let queue = PartitionQueue::default();
        let mut turns = [0; 7];
        for _ in 0..70 {
            queue.add((0..turns.len()).map(PartitionId::from_index));
            let taken = queue.take(256);
            let (served, unserved) = taken.split_at(2);
            for partition in served {
                turns[partition.index()] += 1;
            }
            queue.put_back(unserved);
        }
        assert_eq!(turns, [20; 7]);
    }
}
