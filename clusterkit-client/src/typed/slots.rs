//! [`Slots`]: the requests that wait on one connection, by their ids. `connection` owns them.
//!
//! The low bits of an id are the index of its slot, so finding a request takes no search. Ids
//! ascend and skip the slots that are taken. A late reply therefore finds no other request.

/// The fewest slots, and the most that an unused table keeps.
const SLOTS_MIN: usize = 8;
const SLOTS_KEPT: usize = 4_096;

#[derive(Debug)]
pub(super) struct Slots<T> {
    /// The length is a power of two, and at least twice the number of requests.
    slots: Vec<Option<(u32, T)>>,
    count: usize,
    next_id: u32,
}

impl<T> Slots<T> {
    pub(super) fn new() -> Self {
        let mut new = Self {
            slots: Vec::new(),
            count: 0,
            next_id: 0,
        };
        new.resize(SLOTS_MIN);
        new
    }

    pub(super) const fn len(&self) -> usize {
        self.count
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    const fn index(&self, id: u32) -> usize {
        id as usize & (self.slots.len() - 1)
    }

    /// Ids with different slots also have different slots in a larger table.
    fn resize(&mut self, length: usize) {
        let empty = std::iter::repeat_with(|| None).take(length).collect();
        for (id, request) in std::mem::replace(&mut self.slots, empty)
            .into_iter()
            .flatten()
        {
            let index = self.index(id);
            self.slots[index] = Some((id, request));
        }
    }

    /// Returns the first of `count` consecutive ids whose slots are free.
    fn find_free(&self, count: usize) -> Option<u32> {
        let mut first = self.next_id;
        let mut id = first;
        for _ in 0..2 * self.slots.len() {
            let is_taken = self.slots[self.index(id)].is_some();
            id = id.wrapping_add(1);
            if is_taken {
                first = id;
            } else if id.wrapping_sub(first) as usize >= count {
                return Some(first);
            }
        }
        None
    }

    /// Adds `requests` under consecutive ids, and returns the first id.
    pub(super) fn insert(&mut self, requests: impl ExactSizeIterator<Item = T>) -> u32 {
        let count = requests.len();
        let first = loop {
            if 2 * (self.count + count) <= self.slots.len()
                && let Some(first) = self.find_free(count)
            {
                break first;
            }
            self.resize(2 * self.slots.len());
        };
        self.next_id = first;
        for request in requests {
            let index = self.index(self.next_id);
            self.slots[index] = Some((self.next_id, request));
            self.next_id = self.next_id.wrapping_add(1);
        }
        self.count += count;
        first
    }

    pub(super) fn contains(&self, id: u32) -> bool {
        matches!(self.slots[self.index(id)], Some((own, _)) if own == id)
    }

    pub(super) fn remove(&mut self, id: u32) -> Option<T> {
        let index = self.index(id);
        let (_, request) = self.slots[index].take_if(|(own, _)| *own == id)?;
        self.count -= 1;
        Some(request)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.slots.iter().flatten().map(|(_, request)| request)
    }

    /// Removes the requests for which `is_over` is true, and returns them. An empty table gives its
    /// memory back.
    pub(super) fn remove_if(&mut self, is_over: impl Fn(&T) -> bool) -> Vec<T> {
        let slots = self.slots.iter_mut();
        let over = slots.filter_map(|slot| slot.take_if(|(_, request)| is_over(request)));
        let over = Vec::from_iter(over.map(|(_, request)| request));
        self.count -= over.len();
        if self.is_empty() && self.slots.len() > SLOTS_KEPT {
            self.resize(SLOTS_MIN);
        }
        over
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn slots_behave_like_a_map_and_reuse_no_id() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut slots = Slots::new();
        slots.next_id = u32::MAX - 500;
        let mut open = BTreeMap::new();
        let mut ended = Vec::new();
        for step in 0..5_000 {
            if random.usize(..40) >= open.len() {
                let count = if random.u8(..10) == 0 { 9 } else { 1 };
                let first = slots.insert((0..count).map(|part| (step, part)));
                for part in 0..count {
                    assert!(
                        open.insert(first.wrapping_add(part), (step, part))
                            .is_none()
                    );
                }
            } else {
                let id = *open.keys().nth(random.usize(..open.len())).unwrap();
                assert_eq!(slots.remove(id), open.remove(&id));
                ended.push(id);
            }
            assert_eq!(slots.len(), open.len());
            assert!(open.keys().all(|id| slots.contains(*id)));
            assert!(!ended.iter().rev().take(200).any(|id| slots.contains(*id)));
        }
        assert!(ended.iter().all(|id| slots.remove(*id).is_none()));
        assert_eq!(slots.remove_if(|_| true).len(), open.len());
    }

    #[test]
    fn a_request_that_stays_makes_the_table_no_larger() {
        let mut slots = Slots::new();
        slots.insert([()].into_iter());
        for _ in 0..1_000 {
            let id = slots.insert([()].into_iter());
            slots.remove(id).unwrap();
        }
        assert_eq!(slots.slots.len(), SLOTS_MIN);
    }
}
