//! [`Records`]: the data of one partition and its checksums, in two tables. `database` opens them.
//!
//! redb verifies its own checksums only when it reads the whole file. So every record has a
//! checksum under the same key in a second table, and every read compares the two. A damaged, lost
//! or outdated page of either table makes them disagree, also about whether a key exists.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use clusterkit::id::PartitionId;
use clusterkit_core::planted;
use redb::{Key, ReadableTable, Table, TableDefinition, TypeName, Value, WriteTransaction};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The type of keys and values in the database.
pub(super) type Raw = &'static [u8];

/// A key and its value.
pub(super) type Record = (Vec<u8>, Vec<u8>);

/// Records in key order. Nothing follows an error.
pub(super) type Scan<'a> = Box<dyn Iterator<Item = Result<Record, Fault>> + 'a>;

pub(super) struct Records<D, C> {
    pub(super) data: D,
    pub(super) checksums: C,
}

pub(super) type Writable<'a> = Records<Table<'a, Raw, Raw>, Table<'a, Inverted, u64>>;

/// Why a call of the database has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum Fault {
    /// The file does not have what was written to it.
    #[error("replica.store is damaged: {0}")]
    Damaged(String),
    /// After an IO error, redb refuses all IO until the file is opened again.
    #[error("{0}")]
    Io(String),
    #[error("{0}")]
    Failed(String),
}

impl<E: Into<redb::Error>> From<E> for Fault {
    fn from(error: E) -> Self {
        match error.into() {
            redb::Error::Corrupted(detail) => Self::Damaged(detail),
            redb::Error::Io(error) if error.kind() == io::ErrorKind::InvalidData => {
                Self::Damaged(error.to_string())
            }
            error @ (redb::Error::TableTypeMismatch { .. }
            | redb::Error::TypeDefinitionChanged { .. }
            | redb::Error::TableIsMultimap(_)) => Self::Damaged(error.to_string()),
            error @ (redb::Error::Io(_) | redb::Error::PreviousIo) => Self::Io(error.to_string()),
            error => Self::Failed(error.to_string()),
        }
    }
}

/// Runs `call` of redb, which panics on a page that it cannot interpret.
pub(super) fn guarded<T>(call: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch_unwind(AssertUnwindSafe(call))
        .unwrap_or_else(|_| Err(Fault::Damaged("a page is malformed".into())))
}

/// The names of the tables of a partition.
pub(super) struct Tables {
    data: String,
    checksums: String,
}

impl Tables {
    pub(super) fn of(partition: PartitionId) -> Self {
        Self {
            data: format!("partition-{}", partition.value()),
            checksums: format!("checksums-{}", partition.value()),
        }
    }

    pub(super) fn data(&self) -> TableDefinition<'_, Raw, Raw> {
        TableDefinition::new(&self.data)
    }

    pub(super) fn checksums(&self) -> TableDefinition<'_, Inverted, u64> {
        TableDefinition::new(&self.checksums)
    }

    /// Opens both, and creates those that are missing.
    pub(super) fn open<'a>(
        &self,
        transaction: &'a WriteTransaction,
    ) -> Result<Writable<'a>, Fault> {
        Ok(Records {
            data: transaction.open_table(self.data())?,
            checksums: transaction.open_table(self.checksums())?,
        })
    }
}

pub(super) fn checksum(key: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(key))
}

fn expect_equal<T: Copy + PartialEq>(data: T, checksums: T) -> Result<(), Fault> {
    planted!(TrustStoredRecords => return Ok(()));
    let mismatch = || Fault::Damaged("a record does not match its checksum".into());
    (data == checksums).ok_or_else(mismatch)
}

