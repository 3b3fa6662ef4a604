//! [`damaged`]: a mutation fuzzer, standing in for unauthenticated callers, other builds and
//! failing disks.

use fastrand::Rng;

/// Number of damaged copies, unless the environment contains `FUZZ`.
const COPIES: u64 = 200;

/// Beginnings of values in MessagePack and bincode that claim to be very long.
const LENGTHS: [&[u8]; 6] = [
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdb\x7f\xff\xff\xff",
    b"\xfc\xff\xff\xff\xff",
    b"\xfd\xff\xff\xff\xff\xff\xff\xff\xff",
];

/// Returns mutated copies of `original`, the same ones in each run. No decoder of untrusted input
/// may panic on any of them. The environment variable `FUZZ` sets their number.
#[doc(alias("fuzz", "mutate"))]
pub fn damaged(original: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let copies = std::env::var("FUZZ").ok();
    let copies = copies.and_then(|copies| copies.parse().ok());
    (0..copies.unwrap_or(COPIES)).map(|seed| {
        let mut bytes = original.to_vec();
        let mut rng = Rng::with_seed(seed);
        for _ in 0..rng.usize(1..=4) {
            damage(&mut bytes, &mut rng);
        }
        bytes
    })
}

fn damage(bytes: &mut Vec<u8>, rng: &mut Rng) {
    let at = rng.usize(0..=bytes.len());
    let end = (at + rng.usize(0..16)).min(bytes.len());
    match rng.u32(0..7) {
        0 => {
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= 1 << rng.u32(0..8);
            }
        }
        1 => {
            if let Some(byte) = bytes.get_mut(at) {
                *byte = [0, 0x7f, 0x80, 0xff][rng.usize(0..4)];
            }
        }
        2 => bytes.truncate(at),
        3 => drop(bytes.drain(at..end)),
        4 => {
            let noise: Vec<u8> = (at..end).map(|_| rng.u8(..)).collect();
            bytes.splice(at..at, noise);
        }
        5 => {
            let part = bytes[at..end].to_vec();
            let to = rng.usize(0..=bytes.len());
            bytes.splice(to..to, part);
        }
        _ => {
            let length = LENGTHS[rng.usize(0..LENGTHS.len())];
            bytes.splice(at..end, length.iter().copied());
        }
    }
}
