//! Persistent collections: clones share their entries, and a change copies only one path of a
//! B-tree.
//!
//! The state is cloned for every batch of commands, so none of its large parts may be copied as a
//! whole. Both types are serialized and printed like their counterparts in `alloc`.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::fmt;
use core::iter::successors;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum number of entries in a leaf, and of children of a branch.
const WIDTH: usize = 32;

/// An ordered map. A change clones some of its keys and values, so cloning them should not
/// allocate.
#[derive(Clone)]
pub(crate) struct SharedMap<K, V> {
    root: Arc<Tree<K, V>>,
    len: usize,
}

/// A subtree. Invariant: only the root may be empty. Subtrees are never merged, so the height is
/// logarithmic in the number of insertions.
#[derive(Clone)]
enum Tree<K, V> {
    Leaf(Vec<(K, V)>),
    /// The children, each with a lower bound of its keys. The bound of the first child is ignored.
    Branch(Vec<(K, Arc<Self>)>),
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let mut tree = &*self.root;
        loop {
            match tree {
                Tree::Leaf(entries) => return Some(&entries[position(entries, key).ok()?].1),
                Tree::Branch(children) => tree = &children[child(children, key)].1,
            }
        }
    }

    /// Inserts an entry, and returns the value that `value` replaces.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = Arc::make_mut(&mut self.root);
        let replaced = root.insert(key, value);
        if let Some(upper) = root.split() {
            let lower = (upper.0.clone(), Arc::clone(&self.root));
            self.root = Arc::new(Tree::Branch(vec![lower, upper]));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        // If the key is absent, nothing is copied.
        self.get(key)?;
        let removed = Arc::make_mut(&mut self.root).remove(key);
        while let Tree::Branch(children) = &*self.root
            && let [(_, only)] = &children[..]
        {
            self.root = Arc::clone(only);
        }
        self.len -= 1;
        removed
    }

    /// Returns all entries in order.
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&K, &V)> {
        let mut entries = self.starting_with(self.root.run(&|_| false));
        (0..self.len).map(move |_| entries.next().expect("invariant: `len` counts the entries"))
    }

    /// Returns the entries in order, after skipping the leading entries for which `is_skipped` is
    /// true.
    pub(crate) fn iter_after<F: Fn(&K) -> bool>(
        &self,
        is_skipped: F,
    ) -> impl Iterator<Item = (&K, &V)> {
        self.starting_with(self.root.run(&is_skipped))
    }

    fn starting_with<'a>(&'a self, run: &'a [(K, V)]) -> impl Iterator<Item = (&'a K, &'a V)> {
        let runs = successors(Some(run), move |run| {
            let (last, _) = run.last()?;
            Some(self.root.run(&|key| key <= last))
        });
        runs.flatten().map(|(key, value)| (key, value))
    }
}

impl<K: Ord + Clone, V: Clone> Tree<K, V> {
    /// Returns the first entry whose key is not skipped, and the rest of its leaf.
    fn run(&self, is_skipped: &impl Fn(&K) -> bool) -> &[(K, V)] {
        match self {
            Self::Leaf(entries) => &entries[entries.partition_point(|(key, _)| is_skipped(key))..],
            Self::Branch(children) => {
                let at = children[1..].partition_point(|(bound, _)| is_skipped(bound));
                let mut runs = children[at..].iter().map(|(_, tree)| tree.run(is_skipped));
                runs.find(|run| !run.is_empty()).unwrap_or_default()
            }
        }
    }

    fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self {
            Self::Leaf(entries) => match position(entries, &key) {
                Ok(at) => Some(core::mem::replace(&mut entries[at].1, value)),
                Err(at) => {
                    entries.insert(at, (key, value));
                    None
                }
            },
            Self::Branch(children) => {
                let at = child(children, &key);
                let tree = Arc::make_mut(&mut children[at].1);
                let replaced = tree.insert(key, value);
                if let Some(upper) = tree.split() {
                    children.insert(at + 1, upper);
                }
                replaced
            }
        }
    }

    /// Splits the upper half off a tree that is too wide, and returns it with its bound.
    fn split(&mut self) -> Option<(K, Arc<Self>)> {
        fn upper_half<K: Clone, T>(items: &mut Vec<(K, T)>) -> Option<(K, Vec<(K, T)>)> {
            let upper = (items.len() > WIDTH).then(|| items.split_off(WIDTH / 2))?;
            items.shrink_to_fit();
            Some((upper[0].0.clone(), upper))
        }
        let (bound, upper) = match self {
            Self::Leaf(entries) => {
                upper_half(entries).map(|(key, half)| (key, Self::Leaf(half)))?
            }
            Self::Branch(trees) => {
                upper_half(trees).map(|(key, half)| (key, Self::Branch(half)))?
            }
        };
        Some((bound, Arc::new(upper)))
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        match self {
            Self::Leaf(entries) => Some(entries.remove(position(entries, key).ok()?).1),
            Self::Branch(children) => {
                let at = child(children, key);
                let tree = Arc::make_mut(&mut children[at].1);
                let removed = tree.remove(key);
                let is_empty = match tree {
                    Self::Leaf(entries) => entries.is_empty(),
                    Self::Branch(children) => children.is_empty(),
                };
                if is_empty {
                    children.remove(at);
                }
                removed
            }
        }
    }
}

