//! The encoding of a partition's snapshot in a backup: a header, and its pages cut into frames. It
//! is stored data, which the manual's page "Storage and wire formats" defines.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use clusterkit::cluster::UnixMillis;
use clusterkit::id::Epoch;

use crate::machine::chunks::Chunk;
use crate::position::Position;
use crate::store::PAGE_BYTES;

const VERSION: u8 = 1;

/// The version, epoch, sequence number and timestamp.
const HEADER_BYTES: usize = 25;

/// The kind and the length of a frame.
const FRAME_HEADER_BYTES: usize = 5;

const FRAME_MAX_BYTES: usize = 1 << 20;
const _: () = assert!(PAGE_BYTES <= FRAME_MAX_BYTES, "a chunk is one frame");

/// The kinds of frames.
const PAGE_CONTINUES: u8 = 0;
const PAGE_ENDS: u8 = 1;
const SNAPSHOT_ENDS: u8 = 2;

/// The number of partitions in the backup. The cluster's number of partitions is a multiple of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Split(pub(crate) u32);

/// Returns the header of the snapshot at `position`. No operation in it is later than `time`.
pub(crate) fn encode_header(position: Position, time: UnixMillis) -> BytesMut {
    let mut encoded = BytesMut::new();
    encoded.put_u8(VERSION);
    encoded.put_u64(position.epoch.value());
    encoded.put_u64(position.seq);
    encoded.put_u64(time.value());
    encoded
}

pub(crate) fn encode_chunk(chunk: &Chunk, encoded: &mut BytesMut) {
    encoded.put_u8(if chunk.ends_page {
        PAGE_ENDS
    } else {
        PAGE_CONTINUES
    });
    encoded.put_u32(u32::try_from(chunk.bytes.len()).expect("invariant: a chunk is one frame"));
    encoded.extend_from_slice(&chunk.bytes);
    if chunk.is_last {
        encoded.put_u8(SNAPSHOT_ENDS);
        encoded.put_u32(0);
    }
}

/// Takes the header from the first bytes of a snapshot.
pub(crate) fn decode_header(encoded: &mut Bytes) -> Result<(Position, UnixMillis), String> {
    if encoded.len() < HEADER_BYTES {
        return Err(format!(
            "it must begin with a header of {HEADER_BYTES} bytes"
        ));
    }
    let version = encoded.get_u8();
    let epoch = Epoch(encoded.get_u64());
    let seq = encoded.get_u64();
    if version != VERSION {
        return Err(format!(
            "it has version {version}, this build reads version {VERSION}"
        ));
    }
    // The log must be able to continue after it.
    if i64::try_from(seq).is_err() {
        return Err(format!("its sequence number is {seq}, must be below 2^63"));
    }
    Ok((Position { epoch, seq }, UnixMillis(encoded.get_u64())))
}

/// Reassembles the pages from the bytes after the header, which may be cut anywhere.
#[derive(Default)]
pub(crate) struct PageDecoder {
    input: BytesMut,
    page: BytesMut,
    has_ended: bool,
}

impl PageDecoder {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next page, or `None` if the bytes so far contain no further complete page.
    pub(crate) fn next_page(&mut self) -> Result<Option<Bytes>, String> {
        while let Some(mut header) = self.input.get(..FRAME_HEADER_BYTES) {
            let kind = header.get_u8();
            let length = header.get_u32() as usize;
            if self.has_ended || kind > SNAPSHOT_ENDS || length > FRAME_MAX_BYTES {
                return Err(format!(
                    "it has an unexpected frame of kind {kind} and {length} bytes"
                ));
            }
            let end = FRAME_HEADER_BYTES + length;
            let Some(content) = self.input.get(FRAME_HEADER_BYTES..end) else {
                break;
            };
            self.page.extend_from_slice(content);
            self.input.advance(end);
            self.has_ended = kind == SNAPSHOT_ENDS;
            if kind == PAGE_ENDS {
                return Ok(Some(std::mem::take(&mut self.page).freeze()));
            }
        }
        Ok(None)
    }

    /// Returns whether the bytes so far were exactly one snapshot.
    pub(crate) fn is_complete(&self) -> bool {
        self.has_ended && self.input.is_empty() && self.page.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pages `abc` and an empty one, at position 7.9 and time 5.
    const GOLDEN: &[u8] = b"\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05\
        \x00\0\0\0\x02ab\x01\0\0\0\x01c\x01\0\0\0\0\x02\0\0\0\0";
    const AT: (Position, UnixMillis) = (
        Position {
            epoch: Epoch(7),
            seq: 9,
        },
        UnixMillis(5),
    );

    /// Decodes `encoded` in pieces of `step` bytes. Returns the pages of a complete snapshot.
    fn decode(encoded: &[u8], step: usize) -> Result<Option<Vec<Bytes>>, String> {
        let mut encoded = Bytes::copy_from_slice(encoded);
        assert_eq!(decode_header(&mut encoded)?, AT);
        let mut decoder = PageDecoder::default();
        let mut pages = Vec::new();
        for piece in encoded.chunks(step) {
            decoder.push(piece);
            while let Some(page) = decoder.next_page()? {
                pages.push(page);
            }
        }
        Ok(decoder.is_complete().then_some(pages))
    }

    #[test]
    fn version_1_is_written_and_is_read_however_it_is_cut() {
        let mut encoded = encode_header(AT.0, AT.1);
        for (text, ends_page, is_last) in
            [("ab", false, false), ("c", true, false), ("", true, true)]
        {
            let chunk = Chunk {
                bytes: text.into(),
                ends_page,
                is_last,
            };
            encode_chunk(&chunk, &mut encoded);
        }
        assert_eq!(encoded, GOLDEN);
        for step in 1..GOLDEN.len() {
            assert_eq!(decode(GOLDEN, step).unwrap().unwrap(), ["abc", ""]);
        }
    }

    #[test]
    fn a_truncated_extended_or_newer_snapshot_is_never_complete() {
        let truncated = (0..GOLDEN.len()).map(|length| GOLDEN[..length].to_vec());
        let extended = (1..=5).map(|length| [GOLDEN, &vec![0; length]].concat());
        let newer = [&[2], &GOLDEN[1..]].concat();
        for encoded in truncated.chain(extended).chain([newer]) {
            assert!(!matches!(decode(&encoded, 3), Ok(Some(_))), "{encoded:?}");
        }
    }
}
