//! The file with the bases of bookmarks, so that they survive a restart of all nodes.
//! `machine::bases` has them in memory.
//!
//! An error here never stops the node: other nodes have the bases too, and a lost base only expires
//! bookmarks.

use std::io;
use std::sync::Arc;

use clusterkit_base::codec;
use clusterkit_base::disk::wal::Tail;

use crate::machine::bases::{Bases, Segment};
use crate::persist::record::encode_whole;
use crate::persist::writer::Disk;

const FILE: &str = "replica.bookmarks";
const NEW_FILE: &str = "replica.bookmarks.new";

impl Disk {
    /// Adds the segments in the file to `bases`, up to the first damaged one.
    pub(crate) fn load_bases(&self, bases: &Bases) -> io::Result<()> {
        let Some(file) = self.directory().open(FILE)? else {
            return Ok(());
        };
        let length = file.len()?;
        let mut tail = Tail::at_start(file.into(), length);
        while let Some(record) = tail.read()? {
            bases.insert(&codec::decode_own(FILE, &record).map_err(io::Error::other)?);
        }
        Ok(())
    }

    /// Appends the segments that were `added` to `bases` at `tail`, and returns the new end.
    /// Rewrites the file if there is no `tail`, or if half of the file has been evicted.
    pub(crate) fn save_bases(
        &self,
        bases: &Bases,
        added: &[Arc<Segment>],
        tail: Option<Tail>,
    ) -> io::Result<Option<Tail>> {
        // Once the WAL is closed, another process may be using the directory.
        if self.wal().size() == 0 || self.space().is_full() {
            return Ok(None);
        }
        if let Some(tail) = tail.filter(|tail| tail.end / 2 < bases.max_bytes() as u64) {
            return append(tail, added).map(Some);
        }
        let directory = &**self.directory();
        let tail = append(Tail::create(directory, NEW_FILE)?, &bases.segments())?;
        directory.rename(NEW_FILE, FILE)?;
        directory.sync()?;
        Ok(Some(tail))
    }
}

fn append(mut tail: Tail, segments: &[Arc<Segment>]) -> io::Result<Tail> {
    for segment in segments {
        tail.append(&[encode_whole(segment)?], false)?;
    }
    tail.file.sync()?;
    Ok(tail)
}
