//! Encodes and decodes *frames*: a version byte, followed by bincode, which has no field names.
//!
//! Frames never change. Only the Raft log and Raft RPCs use them; every other value is a record of
//! [`clusterkit_base::codec`]. The manual's page "Storage and wire formats" has the rules for both.

use clusterkit_base::codec::{CodecError, body, whole};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version byte in front of every frame.
const FRAME: u8 = 1;

/// The largest size that a decoded frame may have, in bytes (1 GiB). Without this limit, a damaged
/// length could make the process allocate too much memory.
const DECODE_MAX_BYTES: usize = 1 << 30;

/// The decoding limit (4 GiB) for input whose own size approaches the normal limit. Snapshots
/// stored by older releases can be that large.
const DECODE_LARGE_MAX_BYTES: usize = DECODE_MAX_BYTES.saturating_mul(4);

/// Encodes `value` as a frame.
pub(crate) fn encode_frame<T: Serialize>(
    what: &'static str,
    value: &T,
) -> Result<Vec<u8>, CodecError> {
    let mut bytes = vec![FRAME];
    bincode::serde::encode_into_std_write(value, &mut bytes, bincode::config::standard()).map_err(
        |error| CodecError::Encode {
            what,
            source: Box::new(error),
        },
    )?;
    Ok(bytes)
}

/// Decodes a frame that [`encode_frame`] wrote. Has the same guarantees as
/// [`clusterkit_base::codec::decode`].
pub(crate) fn decode_frame<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, CodecError> {
    let rest = body(what, bytes, FRAME)?;
    let config = bincode::config::standard();
    let decoded = if rest.len() < DECODE_MAX_BYTES / 2 {
        bincode::serde::decode_from_slice(rest, config.with_limit::<DECODE_MAX_BYTES>())
    } else {
        bincode::serde::decode_from_slice(rest, config.with_limit::<DECODE_LARGE_MAX_BYTES>())
    };
    let (value, used) = decoded.map_err(|error| CodecError::Malformed {
        what,
        length: bytes.len(),
        source: Box::new(error),
    })?;
    whole(what, rest.len() - used, value)
}

#[cfg(test)]
mod tests {
    use clusterkit_base::codec::{RECORD, decode, decode_own, encode};
    use proptest::prelude::*;
    use serde::de::IgnoredAny;

    use super::*;

    type Sample = (u64, String, Option<Vec<u8>>);
    type Decode = fn(&'static str, &[u8]) -> Result<Sample, CodecError>;

    #[test]
    fn errors_describe_the_defect() {
        let sample = (7u64, "seven", Some(vec![1u8]));
        let record = encode("sample", &sample).unwrap();
        let frame = encode_frame("sample", &sample).unwrap();
        let all: [(Vec<u8>, u8, Decode); 3] = [
            (record.clone(), RECORD, decode_own),
            (record, RECORD, decode),
            (frame, FRAME, decode_frame),
        ];
        for (good, version, decode) in all {
            assert_eq!(good[0], version);
            let read = decode("sample", &good).unwrap();
            assert_eq!(read, (7, String::from("seven"), Some(vec![1])));
            let check = |bytes: &[u8], expected: &str| {
                let error = decode("sample", bytes).unwrap_err();
                assert_eq!(error.to_string(), expected);
            };
            check(&[], "sample is empty, expected a version byte");
            let expected =
                format!("sample has format version 9, this build reads version {version}");
            check(&[9, 1, 2], &expected);
            check(&good[..4], "sample is malformed (4 bytes)");
            let mut long = good;
            long.push(0);
            check(&long, "sample is followed by 1 unexpected bytes");
        }
    }

    #[test]
    fn deep_nesting_is_an_error() {
        let nested = [&[RECORD][..], &vec![0x91; 1 << 20], &[0]].concat();
        decode_own::<IgnoredAny>("sample", &nested).unwrap_err();
    }

    proptest! {
        #[test]
        fn every_width_of_a_value_is_read_back(number: i64, shift in 0..64_u32, power in 0..17_u32,
            float in -1e9..1e9_f32) {
            let number = number >> shift;
            let length = 1_usize << power;
            let map = std::collections::BTreeMap::from_iter((0..length).map(|key| (key, ())));
            let scalars = (number, number.unsigned_abs(), i128::from(number), float,
                f64::from(float), Ok::<_, ()>('é'));
            let value = (scalars, "a".repeat(length), vec![true; length], map);
            let read = decode_own("sample", &encode("sample", &value).unwrap()).unwrap();
            prop_assert!(value == read);
        }

        #[test]
        fn no_bytes_make_the_decoder_panic(bytes in proptest::collection::vec(any::<u8>(),
            0..200)) {
            for version in [FRAME, RECORD] {
                let mut versioned = vec![version];
                versioned.extend(&bytes);
                let _ = decode::<Sample>("sample", &versioned);
                let _ = decode_own::<(Sample, IgnoredAny)>("sample", &versioned);
                let _ = decode_frame::<Sample>("sample", &versioned);
            }
        }
    }
}
