//! The snapshot of a partition with all of its states. It is stored data, which the manual's page
//! "Storage and wire formats" defines.
//!
//! The pages of the default state are stored as they are, as in every earlier build. Any other page
//! has a tag before it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf as _, Bytes};
use clusterkit::cluster::UnixMillis;
use clusterkit::error::describe;
use clusterkit::id::PartitionId;
use clusterkit_base::codec;
use clusterkit_core::health::RETIRED;

use super::adapter::Unreadable;
use super::operation::{put_name, take_name};
use super::versions::{Upgrades, check_version};
use super::{DEFAULT, Machine};
use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// The first bytes of a tagged page.
const MAGIC: &[u8] = b"\xc1clusterkit-page";

/// The kinds of tagged pages.
const STORE: u8 = 0;
const NAMES: u8 = 1;
const IDS: u8 = 2;
const NEWEST_CHANGES: u8 = 3;
const OLDER_CHANGES: u8 = 4;
const VERSIONS: u8 = 5;
const DRIFT: u8 = 6;
const CANONICAL: u8 = 7;

/// The name in the tag of a page of request ids that is shared with other partitions. Release 0.1.3
/// ignores the name, and copies the ids.
const INHERITED: &str = "inherited";

/// How many bytes of a state's change feed the snapshots in the WAL contain, for all partitions
/// together.
const LOGGED_CHANGES_BYTES: usize = 1 << 20;

/// What a snapshot is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// For a backup. The snapshot has no change feed, because it is restored at another position.
    Backup,
    /// Like a backup, but for data that is about to be deleted, and so is worth keeping even if
    /// this build cannot read it.
    Aside,
    /// For a comparison of replicas. The snapshot has only the in-memory states, each preceded by
    /// its canonical snapshot, and is never restored.
    Comparison,
    /// For a transfer to another node. The snapshot has everything.
    Transfer,
    /// For a WAL compaction. The snapshot has only the newest changes of the feed.
    Compaction,
    /// For the compaction at shutdown. The snapshot has all changes of the feed, so that a restart
    /// expires no cursor.
    Shutdown,
}

#[derive(Debug, thiserror::Error)]
#[error("the application cannot read its own snapshot back: {0}")]
pub(crate) struct UnreadableSnapshot(String);

type Pages = Box<dyn Iterator<Item = Result<Bytes, StoreError>> + Send>;

/// The pages of several snapshots, one after the other.
struct Chain(Pages);

impl Snapshot for Chain {
    fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
        self.0.next().transpose()
    }
}

fn chain(parts: Vec<Pages>) -> Box<dyn Snapshot> {
    Box::new(Chain(Box::new(parts.into_iter().flatten())))
}

fn pages_of(mut snapshot: Box<dyn Snapshot>) -> impl Iterator<Item = Result<Bytes, StoreError>> {
    std::iter::from_fn(move || snapshot.next_page(PAGE_BYTES).transpose())
}

fn tag(kind: u8, name: &str, body: &[u8]) -> Bytes {
    let mut page = Vec::with_capacity(MAGIC.len() + 2 + name.len() + body.len());
    page.extend_from_slice(MAGIC);
    page.push(kind);
    put_name(&mut page, name);
    page.extend_from_slice(body);
    page.into()
}

/// Returns a page from the store of the state `name`, in the form that it has in a snapshot.
fn store_page(name: &str, page: Bytes) -> Bytes {
    // A page of the default state may begin with bytes that a user has chosen, so it gets a tag if
    // it would look tagged.
    if name == DEFAULT && !is_tagged(&page) {
        page
    } else {
        tag(STORE, name, &page)
    }
}

/// Returns the kind of `page`, the name of its state, and its body.
fn untag(page: &Bytes) -> Result<(u8, &str, Bytes), StoreError> {
    let Some(mut rest) = page.strip_prefix(MAGIC) else {
        return Ok((STORE, DEFAULT, page.clone()));
    };
    let kind = rest.try_get_u8().ok().filter(|kind| *kind <= CANONICAL);
    let tag = kind.zip(take_name(&mut rest));
    let (kind, name) = tag.ok_or("a page of the snapshot is malformed, or from a later build")?;
    Ok((kind, name, page.slice_ref(rest)))
}

/// Returns whether `page` begins with a tag.
fn is_tagged(page: &[u8]) -> bool {
    page.starts_with(MAGIC)
}

