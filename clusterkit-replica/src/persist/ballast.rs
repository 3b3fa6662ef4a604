//! [`BufferBallast`]: files that hold disk space for what the stores have buffered, so that the
//! flush succeeds even if another program fills the disk at once. The ballast of `wal` covers a
//! small buffer.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use clusterkit::disk::Directory;
use clusterkit_core::planted;

/// The size of each file.
const FILE_BYTES: usize = 4 << 20;

/// How many times its size a buffer may take in its store: pages are rounded up to a power of two,
/// and copied on write.
const AMPLIFICATION: usize = 3;

/// A file is only written while the disk has `PLENTY` times the size of all files available. The
/// files are deleted when it has less than `SCARCE` times their size.
const PLENTY: usize = 8;
const SCARCE: usize = 2;

pub(crate) struct BufferBallast {
    directory: Arc<dyn Directory>,
    /// The number of files. It does not decrease when a buffer shrinks, so that each file is
    /// written only once.
    count: Mutex<usize>,
    /// The number of files that were deleted for lack of space. It is reset when the disk has room
    /// for them again.
    spent: AtomicUsize,
}

fn name(number: usize) -> String {
    format!("replica.ballast.{number}")
}

impl BufferBallast {
    /// Takes over the files that a crash has left in `directory`.
    pub(super) fn open(directory: &Arc<dyn Directory>) -> Self {
        let exists = |number: &usize| matches!(directory.open(&name(*number)), Ok(Some(_)));
        Self {
            directory: Arc::clone(directory),
            count: Mutex::new((0..usize::MAX).take_while(exists).count()),
            spent: AtomicUsize::new(0),
        }
    }

    /// Writes a further file if `buffered` bytes need it, or deletes all if the flush needs their
    /// space now.
    pub(crate) fn adjust(&self, buffered: usize) -> io::Result<()> {
        let mut count = self.count.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = AMPLIFICATION * buffered / FILE_BYTES;
        if wanted.max(*count) == 0 && !self.is_spent() {
            return Ok(());
        }
        let Some(available) = self.directory.available_space()? else {
            return Ok(());
        };
        let room = usize::try_from(available).unwrap_or(usize::MAX) / FILE_BYTES;
        if room >= self.awaited_bytes() / FILE_BYTES {
            self.spent.store(0, Ordering::Relaxed);
        }
        let is_scarce = room < SCARCE * *count;
        if is_scarce {
            self.spent.fetch_max(*count, Ordering::Relaxed);
        }
        let is_spent = self.is_spent();
        planted!(SpentBallastReturns => let is_spent = is_scarce);
        if is_spent {
            // An earlier deletion may have failed half way. A new file would take back space that
            // the flush needs.
            self.delete(&mut count)?;
        } else if *count < wanted && room >= PLENTY * (*count + 1) {
            self.directory.reserve(&name(*count), FILE_BYTES)?;
            *count += 1;
        }
        Ok(())
    }

    /// Returns whether the files were deleted for lack of space, so that the node is using up its
    /// reserve.
    pub(crate) fn is_spent(&self) -> bool {
        self.spent.load(Ordering::Relaxed) > 0
    }

    /// Returns how much space must be available before the ballast stops counting as spent, or 0 if
    /// it is not spent.
    pub(crate) fn awaited_bytes(&self) -> usize {
        // The space of the deleted files is available too, and must not end the shortage by itself.
        (SCARCE + 2) * self.spent.load(Ordering::Relaxed) * FILE_BYTES
    }

    /// Deletes all files.
    pub(super) fn release(&self) -> io::Result<()> {
        self.delete(&mut self.count.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Deletes the files from the last to the first, so that `open` finds all files that a crash
    /// leaves.
    fn delete(&self, count: &mut usize) -> io::Result<()> {
        while let Some(last) = count.checked_sub(1) {
            self.directory.remove(&name(last))?;
            *count = last;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use sim_disk::Rng;
    use sim_disk::disk::SimDisk;

    use super::*;

    const BUFFERED: usize = 12_000_000;

    /// Adjusts the ballast with `mebibytes` of space available. Returns the number of files, and
    /// whether the ballast is spent.
    fn adjust(disk: &SimDisk, ballast: &BufferBallast, mebibytes: u64) -> (usize, bool) {
        disk.full(Some(disk.used_bytes() + (mebibytes << 20)));
        ballast.adjust(BUFFERED).unwrap();
        let files = usize::try_from(disk.used_bytes()).unwrap() / FILE_BYTES;
        (files, ballast.is_spent())
    }

    fn with_eight_files() -> (SimDisk, BufferBallast) {
        let disk = SimDisk::new("disk", Rng::new(1));
        disk.allow_ballast();
        let ballast = BufferBallast::open(&disk.directory());
        for count in 1..=8 {
            assert_eq!(adjust(&disk, &ballast, 1_000), (count, false));
        }
        (disk, ballast)
    }

    #[test]
    fn spent_ballast_stays_spent_until_the_disk_has_room_for_all_of_it() {
        let (disk, ballast) = with_eight_files();
        // The disk fills up, the files are deleted, the flush takes their space, and a compaction
        // returns some.
        for available in [0, 32, 4, 20] {
            assert_eq!(adjust(&disk, &ballast, available), (0, true), "{available}");
        }
        assert_eq!(adjust(&disk, &ballast, 128), (1, false));
    }

    #[test]
    fn a_deletion_that_fails_half_way_is_completed() {
        for available in [0, 24] {
            let (disk, ballast) = with_eight_files();
            disk.full(Some(disk.used_bytes()));
            disk.fail_after(6);
            ballast.adjust(BUFFERED).unwrap_err();
            assert_eq!(adjust(&disk, &ballast, available), (0, true), "{available}");
            // All eight files count as spent, not only the last two.
            assert_eq!(adjust(&disk, &ballast, 124), (0, true), "{available}");
        }
    }
}