impl<D: ReadableTable<Raw, Raw>, C: ReadableTable<Inverted, u64>> Records<D, C> {
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        guarded(|| {
            let value = self.data.get(key)?.map(|stored| stored.value().to_vec());
            let expected = self
                .checksums
                .get(Cow::from(key))?
                .map(|stored| stored.value());
            expect_equal(value.as_ref().map(|bytes| checksum(key, bytes)), expected)?;
            Ok(value)
        })
    }

    /// Returns whether `key` exists. Its value is not compared, so that a damaged one can be
    /// deleted.
    pub(super) fn contains(&self, key: &[u8]) -> Result<bool, Fault> {
        guarded(|| {
            let exists = self.data.get(key)?.is_some();
            expect_equal(exists, self.checksums.get(Cow::from(key))?.is_some())?;
            Ok(exists)
        })
    }

    pub(super) fn scan_from<'a>(&'a self, start: &[u8]) -> Scan<'a> {
        let mut ranges = Some(guarded(|| {
            let data = self.data.range(start..)?;
            Ok((data, self.checksums.range(Cow::from(start)..)?))
        }));
        Box::new(std::iter::from_fn(move || {
            let next = guarded(|| {
                let Some(ranges) = &mut ranges else {
                    return Ok(None);
                };
                let (data, checksums) = ranges.as_mut().map_err(|fault| fault.clone())?;
                let record = data.next().transpose()?;
                let record = record.map(|row| (row.0.value().to_vec(), row.1.value().to_vec()));
                let expected = checksums.next().transpose()?.map(|row| row.1.value());
                expect_equal(
                    record.as_ref().map(|pair| checksum(&pair.0, &pair.1)),
                    expected,
                )?;
                Ok(record)
            });
            if next.is_err() {
                ranges = None;
            }
            next.transpose()
        }))
    }
}

impl Writable<'_> {
    /// Adds the `records` of a snapshot. If they are sorted and follow all existing keys, they are
    /// appended, which is several times faster.
    pub(super) fn load(&mut self, records: &[(Bytes, Bytes)]) -> Result<(), Fault> {
        guarded(|| {
            let last = self
                .data
                .last()?
                .map(|(key, _)| Bytes::copy_from_slice(key.value()));
            let keys = last.iter().chain(records.iter().map(|(key, _)| key));
            if !keys.is_sorted_by(|left, right| left < right) {
                return records
                    .iter()
                    .try_for_each(|(key, value)| self.set(key, Some(value)).map(drop));
            }
            let mut data = self.data.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;
            let mut checksums = self
                .checksums
                .upper_bound_mut(Bound::<Cow<'_, [u8]>>::Unbounded)?;
            for (key, value) in records {
                data.insert_before(&key[..], &value[..])?;
                checksums.insert_before(Cow::from(&key[..]), checksum(key, value))?;
            }
            data.close()?;
            Ok(checksums.close()?)
        })
    }

    /// Sets the value of `key`, or deletes it. Returns the size of the previous record, if there
    /// was one.
    pub(super) fn set(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<Option<usize>, Fault> {
        guarded(|| {
            let (record, expected) = match value {
                Some(value) => (
                    self.data.insert(key, value)?,
                    self.checksums
                        .insert(Cow::from(key), checksum(key, value))?,
                ),
                None => (
                    self.data.remove(key)?,
                    self.checksums.remove(Cow::from(key))?,
                ),
            };
            // The value is not compared: a damaged one is replaced without having been used.
            expect_equal(record.is_some(), expected.is_some())?;
            Ok(record.map(|previous| key.len() + previous.value().len()))
        })
    }
}

/// A key that is stored with all bits inverted, and keeps its order. A fault that depends on the
/// bit pattern then does not change both copies of a key in the same way.
#[derive(Debug)]
pub(super) struct Inverted;

impl Value for Inverted {
    type SelfType<'a> = Cow<'a, [u8]>;
    type AsBytes<'a> = Vec<u8>;

    fn fixed_width() -> Option<usize> {
        None
    }

    fn from_bytes<'a>(data: &'a [u8]) -> Cow<'a, [u8]>
    where
        Self: 'a,
    {
        data.iter().map(|byte| !byte).collect()
    }

    fn as_bytes<'a, 'b: 'a>(key: &'a Cow<'b, [u8]>) -> Vec<u8>
    where
        Self: 'b,
    {
        key.iter().map(|byte| !byte).collect()
    }

    fn type_name() -> TypeName {
        TypeName::new("clusterkit::Inverted")
    }
}

impl Key for Inverted {
    fn compare(left: &[u8], right: &[u8]) -> Ordering {
        let shared = left.len().min(right.len());
        let bytes = right[..shared].cmp(&left[..shared]);
        bytes.then(left.len().cmp(&right.len()))
    }
}
