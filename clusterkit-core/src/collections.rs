//! Sorting and collecting with little machine code.
//!
//! The standard library compiles a whole sort, about 10 kB, for every closure that `sort_by_key`
//! gets, and for every `collect` into a B-tree. These functions give the same results, and share
//! one sort. The planner's inner loops use the standard library's sorts, which are faster on long
//! slices.

use alloc::vec::Vec;
use core::cmp::Ordering;

/// Up to this length, an insertion sort is the fastest, and needs no memory.
const SHORT: usize = 20;

/// The stable sorts of a slice.
pub trait SharedSort<T> {
    /// As `sort_by`.
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As `sort_by_key`.
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|left, right| key(left).cmp(&key(right)));
    }

    /// As `sort`.
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        sort(self, &mut compare);
    }
}

/// Collecting without a sort.
pub trait CollectTree: Iterator + Sized {
    /// As `collect`, for a `BTreeMap` or `BTreeSet`.
    fn collect_tree<C: Default + Extend<Self::Item>>(self) -> C {
        let mut tree = C::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}

fn sort<T>(items: &mut [T], compare: &mut dyn FnMut(&T, &T) -> Ordering) {
    if items.len() <= SHORT {
        for mut at in 1..items.len() {
            while at > 0 && compare(&items[at], &items[at - 1]).is_lt() {
                items.swap(at, at - 1);
                at -= 1;
            }
        }
        return;
    }
    let sources = sorted_indices(items.len(), &mut |left, right| {
        compare(&items[left], &items[right])
    });
    permute(sources, &mut |left, right| items.swap(left, right));
}

fn sorted_indices(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut indices = Vec::from_iter(0..len);
    indices.sort_by(|left, right| compare(*left, *right));
    indices
}

/// Brings the item at `sources[index]` to `index`, one cycle of the permutation at a time.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for first in 0..sources.len() {
        let mut at = first;
        loop {
            // An index that is its own source is done.
            let source = core::mem::replace(&mut sources[at], at);
            if source == first {
                break;
            }
            swap(at, source);
            at = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;

    use super::*;

    /// Returns `len` pairs of a key and a position. Many of the keys are equal.
    fn pairs(len: u64, seed: u64) -> Vec<(u64, u64)> {
        let key = |at: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), seed) % 9;
        (0..len).map(|at| (key(at), at)).collect()
    }

    #[test]
    fn the_order_is_that_of_the_stable_sort_at_every_length() {
        for (len, seed) in (0..100).flat_map(|len| (0..10).map(move |seed| (len, seed))) {
            let mut ours = pairs(len, seed);
            let mut standard = ours.clone();
            ours.order_by_key(|pair| pair.0);
            standard.sort_by_key(|pair| pair.0);
            assert_eq!(ours, standard);
        }
    }

    #[test]
    fn the_last_value_of_a_key_wins_as_with_collect() {
        let ours: BTreeMap<_, _> = pairs(50, 1).into_iter().collect_tree();
        assert_eq!(ours, BTreeMap::from_iter(pairs(50, 1)));
    }
}