fn has_kind(page: &[u8], kind: u8) -> bool {
    page.strip_prefix(MAGIC).and_then(<[u8]>::first) == Some(&kind)
}

/// Returns whether `page` lists the states of a backup, or their versions. The first page of a
/// store follows it.
pub(crate) fn is_preamble(page: &[u8]) -> bool {
    has_kind(page, NAMES) || has_kind(page, VERSIONS)
}

/// Returns whether the page that begins with these bytes stays out of the WAL, so that it needs no
/// disk space.
pub(crate) fn is_unlogged(page: &[u8]) -> bool {
    has_kind(page, OLDER_CHANGES)
}

/// Returns the message with which a build refuses a snapshot that has the unknown `field`.
fn unknown_field(field: String) -> String {
    let setting = format!("CLUSTERKIT_REMOVED_FIELDS={}", field.escape_debug());
    format!(
        "the stored state has the {}; give a renamed field `#[serde(alias)]`, or delete its \
         values with {setting}",
        Unreadable::Field(field)
    )
}

fn decode_upgrades(
    name: &str,
    body: &[u8],
    whose: &str,
    limit: u32,
) -> Result<Upgrades, StoreError> {
    let upgrades: Upgrades = codec::decode_own("versions", body)?;
    check_version(
        name,
        upgrades.values().max().copied().unwrap_or(0),
        whose,
        limit,
    )?;
    Ok(upgrades)
}

/// Finds the page of the in-memory state `name` in `pages`. Such a state has only one page.
pub(super) fn page_of_state(pages: &[Bytes], name: &str) -> Option<Bytes> {
    pages.iter().find_map(|page| match untag(page) {
        Ok((STORE, state, body)) if state == name => Some(body),
        _ => None,
    })
}

impl Machine {
    /// Returns a snapshot of `partition`, without the stores that have `kept` their data. Call it
    /// between two operations. `count` is the number of partitions.
    pub(crate) fn snapshot(
        &self,
        partition: PartitionId,
        purpose: Purpose,
        count: u32,
        kept: &[usize],
    ) -> Box<dyn Snapshot> {
        if purpose == Purpose::Comparison {
            return self.snapshot_with_digests(partition);
        }
        let mut parts: Vec<Pages> = Vec::new();
        let names: Vec<&str> = self
            .used_in(partition)
            .skip(1)
            .map(|(_, state)| &*state.name)
            .collect();
        let is_backup = matches!(purpose, Purpose::Backup | Purpose::Aside);
        if is_backup && !names.is_empty() {
            let page = tag(NAMES, "", names.join(" ").as_bytes());
            parts.push(Box::new([Ok(page)].into_iter()));
        }
        // A cluster that is restored from a backup need not know the retired states.
        for state in self
            .states
            .iter()
            .filter(|state| !(is_backup && state.versions.is_retired(partition)))
        {
            let upgrades = state
                .versions
                .upgrades
                .with_existing(partition, |upgrades| upgrades.clone());
            let page = upgrades
                .filter(|upgrades| !upgrades.is_empty())
                .map(|upgrades| {
                    Ok(tag(
                        VERSIONS,
                        &state.name,
                        &codec::encode("versions", &upgrades)?,
                    ))
                });
            parts.push(Box::new(page.into_iter()));
        }
        if purpose == Purpose::Transfer && self.drift.get(partition).is_some() {
            parts.push(Box::new([Ok(tag(DRIFT, "", &[]))].into_iter()));
        }
        for (index, state) in self
            .used_in(partition)
            .filter(|(index, _)| !kept.contains(index))
        {
            if let Some(page) = self.halts.unread(partition, index) {
                parts.push(Box::new([Ok(page)].into_iter()));
                continue;
            }
            let name = state.name.clone();
            let store = Arc::clone(&state.store);
            parts.push(Box::new(pages_of(store.snapshot(partition)).map(
                move |page| {
                    let page = page?;
                    // A transfer needs no check here, because its receiver reads the page at once.
                    if !matches!(purpose, Purpose::Transfer | Purpose::Aside) {
                        store
                            .check_page(page.clone())
                            .map_err(|error| UnreadableSnapshot(describe(&*error)))?;
                    }
                    Ok(store_page(&name, page))
                },
            )));
        }
        let inherited = self.ids.inherited_pages(partition).into_iter();
        parts.push(Box::new(
            inherited.map(|page| Ok(tag(IDS, INHERITED, &page))),
        ));
        let ids = self.ids.pages(partition);
        parts.push(Box::new(ids.map(|page| Ok(tag(IDS, "", &page?)))));
        for state in self.states.iter().filter(|_| !is_backup) {
            let Some(history) = &state.history else {
                continue;
            };
            let newest_bytes = LOGGED_CHANGES_BYTES / count as usize;
            let name = state.name.clone();
            let has_all = purpose != Purpose::Compaction;
            if !has_all && history.bytes() > 0 {
                self.has_applied.store(true, Ordering::Relaxed);
            }
            let slices = history.slices(partition, newest_bytes, has_all);
            let pages = slices.into_iter().enumerate().map(move |(number, slice)| {
                let is_logged = number == 0 || purpose == Purpose::Shutdown;
                let kind = if is_logged {
                    NEWEST_CHANGES
                } else {
                    OLDER_CHANGES
                };
                Ok(tag(kind, &name, &codec::encode("changes", &slice)?))
            });
            parts.push(Box::new(pages));
        }
        chain(parts)
    }

