//! Verifies the checksums of the WAL while it is in use. `backup::scrub` sets the pace.

use std::sync::Arc;

use clusterkit_base::disk::wal::Tail;

use crate::persist::wal::FILE;
use crate::persist::writer::Disk;
use crate::store::StoreError;

/// How much one step reads, unless a record is larger.
const STEP_BYTES: u64 = 1 << 20;

/// The part of the WAL that is still to be read.
pub(crate) struct WalScrub {
    reader: Tail,
    end: u64,
}

impl Disk {
    pub(crate) fn begin_scrub(&self) -> Result<WalScrub, StoreError> {
        let (reader, end) = self.wal().reader()?;
        Ok(WalScrub { reader, end })
    }

    /// Reads the next records, and requests a rewrite of the WAL if one of them is damaged. Returns
    /// the part that is left to read. Blocks.
    pub(crate) fn continue_scrub(
        &self,
        mut scrub: WalScrub,
    ) -> Result<Option<WalScrub>, StoreError> {
        if !Arc::ptr_eq(&scrub.reader.file, &self.wal().reader()?.0.file) {
            // A compaction has replaced the file.
            return Ok(None);
        }
        let until = scrub.end.min(scrub.reader.end + STEP_BYTES);
        while scrub.reader.end < until {
            if !matches!(scrub.reader.read(), Ok(Some(_))) {
                tracing::error!(
                    record = scrub.reader.number,
                    "{FILE} is damaged: writing it again; check the disk"
                );
                self.space().request_rewrite();
                return Ok(None);
            }
        }
        Ok((scrub.reader.end < scrub.end).then_some(scrub))
    }
}
