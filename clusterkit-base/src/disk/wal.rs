//! [`Tail`]: a file of numbered, checksummed records. The WAL of the Raft log has this format, and
//! so do the WAL and the spools of `clusterkit-replica`.
//!
//! A record is given in pieces, and written in chunks, so that a large one is never copied as a
//! whole.

use std::collections::VecDeque;
use std::io;
use std::iter;
use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::{Directory, DiskFile};

/// The first bytes of a file, before the format version.
pub const MAGIC: &[u8; 31] = b"records of clusterkit-replica\n\0";

/// The newest format that this build reads and writes.
pub const FORMAT: u8 = 1;

/// The size of a record's header. Records are aligned to it, so a header never spans two sectors.
pub const HEADER_BYTES: usize = 32;

/// The size of the smallest piece that a disk writes.
pub const SECTOR_BYTES: usize = 512;

/// How much is preallocated at once, in bytes.
const PREALLOCATE_BYTES: usize = 256 << 10;

/// The maximum size of one write, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// The place in a file where the next record is written or read.
#[derive(Debug)]
pub struct Tail {
    pub file: Arc<dyn DiskFile>,
    pub number: u64,
    pub end: u64,
    /// Where the preallocated zeros end.
    length: u64,
}

impl Tail {
    /// Creates the file `name`, without records.
    pub fn create(directory: &dyn Directory, name: &str) -> io::Result<Self> {
        let file = directory.create(name)?;
        let mut magic = MAGIC.to_vec();
        magic.push(FORMAT);
        file.write(0, &magic)?;
        Ok(Self::at_start(file.into(), magic.len() as u64))
    }

    /// Returns the place of the first record of `file`, which has `length` bytes.
    pub fn at_start(file: Arc<dyn DiskFile>, length: u64) -> Self {
        Self {
            file,
            number: 1,
            end: MAGIC.len() as u64 + 1,
            length,
        }
    }

    /// Returns the place of the first record of this file.
    pub fn rewound(&self) -> Self {
        Self::at_start(Arc::clone(&self.file), self.length)
    }

    pub fn append(&mut self, record: &[Bytes], preallocate: bool) -> io::Result<()> {
        let end = self.end + framed(length_of(record));
        if end > self.length && preallocate {
            self.file.write(end, &vec![0; PREALLOCATE_BYTES])?;
            self.length = end + PREALLOCATE_BYTES as u64;
        }
        let mut frame = RecordWriter::new(self.place(), record);
        while frame.write_chunk()? > 0 {}
        self.skip(record);
        Ok(())
    }

    /// Returns where the next record goes.
    pub fn place(&self) -> Place {
        Place {
            file: Arc::clone(&self.file),
            number: self.number,
            at: self.end,
        }
    }

    /// Advances past `record`, whether or not it has been written yet.
    pub fn skip(&mut self, record: &[Bytes]) {
        self.number += 1;
        self.end += framed(length_of(record));
        self.length = self.length.max(self.end);
    }

    /// Removes everything after the last whole record, durably.
    pub fn truncate(&mut self) -> io::Result<()> {
        self.file.set_len(self.end)?;
        self.length = self.end;
        self.file.sync()
    }

    /// Returns the next record, or `None` if there is no whole one.
    pub fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut header = [0; HEADER_BYTES];
        let Some(left) = self.length.checked_sub(self.end + HEADER_BYTES as u64) else {
            return Ok(None);
        };
        self.file.read(self.end, &mut header)?;
        let header = Header::read(&header).filter(|header| header.number == self.number);
        let Some(header) = header.filter(|header| header.length <= left) else {
            return Ok(None);
        };
        let mut record = vec![0; usize::try_from(header.length).map_err(io::Error::other)?];
        self.file
            .read(self.end + HEADER_BYTES as u64, &mut record)?;
        if Header::of(self.number, &[&record]).checksum != header.checksum {
            return Ok(None);
        }
        self.number += 1;
        self.end += framed(header.length);
        Ok(Some(record))
    }

    /// Returns whether the bytes after the last whole record can be a torn write of the next one.
    pub fn has_torn_tail(&self) -> io::Result<bool> {
        let read = |at: u64, max: u64| {
            let length = max.min(self.length.saturating_sub(at));
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            if !bytes.is_empty() {
                self.file.read(at, &mut bytes)?;
            }
            io::Result::Ok(bytes)
        };
        for at in (self.end..self.length).step_by(PREALLOCATE_BYTES) {
            let bytes = read(at, PREALLOCATE_BYTES as u64)?;
            let mut headers = bytes
                .as_chunks::<HEADER_BYTES>()
                .0
                .iter()
                .filter_map(|chunk| Header::read(chunk));
            if headers.any(|header| header.number > self.number) {
                return Ok(false);
            }
        }
        let header = Header::read(&read(self.end, HEADER_BYTES as u64)?);
        let length = header.map_or(0, |header| header.length) + HEADER_BYTES as u64;
        let record = read(self.end, length)?;
        let length = usize::try_from(length).map_err(io::Error::other)?;
        if record.len() < length {
            return Ok(true);
        }
        let first = SECTOR_BYTES
            - usize::try_from(self.end % SECTOR_BYTES as u64).map_err(io::Error::other)?;
        let (first, others) = record.split_at(first.min(length));
        let mut sectors = iter::once(first).chain(others.chunks(SECTOR_BYTES));
        Ok(sectors.any(|sector| sector.iter().all(|byte| *byte == 0)))
    }
}