    /// Returns the canonical snapshots of all states with data in `partition`, or `None` if one of
    /// these states has no canonical snapshot.
    pub(crate) fn canonical_snapshot(&self, partition: PartitionId) -> Option<Box<dyn Snapshot>> {
        let mut parts: Vec<Pages> = Vec::new();
        for (index, state) in self.used_in(partition) {
            if index > 0 {
                // Other nodes may not know yet that the state is in use.
                if state.store.is_partition_empty(partition).unwrap_or(false) {
                    continue;
                }
                parts.push(Box::new([Ok(tag(STORE, &state.name, &[]))].into_iter()));
            }
            parts.push(Box::new(pages_of(
                state.store.canonical_snapshot(partition)?,
            )));
        }
        Some(chain(parts))
    }

    /// Returns the state whose store takes `page`, if one does.
    pub(crate) fn state_of(&self, page: &Bytes) -> Result<Option<usize>, StoreError> {
        match untag(page)? {
            (STORE, name, _) => Ok(Some(self.mark_used(name)?)),
            _ => Ok(None),
        }
    }

    /// As [`Store::import`](crate::Store::import).
    pub(crate) fn import(&self, page: &Bytes) -> Result<Vec<Bytes>, StoreError> {
        let (STORE, name, body) = untag(page)? else {
            return Ok(vec![page.clone()]);
        };
        let state = &self.states[self.index_of(name)?];
        if state.versions.cluster() == RETIRED {
            return Ok(Vec::new());
        }
        Ok(state
            .store
            .import(body)?
            .into_iter()
            .map(|page| store_page(name, page))
            .collect())
    }

    /// As [`Store::check_page`](crate::Store::check_page).
    pub(crate) fn check_page(&self, page: &Bytes) -> Result<bool, StoreError> {
        match untag(page)? {
            (STORE, name, body) => {
                let store = &self.states[self.index_of(name)?].store;
                if let Some(field) = store
                    .internals()
                    .ignored_field(&body, &self.removed_fields)?
                {
                    return Err(unknown_field(field).into());
                }
                store.check_page(body)
            }
            (NAMES, _, names) => {
                for name in str::from_utf8(&names)?.split(' ') {
                    self.index_of(name)?;
                }
                Ok(true)
            }
            (VERSIONS, name, body) => {
                let used = self.states[self.index_of(name)?].versions.cluster();
                decode_upgrades(name, &body, "this cluster", used).map(|_| true)
            }
            (IDS, _, body) => self.ids.newest_in(&body).map(|_| true),
            _ => Err("a backup has no change feed".into()),
        }
    }

    /// As [`Store::retain_keys`](crate::Store::retain_keys). Request ids are not tied to keys, so
    /// every child partition inherits a page of ids whole, unless `has_expired` is true for the
    /// page's newest write.
    pub(crate) fn retain_keys(
        &self,
        page: &Bytes,
        belongs: &dyn Fn(&[u8]) -> bool,
        has_expired: impl FnOnce(UnixMillis) -> bool,
    ) -> Result<Option<Bytes>, StoreError> {
        match untag(page)? {
            (STORE, name, body) => {
                // A split would drop an unknown field.
                self.check_page(page)?;
                let store = &self.states[self.index_of(name)?].store;
                let kept = store.retain_keys(body, belongs);
                let kept = kept.map_err(|error| format!("state `{name}`: {error}"))?;
                Ok(Some(store_page(name, kept)))
            }
            (IDS, _, body) => {
                let is_needed = !has_expired(self.ids.newest_in(&body)?);
                Ok(is_needed.then(|| tag(IDS, INHERITED, &body)))
            }
            _ => Ok(Some(page.clone())),
        }
    }

