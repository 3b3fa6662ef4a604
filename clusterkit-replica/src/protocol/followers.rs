//! [`Followers`]: a value for each follower of one primary, sorted by node.
//!
//! A partition has few followers, and each write visits all of them several times. One short list
//! keeps them together in memory.

use clusterkit::id::RaftId;

#[derive(Clone, Debug)]
pub(super) struct Followers<T>(Vec<(RaftId, T)>);

impl<T> Followers<T> {
    pub(super) const fn new() -> Self {
        Self(Vec::new())
    }

    pub(super) fn get(&self, node: RaftId) -> Option<&T> {
        let found = self.iter().find(|(other, _)| *other == node);
        found.map(|(_, value)| value)
    }

    pub(super) fn get_mut(&mut self, node: RaftId) -> Option<&mut T> {
        let found = self.iter_mut().find(|(other, _)| *other == node);
        found.map(|(_, value)| value)
    }

    /// Returns the value of `node`, which begins as `first`.
    pub(super) fn get_or_insert(&mut self, node: RaftId, first: T) -> &mut T {
        let found = self.0.binary_search_by_key(&node, |(other, _)| *other);
        let index = found.unwrap_or_else(|index| {
            self.0.reserve_exact(1);
            self.0.insert(index, (node, first));
            index
        });
        &mut self.0[index].1
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (RaftId, &T)> + Clone {
        self.0.iter().map(|(node, value)| (*node, value))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (RaftId, &mut T)> {
        self.0.iter_mut().map(|(node, value)| (*node, value))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|(_, value)| value)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(RaftId, &T) -> bool) {
        self.0.retain(|(node, value)| is_kept(*node, value));
    }
}
