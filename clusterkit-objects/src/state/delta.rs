//! Delta encoding by block matching, for `receipts`.
//!
//! Every build must compute the same pieces, or replicas would differ. No compression library
//! promises that.

use bytes::Bytes;

use crate::records::Piece;

/// The minimum length of a match. Encoding a shorter match would take about as much space as its
/// literal bytes.
const BLOCK: usize = 32;

/// Returns the pieces from which [`apply`] rebuilds `value`.
pub(super) fn between(base: &[u8], value: &[u8]) -> Vec<Piece> {
    let blocks = base.as_chunks::<BLOCK>().0;
    let mut starts = vec![0; 2 * blocks.len() + 1];
    // Iterate in reverse, so that the first of several equal blocks wins. It allows the longest
    // match.
    for (index, block) in blocks.iter().enumerate().rev() {
        let slot = hash(block) % starts.len();
        starts[slot] = index * BLOCK;
    }
    let mut pieces = Vec::new();
    let mut encoded = 0;
    let mut position = 0;
    let insert =
        |bytes: &[u8]| (!bytes.is_empty()).then(|| Piece::Insert(Bytes::copy_from_slice(bytes)));
    while let Some(block) = value[position..].first_chunk() {
        let start = starts[hash(block) % starts.len()];
        if !base[start..].starts_with(block) {
            position += 1;
            continue;
        }
        let before = equal_items(
            base[..start].iter().rev(),
            value[encoded..position].iter().rev(),
        );
        let whole = BLOCK
            * equal_items(
                base[start..].as_chunks::<BLOCK>().0.iter(),
                value[position..].as_chunks::<BLOCK>().0.iter(),
            );
        let length = whole
            + equal_items(
                base[start + whole..].iter(),
                value[position + whole..].iter(),
            );
        pieces.extend(insert(&value[encoded..position - before]));
        pieces.push(Piece::Copy(start - before, start + length));
        position += length;
        encoded = position;
    }
    pieces.extend(insert(&value[encoded..]));
    pieces
}

pub(super) fn apply(base: &[u8], pieces: &[Piece]) -> Bytes {
    let parts = pieces.iter().map(|piece| match piece {
        Piece::Copy(start, end) => &base[*start..*end],
        Piece::Insert(bytes) => bytes,
    });
    Vec::from_iter(parts).concat().into()
}

fn equal_items<I: Iterator<Item: PartialEq>>(left: I, right: I) -> usize {
    left.zip(right)
        .take_while(|(left, right)| left == right)
        .count()
}

/// Fibonacci hashing. The result has 32 bits, so it is the same on every platform.
fn hash(block: &[u8; BLOCK]) -> usize {
    let mix = |hash: u64, word: &[u8; 8]| {
        (hash.rotate_left(29) ^ u64::from_le_bytes(*word)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    (block.as_chunks().0.iter().fold(0, mix) >> 32) as usize
}
