//! [`Home`]: the placement that a returning node gets back.

use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::id::RaftId;
use crate::partition::Partition;
use crate::state::Partitions;

/// The members of each partition at the time when a plan last ended while all nodes were up.
///
/// The value shares the partition records of that time, so saving the placement costs the same for
/// a table of any size. Only the members matter: two values with the same members are equal, and
/// only the members are serialized.
#[derive(Clone, Default)]
pub(in crate::state) struct Home(Partitions);

impl Home {
    pub(in crate::state) fn of(partitions: &Partitions) -> Self {
        Self(partitions.clone())
    }

    /// Shares the current records where they have the same members, so that the earlier ones are
    /// freed.
    pub(in crate::state) fn share_with(&mut self, partitions: &Partitions) {
        self.0
            .share_with(partitions, |a, b| a.members().eq(b.members()));
    }

    /// Runs `edit`, which must not change any members. If `partitions` share all their records with
    /// this home, the sharing does not cause `edit` to copy any records.
    pub(in crate::state) fn edit(
        &mut self,
        partitions: &mut Partitions,
        edit: impl FnOnce(&mut Partitions),
    ) {
        if !self.0.ptr_eq(partitions) {
            return edit(partitions);
        }
        *self = Self::default();
        edit(partitions);
        *self = Self::of(partitions);
    }

    /// Returns whether `partitions` differ from this home at most in their primaries.
    pub(in crate::state) fn has_members_of(&self, partitions: &Partitions) -> bool {
        let is_same = |(home, now): (&Partition, &Partition)| {
            home.members().count() == now.members().count()
                && home.members().all(|node| now.is_member(node))
        };
        self.0.len() == partitions.len() && self.0.iter().zip(partitions).all(is_same)
    }

    /// Returns the members of each partition, the primary first.
    pub(in crate::state) fn rows(
        &self,
    ) -> impl ExactSizeIterator<Item = impl Iterator<Item = RaftId>> {
        self.0.iter().map(Partition::members)
    }
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rows = self.rows().map(Iterator::collect::<Vec<_>>);
        f.debug_list().entries(rows).finish()
    }
}

impl PartialEq for Home {
    fn eq(&self, other: &Self) -> bool {
        self.rows().len() == other.rows().len()
            && self.rows().zip(other.rows()).all(|(a, b)| a.eq(b))
    }
}

impl Eq for Home {}

impl Serialize for Home {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.rows().map(Iterator::collect::<Vec<_>>))
    }
}

impl<'de> Deserialize<'de> for Home {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let rows = Vec::<Vec<RaftId>>::deserialize(deserializer)?;
        let partition = |row: Vec<RaftId>| {
            let mut members = row.into_iter();
            Partition {
                primary: members.next(),
                replicas: members.collect(),
                ..Partition::default()
            }
        };
        let partitions: Vec<Partition> = rows.into_iter().map(partition).collect();
        Ok(Self(partitions.into()))
    }
}
