//! [`Chunks`]: a snapshot in pieces that each fit into a message, for another node or a backup.

use bytes::Bytes;

use crate::store::{PAGE_BYTES, Snapshot, StoreError};

/// Cuts a snapshot into chunks of at most [`PAGE_BYTES`]. It reads one page ahead, and no more. Its
/// methods block.
pub(crate) struct Chunks {
    snapshot: Box<dyn Snapshot>,
    /// What is left of the current page. `None` after the last one.
    page: Option<Bytes>,
}

/// A piece of a page. An empty snapshot has one chunk, without bytes, that ends no page.
pub(crate) struct Chunk {
    pub(crate) bytes: Bytes,
    pub(crate) ends_page: bool,
    pub(crate) is_last: bool,
}

impl Chunks {
    pub(crate) fn new(mut snapshot: Box<dyn Snapshot>) -> Result<Self, StoreError> {
        let page = snapshot.next_page(PAGE_BYTES)?;
        Ok(Self { snapshot, page })
    }

    pub(crate) fn buffered(&self) -> usize {
        self.page.as_ref().map_or(0, Bytes::len)
    }

    /// Returns the next chunk. After an error, the snapshot must not be used any further.
    pub(crate) fn next_chunk(&mut self) -> Result<Chunk, StoreError> {
        let (bytes, ends_page) = match &mut self.page {
            Some(page) => (page.split_to(page.len().min(PAGE_BYTES)), page.is_empty()),
            None => (Bytes::new(), false),
        };
        if ends_page {
            self.page = self.snapshot.next_page(PAGE_BYTES)?;
        }
        let is_last = self.page.is_none();
        Ok(Chunk {
            bytes,
            ends_page,
            is_last,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Has 100 pages of one and a half chunks, and counts those that were read.
    struct Counted(Arc<AtomicUsize>);

    impl Snapshot for Counted {
        fn next_page(&mut self, _max_bytes: usize) -> Result<Option<Bytes>, StoreError> {
            let has_more = self.0.fetch_add(1, Ordering::Relaxed) < 100;
            Ok(has_more.then(|| vec![0; PAGE_BYTES / 2 * 3].into()))
        }
    }

    #[test]
    fn a_snapshot_is_read_only_one_page_ahead() {
        let read = Arc::new(AtomicUsize::new(0));
        let mut chunks = Chunks::new(Box::new(Counted(Arc::clone(&read)))).unwrap();
        for page in 1..=100 {
            assert_eq!(read.load(Ordering::Relaxed), page);
            for expected in [
                (PAGE_BYTES, false, false),
                (PAGE_BYTES / 2, true, page == 100),
            ] {
                let chunk = chunks.next_chunk().unwrap();
                assert_eq!(
                    (chunk.bytes.len(), chunk.ends_page, chunk.is_last),
                    expected
                );
            }
        }
    }
}
