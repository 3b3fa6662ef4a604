//! [`Label`]: the marker that a node writes into the application's store, to detect a lost or
//! restored store.
//!
//! A node keeps its identity and its Raft log in the data directory. The application keeps its
//! records in its own store. Either can be lost or replaced without the other. The label links
//! them: it names the store, its data directory, and the process starts that have used the store.
//! [`crate::state`] decides what happens if the store of a node was lost or replaced.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::config::ConfigError;
use crate::id::{DiskId, Incarnation, StoreId};

/// The first word of every label.
const MARK: &str = "clusterkit-store";

/// The description of the application's store that a starting process announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(
    clippy::exhaustive_structs,
    reason = "an entry of the log: what is added is a new format"
)]
pub struct StoreSpec {
    /// The identity of the store.
    pub id: StoreId,
    /// The first process start in the last unbroken sequence of starts that used the store. Writes
    /// of earlier processes may be missing. A volatile store has `u64::MAX`.
    pub since: u64,
}

impl StoreSpec {
    /// The [`Self::since`] of a store that keeps nothing when its process ends.
    pub const VOLATILE: u64 = u64::MAX;

    /// Returns whether the store keeps nothing when its process ends.
    #[must_use]
    pub const fn is_volatile(self) -> bool {
        self.since == Self::VOLATILE
    }
}

/// The marker by which a node recognises the application's store.
///
/// ```
/// use clusterkit_core::id::DiskId;
/// use clusterkit_core::store::Label;
///
/// let disk = DiskId::from_bytes([1; 16]);
/// let first = Label::next(None, disk, 1);
/// let second = Label::next(Some(first), disk, 2);
/// assert_eq!(second.spec().since, 1);
/// // The store was restored from a backup taken before the second process start.
/// let fourth = Label::next(Some(first), disk, 4);
/// assert_eq!((fourth.spec().id, fourth.spec().since), (first.spec().id, 4));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label {
    store: StoreId,
    disk: DiskId,
    /// The first process start in the last unbroken sequence of starts that used the store.
    since: u64,
    /// The last process start that used the store.
    until: u64,
}

impl Label {
    /// Returns the label that process start `start` on the data directory `disk` writes into the
    /// store. `found` is the current label. A store without a label, or with the label of another
    /// data directory, gets a new identity.
    #[must_use]
    pub fn next(found: Option<Self>, disk: DiskId, start: u64) -> Self {
        let own = found.filter(|label| label.disk == disk);
        Self {
            store: own.map_or_else(|| mint(disk, start), |label| label.store),
            disk,
            since: match own {
                Some(label) if label.until.saturating_add(1) >= start => label.since,
                Some(_) | None => start,
            },
            until: own.map_or(start, |label| label.until.max(start)),
        }
    }

    /// Returns the label for this store after it has lost writes. The cluster treats it as an old
    /// backup.
    #[must_use]
    pub const fn after_lost_writes(mut self) -> Self {
        self.since = self.until.saturating_add(1);
        self
    }

    /// Returns the description that the process announces.
    #[must_use]
    pub const fn spec(&self) -> StoreSpec {
        StoreSpec {
            id: self.store,
            since: self.since,
        }
    }
}

/// Returns the identity of a store that process start `start` on `disk` is the first to use. It is
/// unique, because the identity of the data directory is random.
fn mint(disk: DiskId, start: u64) -> StoreId {
    let mut bytes = *disk.as_bytes();
    for (byte, part) in bytes.iter_mut().zip(start.to_be_bytes()) {
        *byte ^= part;
    }
    StoreId::from_bytes(bytes)
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            store,
            disk,
            since,
            until,
        } = self;
        write!(f, "{MARK} {store} {disk} {since} {until}")
    }
}

impl FromStr for Label {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut words = text.split(' ');
        let mut word = || words.next().unwrap_or_default();
        let limit = "a label written by a node";
        let refused = || ConfigError::new("store label", text, limit);
        let number = |word: &str| word.parse().map_err(|_| refused());
        if word() != MARK {
            return Err(refused());
        }
        let label = Self {
            store: word().parse()?,
            disk: word().parse()?,
            since: number(word())?,
            until: number(word())?,
        };
        words.next().map_or(Ok(label), |_| Err(refused()))
    }
}

/// The part of a node's data that is still in its store when a process starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kept {
    /// All data, as far as the label shows.
    All,
    /// Only older data: the store was restored from an old backup.
    Older,
    /// No data: the application uses another store.
    Nothing,
}

/// Compares the store `found` by a starting process with the store `known` from the last announced
/// process `before`. If the application does not report its store, all data is assumed to be there.
pub(crate) fn compare(
    known: Option<StoreSpec>,
    before: Incarnation,
    found: Option<StoreSpec>,
) -> Kept {
    match known.zip(found) {
        Some((known, found)) if known.id != found.id => Kept::Nothing,
        Some((_, found)) if found.since > before.count => Kept::Older,
        Some(_) | None => Kept::All,
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    const DISK: DiskId = DiskId::from_bytes([1; 16]);
    /// The last announced process.
    const LAST: Incarnation = Incarnation {
        count: 9,
        random: 0,
    };

    /// Returns the label after the process starts `starts`, which all use the same store.
    fn after(mut label: Option<Label>, starts: core::ops::RangeInclusive<u64>) -> Label {
        for start in starts {
            label = Some(Label::next(label, DISK, start));
        }
        label.unwrap()
    }

    #[test]
    fn an_old_copy_of_the_store_is_detected_after_unannounced_process_starts() {
        let known = after(None, 1..=9).spec();
        let check = |label: Label, expected: Kept| {
            let kept = compare(Some(known), LAST, Some(label.spec()));
            assert_eq!(kept, expected, "{label}");
        };
        check(after(None, 1..=10), Kept::All);
        check(after(None, 1..=14), Kept::All);
        let backup = after(None, 1..=5);
        check(after(Some(backup), 10..=10), Kept::Older);
        check(after(Some(backup), 10..=14), Kept::Older);
        // The copy was made while the ninth process ran.
        check(after(Some(after(None, 1..=9)), 10..=12), Kept::All);
    }

    #[test]
    fn a_missing_store_or_the_store_of_another_node_counts_as_empty() {
        let known = Some(after(None, 1..=3).spec());
        let before = Incarnation {
            count: 3,
            random: 0,
        };
        let missing = Label::next(None, DISK, 4);
        assert_eq!(compare(known, before, Some(missing.spec())), Kept::Nothing);
        let other = Label::next(None, DiskId::from_bytes([7; 16]), 3);
        let foreign = Label::next(Some(other), DISK, 4);
        assert_eq!(compare(known, before, Some(foreign.spec())), Kept::Nothing);
        assert_eq!(compare(known, before, None), Kept::All);
        assert_eq!(compare(None, before, Some(missing.spec())), Kept::All);
    }

    #[test]
    fn a_label_round_trips_through_text_and_other_text_is_refused() {
        let label = after(None, 1..=3);
        assert_eq!(label.to_string().parse(), Ok(label));
        for bad in ["", "clusterkit-store", "records 1 2 3 4"] {
            assert!(bad.parse::<Label>().is_err(), "{bad}");
        }
        assert!((label.to_string() + " 5").parse::<Label>().is_err());
    }
}
