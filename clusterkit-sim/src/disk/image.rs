//! The content of one file, in pages. Copies share a page until one of them writes to it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The size of a page in bytes. A page is the unit in which an operating system writes data back.
pub(super) const PAGE: usize = 4_096;

pub(super) type Page = Arc<[u8; PAGE]>;

/// The bytes of a file. Pages without a write are zeros and use no memory, as in a sparse file.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    len: u64,
    pages: Vec<Option<Page>>,
}

/// The part of a write that falls into one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    /// Number of the page.
    pub(super) page: usize,
    /// Start within the page.
    pub(super) from: usize,
    /// End within the page (exclusive).
    pub(super) until: usize,
}

impl Span {
    /// Splits `length` bytes from `offset` on at page boundaries.
    pub(super) fn of(offset: u64, length: usize) -> impl Iterator<Item = Self> {
        let end = offset + length as u64;
        let mut at = offset;
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let page = at / PAGE as u64;
            let until = end.min((page + 1) * PAGE as u64);
            let span = Self {
                page: index(page),
                from: index(at % PAGE as u64),
                until: index(until - page * PAGE as u64),
            };
            at = until;
            Some(span)
        })
    }

    /// Returns the end of the span in the file.
    pub(super) const fn end(self) -> u64 {
        (self.page * PAGE + self.until) as u64
    }

    pub(super) const fn len(self) -> usize {
        self.until - self.from
    }
}

fn index(number: u64) -> usize {
    usize::try_from(number).expect("invariant: a simulated file fits into memory")
}

impl Image {
    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Returns the number of pages with content.
    pub(super) fn allocated(&self) -> usize {
        self.pages.iter().flatten().count()
    }

    /// Returns the offset of every window of three bytes, within one page, for which `accepts`
    /// returns true.
    pub(super) fn find(&self, accepts: fn(&[u8]) -> bool) -> impl Iterator<Item = u64> {
        let pages = self.pages.iter().enumerate();
        let pages = pages.filter_map(|(number, page)| Some((number, page.as_deref()?)));
        let places =
            pages.flat_map(|(number, page)| ((number * PAGE) as u64..).zip(page.windows(3)));
        places
            .filter(move |(_, bytes)| accepts(bytes))
            .map(|(at, _)| at)
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if offset.saturating_add(out.len() as u64) > self.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut rest = out;
        for span in Span::of(offset, rest.len()) {
            let (part, after) = rest.split_at_mut(span.len());
            match self.page(span.page) {
                Some(page) => part.copy_from_slice(&page[span.from..span.until]),
                None => part.fill(0),
            }
            rest = after;
        }
        Ok(())
    }

    /// Returns page number `page`, or `None` if it is all zeros or beyond the end.
    pub(super) fn page(&self, page: usize) -> Option<&Page> {
        self.pages.get(page)?.as_ref()
    }

    /// Writes `data` into its page and returns the page after the write.
    pub(super) fn write(&mut self, span: Span, data: &[u8]) -> Page {
        self.reach(span.end());
        let slot = &mut self.pages[span.page];
        if let Ok(whole) = <&[u8; PAGE]>::try_from(data) {
            return Arc::clone(slot.insert(Arc::new(*whole)));
        }
        let page = slot.get_or_insert_with(|| Arc::new([0; PAGE]));
        Arc::make_mut(page)[span.from..span.until].copy_from_slice(data);
        Arc::clone(page)
    }

    /// Replaces a page with a page of another image. `None` means zeros.
    pub(super) fn put(&mut self, number: usize, page: Option<Page>) {
        if number < self.pages.len() {
            self.pages[number] = page;
        }
    }

    /// Writes `data` into a page, even beyond the end of the file.
    pub(super) fn overlay(&mut self, page: usize, place: Range<usize>, data: &[u8]) {
        if page >= self.pages.len() {
            self.pages.resize(page + 1, None);
        }
        let page = self.pages[page].get_or_insert_with(|| Arc::new([0; PAGE]));
        Arc::make_mut(page)[place].copy_from_slice(data);
    }

    /// Shortens the file, or extends it with zeros.
    pub(super) fn set_len(&mut self, len: u64) {
        if len < self.len {
            self.len = len;
            self.clear_beyond_end();
        }
        self.reach(len);
    }

    /// Extends the file with zeros to at least `len`.
    pub(super) fn reach(&mut self, len: u64) {
        self.len = self.len.max(len);
        let pages = index(self.len.div_ceil(PAGE as u64));
        if pages > self.pages.len() {
            self.pages.resize(pages, None);
        }
    }

    /// Deletes the bytes that [`overlay`](Self::overlay) or a shorter length left beyond the end.
    pub(super) fn clear_beyond_end(&mut self) {
        self.pages.truncate(index(self.len.div_ceil(PAGE as u64)));
        let kept = index(self.len % PAGE as u64);
        if kept > 0
            && let Some(Some(page)) = self.pages.last_mut()
            && page[kept..].iter().any(|byte| *byte != 0)
        {
            Arc::make_mut(page)[kept..].fill(0);
        }
    }
}