    /// Returns whether this build can read `page` completely.
    pub(crate) fn can_read_page(&self, page: &Bytes) -> bool {
        match untag(page) {
            Ok((STORE | VERSIONS, ..)) => self.check_page(page).is_ok(),
            other => other.is_ok(),
        }
    }

    /// Returns the snapshot for [`Purpose::Comparison`].
    fn snapshot_with_digests(&self, partition: PartitionId) -> Box<dyn Snapshot> {
        let in_memory = self
            .used_in(partition)
            .filter(|(_, state)| state.store.internals().rollback().is_some());
        let parts = in_memory.filter_map(|(_, state)| {
            let canonical = pages_of(state.store.canonical_snapshot(partition)?);
            let name = state.name.clone();
            let digests = canonical.map(move |page| Ok(tag(CANONICAL, &name, &page?)));
            let name = state.name.clone();
            let pages = pages_of(state.store.snapshot(partition));
            let pages = pages.map(move |page| Ok(store_page(&name, page?)));
            Some(Box::new(digests.chain(pages)) as Pages)
        });
        chain(parts.collect())
    }

    /// Returns whether the replica that has sent `pages`, for [`Purpose::Comparison`], hashes its
    /// states as this build does.
    pub(crate) fn hashes_alike(&self, pages: &[Bytes]) -> bool {
        pages.chunks(2).all(|pair| {
            let Ok((CANONICAL, name, canonical)) = untag(&pair[0]) else {
                return false;
            };
            let found = self.index_of(name).ok().zip(page_of_state(pair, name));
            found.is_some_and(|(state, page)| {
                let internals = self.states[state].store.internals();
                internals.computes_canonical(&page, &canonical)
            })
        })
    }

    /// Adds one page of a snapshot to `partition`.
    pub(crate) fn restore(&self, partition: PartitionId, page: &Bytes) -> Result<(), StoreError> {
        match untag(page)? {
            (STORE, name, body) => {
                let index = self.mark_used(name)?;
                let store = &self.states[index].store;
                if let Some(field) = store
                    .internals()
                    .ignored_field(&body, &self.removed_fields)?
                {
                    let reason = unknown_field(field);
                    self.halts
                        .halt_at_snapshot(partition, index, page.clone(), &reason);
                }
                store.restore(partition, body)
            }
            (VERSIONS, name, body) => {
                let versions = &self.states[self.mark_used(name)?].versions;
                let found = decode_upgrades(name, &body, "this build", versions.own)?;
                versions
                    .upgrades
                    .with(partition, |upgrades| *upgrades = found);
                Ok(())
            }
            (NAMES, ..) => Ok(()),
            (DRIFT, ..) => {
                self.drift.mark(partition, None);
                Ok(())
            }
            (IDS, INHERITED, body) => self.ids.inherit(partition, &body),
            (IDS, _, body) => self.ids.restore(partition, &body),
            // This node may keep no feed of the state.
            (kind, name, body) => {
                if let Some(history) = self.history(name) {
                    history.restore(partition, codec::decode_own("changes", &body)?);
                    self.has_applied
                        .fetch_or(kind == OLDER_CHANGES, Ordering::Relaxed);
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_bytes_are_written_and_read() {
        let stored = Bytes::from_static(b"\xc1clusterkit-page\0\x05locksbody");
        assert_eq!(tag(STORE, "locks", b"body"), stored);
        assert_eq!(untag(&stored).unwrap(), (STORE, "locks", "body".into()));
        let plain = stored.slice(1..);
        assert_eq!(untag(&plain).unwrap(), (STORE, DEFAULT, plain.clone()));
        untag(&stored.slice(..MAGIC.len() + 3)).unwrap_err();
        untag(&tag(CANONICAL + 1, "", &[])).unwrap_err();
    }
}