fn position<K: Borrow<Q>, Q: Ord + ?Sized, V>(entries: &[(K, V)], key: &Q) -> Result<usize, usize> {
    entries.binary_search_by(|(known, _)| known.borrow().cmp(key))
}

/// Returns the position of the child to which `key` belongs.
fn child<K: Borrow<Q>, Q: Ord + ?Sized, T>(children: &[(K, T)], key: &Q) -> usize {
    children[1..].partition_point(|(bound, _)| bound.borrow() <= key)
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self {
            root: Arc::new(Tree::Leaf(Vec::new())),
            len: 0,
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord + Clone, V: Clone + Eq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.root, &other.root) || self.iter().eq(other.iter())
    }
}

impl<K: Ord + Clone, V: Clone + Eq> Eq for SharedMap<K, V> {}

impl<K: Ord + Clone + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for SharedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Ord + Clone + Serialize, V: Clone + Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl<'de, K, V> Deserialize<'de> for SharedMap<K, V>
where
    K: Ord + Clone + Deserialize<'de>,
    V: Clone + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::<K, V>::deserialize(deserializer).map(Self::from_iter)
    }
}

/// A queue of shared items.
#[derive(Clone)]
pub(in crate::state) struct SharedQueue<T> {
    /// Invariant: the keys count from `popped`, without gaps.
    items: SharedMap<u64, Arc<T>>,
    popped: u64,
}

impl<T> SharedQueue<T> {
    pub(in crate::state) const fn len(&self) -> usize {
        self.items.len
    }

    pub(in crate::state) fn get(&self, at: usize) -> Option<&Arc<T>> {
        self.items.get(&self.key(at))
    }

    pub(in crate::state) fn push_back(&mut self, item: Arc<T>) {
        self.items.insert(self.key(self.len()), item);
    }

    pub(in crate::state) fn pop_front(&mut self) -> Option<Arc<T>> {
        let item = self.items.remove(&self.popped)?;
        self.popped += 1;
        Some(item)
    }

    /// Replaces the item at `at`, which must exist.
    pub(in crate::state) fn replace(&mut self, at: usize, item: Arc<T>) {
        self.items.insert(self.key(at), item);
    }

    pub(in crate::state) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<T>> {
        self.items.iter().map(|(_, item)| item)
    }

    /// Returns the items from the position `at` on.
    pub(in crate::state) fn iter_from(&self, at: usize) -> impl Iterator<Item = &Arc<T>> {
        let first = self.key(at);
        let items = self.items.iter_after(move |key| *key < first);
        items.map(|(_, item)| item)
    }

    const fn key(&self, at: usize) -> u64 {
        self.popped.saturating_add(at as u64)
    }
}

impl<T> Default for SharedQueue<T> {
    fn default() -> Self {
        let items = SharedMap::default();
        Self { items, popped: 0 }
    }
}

impl<T: Eq> PartialEq for SharedQueue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl<T: Eq> Eq for SharedQueue<T> {}

impl<T: fmt::Debug> fmt::Debug for SharedQueue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T: Serialize> Serialize for SharedQueue<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for SharedQueue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let items = Vec::<Arc<T>>::deserialize(deserializer)?;
        let items = (0..).zip(items).collect();
        Ok(Self { items, popped: 0 })
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::VecDeque;

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn a_map_and_its_clones_behave_like_a_btree_map() {
        let mut map = SharedMap::default();
        let mut model = BTreeMap::new();
        let mut clones = Vec::new();
        // The map grows to three levels and shrinks again, twice.
        for step in 0..80_000_u64 {
            let key = xxh3_64(&step.to_le_bytes()) % 3_000;
            if step % 40_000 < 10_000 {
                assert_eq!(map.insert(key, step), model.insert(key, step));
            } else {
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            assert_eq!(map.get(&(key + 1)), model.get(&(key + 1)));
            if step.is_multiple_of(500) {
                assert!(map.iter_after(|other| *other < key).eq(model.range(key..)));
                clones.push((map.clone(), model.clone()));
            }
        }
        for (map, model) in clones {
            assert!(map.len() == model.len() && map.iter().eq(&model));
            let bytes = rmp_serde::to_vec(&map).unwrap();
            assert_eq!(bytes, rmp_serde::to_vec(&model).unwrap());
            assert_eq!(map, rmp_serde::from_slice(&bytes).unwrap());
        }
    }

    #[test]
    fn a_queue_behaves_like_a_vec_deque() {
        let mut queue = SharedQueue::default();
        let mut model = VecDeque::new();
        for item in (0..5_000).map(Arc::new) {
            queue.push_back(Arc::clone(&item));
            model.push_back(item);
            if model.len() > 1_500 {
                assert_eq!(queue.pop_front(), model.pop_front());
            }
        }
        queue.replace(700, Arc::new(0));
        model[700] = Arc::new(0);
        assert!(queue.iter_from(690).eq(model.range(690..)));
        assert_eq!(queue.iter_from(usize::MAX).count(), 0);
        let bytes = rmp_serde::to_vec(&model).unwrap();
        assert_eq!(queue, rmp_serde::from_slice(&bytes).unwrap());
        while let Some(item) = model.pop_front() {
            assert_eq!(queue.pop_front(), Some(item));
        }
        assert_eq!((queue.pop_front(), queue.len()), (None, 0));
    }
}
