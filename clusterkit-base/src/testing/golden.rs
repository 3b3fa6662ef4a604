//! Golden files: bytes that the builds of each feature level wrote, and the values that this build
//! reads from them.

use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use clusterkit_core::level::FEATURE_LEVEL;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{StorageViolation, damaged};
use crate::codec::{self, CodecError, RECORD};
use crate::disk::{Directory, OsDirectory};

/// Checks the format of a record: `samples` should hold every variant and every field.
///
/// In `directory`, each feature level that has changed the bytes has a directory with two files:
/// `NAME.bin` is a list of records that a build of that level wrote, and `NAME.txt` is the text of
/// the values that this build reads from it. This function checks that
///
/// - this build can read every existing file, and the values match the text;
/// - this build writes exactly the newest file;
/// - this build ignores an unknown field in a record;
/// - no damaged copy of the newest file makes the decoder panic.
///
/// If the environment contains `BLESS`, all texts are written instead, and so is a file for this
/// feature level if the bytes have changed.
///
/// # Errors
/// [`StorageViolation`] naming the file and what differs.
pub fn check_golden<T>(directory: &Path, name: &str, samples: &[T]) -> Result<(), StorageViolation>
where
    T: Serialize + DeserializeOwned + Debug,
{
    check_with(directory, name, samples, codec::decode, codec::decode)
}

/// [`check_golden`] for a type of this library, which `codec::decode_own` must read too.
pub fn check_own_golden<T>(
    directory: &Path,
    name: &str,
    samples: &[T],
) -> Result<(), StorageViolation>
where
    T: Serialize + DeserializeOwned + Debug,
{
    check_golden(directory, name, samples)?;
    check_with(
        directory,
        name,
        samples,
        codec::decode_own,
        codec::decode_own,
    )
}

type Decode<T> = fn(&'static str, &[u8]) -> Result<T, CodecError>;

fn check_with<T: Serialize + Debug>(
    directory: &Path,
    name: &str,
    samples: &[T],
    decode_all: Decode<Vec<T>>,
    decode: Decode<T>,
) -> Result<(), StorageViolation> {
    let read = |bytes: &[u8]| decode_all("golden file", bytes).map(|all| text(&all));
    let written = codec::encode("golden file", samples).map_err(|error| unreadable(&error))?;
    compare(directory, name, &written, read)?;
    for sample in samples {
        let bytes = codec::encode("sample", sample).map_err(|error| unreadable(&error))?;
        if let Some(newer) = with_unknown_field(&bytes) {
            let read = decode("sample with an unknown field", &newer)
                .map_err(|error| unreadable(&error))?;
            same("reading an unknown field", &text(&read), &text(sample))?;
        }
    }
    Ok(())
}

/// Compares `written`, the output of this build, with the newest file `name` in `directory`. Also
/// compares the values that `read` returns for each level's file with the text of that file.
pub fn compare(
    directory: &Path,
    name: &str,
    written: &[u8],
    read: impl Fn(&[u8]) -> Result<String, CodecError>,
) -> Result<(), StorageViolation> {
    let bless = std::env::var_os("BLESS").is_some();
    let mut newest = None;
    for level in 0..=FEATURE_LEVEL {
        let files = OsDirectory::new(directory.join(level.to_string()));
        let bytes = format!("{name}.bin");
        let described = format!("{name}.txt");
        let unlike = |file: &str, found: &dyn Debug| StorageViolation::Unexpected {
            step: "golden file",
            expected: format!("{} (BLESS=1 writes it)", files.path().join(file).display()),
            found: format!("{found:?}"),
        };
        if level == FEATURE_LEVEL {
            let own = files.read(&bytes).map_err(|error| unlike(&bytes, &error))?;
            if own.or_else(|| newest.take()).as_deref() != Some(written) {
                if !bless {
                    return Err(unlike(&bytes, &"other bytes, or none"));
                }
                let made = files.make().and_then(|()| files.publish(&bytes, written));
                made.map_err(|error| unlike(&bytes, &error))?;
            }
            for copy in damaged(written) {
                let reading = catch_unwind(AssertUnwindSafe(|| read(&copy).is_ok()));
                if reading.is_err() {
                    return Err(unlike(&bytes, &format_args!("a panic on {copy:x?}")));
                }
            }
        }
        let Some(known) = files.read(&bytes).map_err(|error| unlike(&bytes, &error))? else {
            continue;
        };
        let found = read(&known).map_err(|error| unlike(&bytes, &error))?;
        if bless {
            let said = files.publish(&described, found.as_bytes());
            said.map_err(|error| unlike(&described, &error))?;
        }
        let expected = files.read(&described);
        let expected = expected.map_err(|error| unlike(&described, &error))?;
        let expected = String::from_utf8(expected.unwrap_or_default());
        let expected = expected.map_err(|error| unlike(&described, &error))?;
        same("reading a golden file", &found, &expected)?;
        newest = Some(known);
    }
    Ok(())
}

fn text(value: &dyn Debug) -> String {
    format!("{value:#?}\n")
}

fn unreadable(error: &CodecError) -> StorageViolation {
    StorageViolation::Unexpected {
        step: "encoding",
        expected: String::from("a record"),
        found: format!("{error:?}"),
    }
}

/// Returns `record` as a newer build could write it: with one more field in the struct or in the
/// enum variant. Returns `None` if the record has no fields.
fn with_unknown_field(record: &[u8]) -> Option<Vec<u8>> {
    const ONE_ENTRY: u8 = 0x81;
    const LONG_MAP: u8 = 0xde;
    const SHORT_TEXT: std::ops::RangeInclusive<u8> = 0xa0..=0xbf;
    let [RECORD, rest @ ..] = record else {
        return None;
    };
    // An enum is a map with one entry: the name of the variant, and its fields.
    let fields = match rest {
        [ONE_ENTRY, text, name, ..] if SHORT_TEXT.contains(text) && name.is_ascii_uppercase() => {
            3 + usize::from(text - SHORT_TEXT.start())
        }
        _ => 1,
    };
    // A map starts with its number of entries: in the first byte, or in the two bytes after it.
    let (entries, header) = match record.get(fields..)? {
        [short @ 0x80..=0x8f, ..] => (u16::from(short & 0x0f), 1),
        [LONG_MAP, high, low, ..] => (u16::from_be_bytes([*high, *low]), 3),
        _ => return None,
    };
    let [high, low] = (entries + 1).to_be_bytes();
    let mut newer = record.to_vec();
    newer.splice(fields..fields + header, [LONG_MAP, high, low]);
    newer.extend(b"\xa5later\x93\x01\xa1x\xc0");
    Some(newer)
}

fn same<T: PartialEq + Debug>(
    step: &'static str,
    found: &T,
    expected: &T,
) -> Result<(), StorageViolation> {
    if found == expected {
        return Ok(());
    }
    Err(StorageViolation::Unexpected {
        step,
        expected: format!("{expected:?}"),
        found: format!("{found:?}"),
    })
}