/// The place of one record.
#[derive(Debug)]
pub struct Place {
    file: Arc<dyn DiskFile>,
    number: u64,
    at: u64,
}

/// What is still to be written of a record, with its header and its padding.
#[derive(Debug)]
pub struct RecordWriter {
    place: Place,
    pieces: VecDeque<Bytes>,
}

impl RecordWriter {
    pub fn new(place: Place, record: &[Bytes]) -> Self {
        let header = Header::of(place.number, record);
        let length: usize = record.iter().map(Bytes::len).sum();
        let padding = length.next_multiple_of(HEADER_BYTES) - length;
        let mut pieces = VecDeque::from([Bytes::copy_from_slice(&header.bytes())]);
        pieces.extend(record.iter().cloned());
        pieces.push_back(Bytes::from_static(&[0; HEADER_BYTES]).slice(..padding));
        Self { place, pieces }
    }

    /// Writes the next chunk. Returns its size, which is 0 after the last one.
    pub fn write_chunk(&mut self) -> io::Result<usize> {
        // A chunk ends at a sector boundary, because a half-filled sector would look like
        // corruption after a crash.
        let offset = usize::try_from(self.place.at % SECTOR_BYTES as u64);
        let size = CHUNK_BYTES - offset.map_err(io::Error::other)?;
        let left: usize = self.pieces.iter().map(Bytes::len).sum();
        let mut chunk = Vec::with_capacity(size.min(left));
        while chunk.len() < size
            && let Some(mut piece) = self.pieces.pop_front()
        {
            chunk.extend_from_slice(&piece.split_to(piece.len().min(size - chunk.len())));
            if !piece.is_empty() {
                self.pieces.push_front(piece);
            }
        }
        if !chunk.is_empty() {
            self.place.file.write(self.place.at, &chunk)?;
        }
        self.place.at += chunk.len() as u64;
        Ok(chunk.len())
    }
}

/// The header of a record.
#[derive(Clone, Copy, Debug)]
struct Header {
    /// The number of the record in its file, from 1 on.
    number: u64,
    length: u64,
    /// The checksum of the payload.
    checksum: u64,
}

impl Header {
    fn of(number: u64, record: &[impl AsRef<[u8]>]) -> Self {
        let checksum = match record {
            [whole] => xxh3_64_with_seed(whole.as_ref(), number),
            pieces => {
                let mut hasher = Xxh3::with_seed(number);
                pieces
                    .iter()
                    .for_each(|piece| hasher.update(piece.as_ref()));
                hasher.digest()
            }
        };
        Self {
            number,
            length: length_of(record),
            checksum,
        }
    }

    fn bytes(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let fields = [self.number, self.length, self.checksum].map(u64::to_le_bytes);
        bytes[..24].copy_from_slice(fields.as_flattened());
        let check = xxh3_64_with_seed(&bytes[..24], 0);
        bytes[24..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    /// Parses the header in `bytes`. Returns `None` if it is not valid.
    fn read(bytes: &[u8]) -> Option<Self> {
        let value = |at: usize| Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let number = value(0)?;
        let length = value(8)?;
        let checksum = value(16)?;
        let header = Self {
            number,
            length,
            checksum,
        };
        if number > 0 && header.bytes() == bytes.get(..HEADER_BYTES)? {
            Some(header)
        } else {
            None
        }
    }
}

fn length_of(record: &[impl AsRef<[u8]>]) -> u64 {
    record.iter().map(|piece| piece.as_ref().len() as u64).sum()
}

/// Returns the space that a record of `length` bytes takes.
const fn framed(length: u64) -> u64 {
    (HEADER_BYTES as u64 + length).next_multiple_of(HEADER_BYTES as u64)
}
