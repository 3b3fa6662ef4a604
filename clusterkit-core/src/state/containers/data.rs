//! [`Data`]: the custom data and its total size. `apply.rs` has the rules for writing it.

use alloc::sync::Arc;
use core::fmt;

use serde::{Deserialize, Serialize};

use super::shared::SharedMap;
use crate::state::DataEntry;

type Entries = SharedMap<Arc<str>, DataEntry>;

/// The custom data. It is serialized and printed as a map.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Entries", into = "Entries")]
pub(in crate::state) struct Data {
    entries: Entries,
    /// The total size of the keys and values.
    bytes: usize,
}

impl Data {
    pub(in crate::state) const fn entries(&self) -> &Entries {
        &self.entries
    }

    pub(in crate::state) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(in crate::state) fn insert(&mut self, key: &str, entry: DataEntry) {
        self.bytes += size(key, &entry);
        let replaced = self.entries.insert(key.into(), entry);
        self.bytes -= replaced.map_or(0, |entry| size(key, &entry));
    }

    pub(in crate::state) fn remove(&mut self, key: &str) {
        let removed = self.entries.remove(key);
        self.bytes -= removed.map_or(0, |entry| size(key, &entry));
    }
}

fn size(key: &str, entry: &DataEntry) -> usize {
    key.len() + entry.value.len()
}

impl From<Entries> for Data {
    fn from(entries: Entries) -> Self {
        let bytes = entries.iter().map(|(key, entry)| size(key, entry)).sum();
        Self { entries, bytes }
    }
}

impl From<Data> for Entries {
    fn from(data: Data) -> Self {
        data.entries
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.entries.fmt(f)
    }
}
