//! Items that are public only for our own crates. `rust` removes them from rustdoc's JSON, so they are never listed.
//!
//! To the listing, a released item that gets the mark is therefore a removed one.

use std::collections::BTreeSet;

use rustdoc_types::{Attribute, Crate, Id, Item, ItemEnum};

/// Begins a line in the documentation of an unstable item, which is also `#[doc(hidden)]`.
const MARK: &str = "Unstable:";

/// Returns `krate` without its unstable items and their re-exports. Their members are then unreachable.
pub(super) fn remove(mut krate: Crate) -> Crate {
    let marked = krate.index.values().filter(|item| is_marked(item));
    let marked: BTreeSet<Id> = marked.map(|item| item.id).collect();
    krate.index.retain(|id, item| match &item.inner {
        ItemEnum::Use(export) if export.id.is_some_and(|id| marked.contains(&id)) => false,
        _ => !marked.contains(id),
    });
    krate
}

fn is_marked(item: &Item) -> bool {
    let hidden = Attribute::Other("#[doc(hidden)]".to_owned());
    let mut lines = item.docs.iter().flat_map(|docs| docs.lines());
    item.attrs.contains(&hidden) && lines.any(|line| line.starts_with(MARK))
}
