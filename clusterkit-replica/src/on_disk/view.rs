//! What the application sees of one partition of an [`OnDisk`](crate::OnDisk) store: [`Transaction`] in `apply`, and
//! [`DiskView`] in a read.

use std::cell::OnceCell;
use std::fmt;

use redb::{ReadOnlyTable, ReadableTable, StorageError, Table};

use crate::error::Error;

/// The type of keys and values in the database.
pub(super) type Raw = &'static [u8];

type Records<'a, E> = Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), E>> + 'a>;

/// The data of one partition while an operation is applied: a map of byte strings, ordered by key.
///
/// Its methods return no errors, because the result of an operation must be the same on every replica. If the disk
/// fails, reads find nothing from then on, the transaction is rolled back, its result is discarded, and the node stops.
pub struct Transaction<'a> {
    table: Table<'a, Raw, Raw>,
    failure: OnceCell<StorageError>,
    written_bytes: usize,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}

impl<'a> Transaction<'a> {
    pub(super) const fn new(table: Table<'a, Raw, Raw>) -> Self {
        Self {
            table,
            failure: OnceCell::new(),
            written_bytes: 0,
        }
    }

    /// Returns the number of written bytes, or the first error.
    pub(super) fn finish(self) -> Result<usize, StorageError> {
        self.failure
            .into_inner()
            .map_or(Ok(self.written_bytes), Err)
    }

    fn checked<T>(&self, result: Result<T, StorageError>) -> Option<T> {
        result.map_err(|error| self.failure.set(error)).ok()
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        self.checked(get(&self.table, key.as_ref()))?
    }

    /// Sets the value of `key`.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        let (key, value) = (key.as_ref(), value.as_ref());
        self.written_bytes += key.len() + value.len();
        let inserted = self.table.insert(key, value).map(drop);
        self.checked(inserted);
    }

    /// Deletes `key`. Returns whether it existed.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> bool {
        let removed = self.table.remove(key.as_ref()).map(|it| it.is_some());
        self.checked(removed) == Some(true)
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone())
            .take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(&self, start: impl AsRef<[u8]>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        scan_from(&self.table, start.as_ref()).map_while(|record| self.checked(record))
    }
}

/// The data of one partition at one moment: a map of byte strings, ordered by key. Its methods block.
///
/// # Errors
/// Every method returns [`Error::Store`] if the disk fails.
pub struct DiskView {
    /// `None`: the partition is empty.
    pub(super) table: Result<Option<ReadOnlyTable<Raw, Raw>>, String>,
}

impl fmt::Debug for DiskView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DiskView").finish_non_exhaustive()
    }
}

impl DiskView {
    fn table(&self) -> Result<Option<&ReadOnlyTable<Raw, Raw>>, Error> {
        let table = self.table.as_ref().map(Option::as_ref);
        table.map_err(|error| Error::Store(error.as_str().into()))
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let found = self.table()?.map_or(Ok(None), |it| get(it, key.as_ref()));
        found.map_err(|error| Error::Store(error.into()))
    }

    /// Returns the keys that start with `prefix`, in ascending order, with their values.
    pub fn scan(
        &self,
        prefix: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let prefix = prefix.as_ref().to_vec();
        self.scan_from(prefix.clone()).take_while(move |it| {
            it.as_ref()
                .map_or(true, |(key, _)| key.starts_with(&prefix))
        })
    }

    /// Returns the keys from `start` on, in ascending order, with their values.
    pub fn scan_from(
        &self,
        start: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<(Vec<u8>, Vec<u8>), Error>> {
        let records: Records<'_, Error> = match self.table() {
            Ok(Some(table)) => {
                let records = scan_from(table, start.as_ref());
                Box::new(records.map(|it| it.map_err(|error| Error::Store(error.into()))))
            }
            empty => Box::new(empty.err().map(Err).into_iter()),
        };
        records
    }
}

fn get(table: &impl ReadableTable<Raw, Raw>, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
    Ok(table.get(key)?.map(|it| it.value().to_vec()))
}

fn scan_from<'a>(
    table: &'a impl ReadableTable<Raw, Raw>,
    start: &[u8],
) -> Records<'a, StorageError> {
    match table.range(start..) {
        Ok(range) => Box::new(range.map(|record| {
            record.map(|(key, value)| (key.value().to_vec(), value.value().to_vec()))
        })),
        Err(error) => Box::new(std::iter::once(Err(error))),
    }
}
