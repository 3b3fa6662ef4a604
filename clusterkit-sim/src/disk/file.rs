//! One simulated file: what reads return, what is durable, and the unsynced changes.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use super::crash::{CrashReport, Fate};
use super::image::{Image, Page, Span};
use crate::Rng;

/// The size of a sector in bytes. A disk writes a sector completely or not at all.
const SECTOR: usize = 512;

/// A file without its name.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    /// The content that reads return.
    seen: Image,
    /// The content that survives any crash.
    durable: Image,
    /// The changes since the last sync, in order.
    unsynced: Vec<Unsynced>,
}

#[derive(Clone, Debug)]
struct Unsynced {
    change: Change,
    /// Whether a sync after this change failed. Later syncs do not cover it.
    abandoned: bool,
}

#[derive(Clone, Debug)]
enum Change {
    /// A write to a part of a page, with the content of the page after it.
    Write(Span, Page),
    SetLen(u64),
}

impl Inode {
    /// Returns a copy of the file as reads see it. All of the copy is durable.
    pub(super) fn copied(&self) -> Self {
        Self {
            seen: self.seen.clone(),
            durable: self.seen.clone(),
            unsynced: Vec::new(),
        }
    }

    pub(super) const fn len(&self) -> u64 {
        self.seen.len()
    }

    pub(super) fn allocated(&self) -> usize {
        self.seen.allocated()
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.seen.read(offset, out)
    }

    /// Writes `data`, and allocates at most `free` new pages for it. Returns true if everything was
    /// written.
    pub(super) fn write(&mut self, offset: u64, data: &[u8], mut free: usize) -> bool {
        let mut rest = data;
        for span in Span::of(offset, data.len()) {
            if self.seen.page(span.page).is_none() {
                if free == 0 {
                    return false;
                }
                free -= 1;
            }
            let (part, after) = rest.split_at(span.len());
            let page = self.seen.write(span, part);
            self.changed(Change::Write(span, page));
            rest = after;
        }
        true
    }

    pub(super) fn set_len(&mut self, len: u64) {
        self.seen.set_len(len);
        self.changed(Change::SetLen(len));
    }

    fn changed(&mut self, change: Change) {
        self.unsynced.push(Unsynced {
            change,
            abandoned: false,
        });
    }

    pub(super) fn sync(&mut self) {
        let mut pages = BTreeSet::new();
        let mut shrunk = false;
        let mut least = self.durable.len();
        for entry in self.unsynced.iter().filter(|entry| !entry.abandoned) {
            match &entry.change {
                Change::Write(span, _) => {
                    pages.insert(span.page);
                }
                Change::SetLen(len) => {
                    shrunk |= *len < least;
                    least = least.min(*len);
                }
            }
        }
        if shrunk {
            // The removed part may read as zeros. This is rare, so the whole file is copied.
            self.durable = self.seen.clone();
            self.unsynced.clear();
            return;
        }
        self.durable.set_len(self.seen.len());
        for &page in &pages {
            self.durable.put(page, self.seen.page(page).cloned());
        }
        self.unsynced.retain(|entry| match &entry.change {
            Change::Write(span, _) => entry.abandoned && !pages.contains(&span.page),
            Change::SetLen(_) => false,
        });
    }

    /// Marks the unsynced changes as abandoned after a failed sync. Whether they become durable is
    /// then random.
    pub(super) fn abandon(&mut self) {
        for entry in &mut self.unsynced {
            entry.abandoned = true;
        }
    }

    /// Returns the file after a crash.
    pub(super) fn crashed(&self, fate: &mut Fate<'_>, report: &mut CrashReport) -> Self {
        let mut left = self.durable.clone();
        let count = self.unsynced.len();
        for (position, entry) in self.unsynced.iter().enumerate() {
            let survives = fate.of(position, count);
            report.count(survives);
            match &entry.change {
                Change::SetLen(len) if survives.wholly() => left.set_len(*len),
                Change::SetLen(_) => {}
                Change::Write(span, page) => {
                    let mut any = false;
                    for sector in sectors(*span) {
                        if survives.wholly() || (survives.partly() && fate.sector()) {
                            // A sector is written atomically, so it gets the whole content that it
                            // had after this write.
                            left.overlay(span.page, sector.clone(), &page[sector]);
                            any = true;
                        }
                    }
                    if any {
                        left.reach(span.end());
                    }
                }
            }
        }
        left.clear_beyond_end();
        Self {
            seen: left.clone(),
            durable: left,
            unsynced: Vec::new(),
        }
    }

    /// Flips one bit of the durable content, if the file is not empty. Returns its position.
    pub(super) fn corrupt(&mut self, at: u64, bit: u8) -> Option<u64> {
        self.flip(at.checked_rem(self.durable.len())?, bit)
    }

    pub(super) fn has_content(&self) -> bool {
        self.seen.find(|bytes| bytes[0] != 0).next().is_some()
    }

    /// See [`SimDisk::spoil`](super::SimDisk::spoil).
    pub(super) fn spoil(
        &mut self,
        target: fn(&[u8]) -> bool,
        whole_page: bool,
        rng: &mut Rng,
    ) -> Option<u64> {
        let offset = *rng.pick(&Vec::from_iter(self.seen.find(target)))?;
        if !whole_page {
            return self.flip(offset, u8::try_from(rng.below(8)).ok()?);
        }
        let page = Span::of(offset, 1).next()?.page;
        self.durable.put(page, None);
        self.seen.put(page, None);
        Some(offset)
    }

    fn flip(&mut self, offset: u64, bit: u8) -> Option<u64> {
        for image in [&mut self.durable, &mut self.seen] {
            let mut byte = [0];
            if image.read(offset, &mut byte).is_ok() {
                let span = Span::of(offset, 1).next()?;
                image.write(span, &[byte[0] ^ (1 << (bit % 8))]);
            }
        }
        Some(offset)
    }
}

/// Returns the sectors that `span` touches, as ranges of its page.
fn sectors(span: Span) -> impl Iterator<Item = Range<usize>> {
    let first = span.from / SECTOR;
    let end = span.until.div_ceil(SECTOR);
    (first..end).map(|number| number * SECTOR..(number + 1) * SECTOR)
}
