//! [`Opened`]: redb on a file of the node's directory. `database` decides what is in it.

use std::io;

use clusterkit::disk::DiskFile;
use redb::StorageBackend;

use crate::on_disk::records::{Fault, guarded};

/// An open redb. Closing it commits once more, which may panic on a damaged page.
#[derive(Default)]
pub(super) struct Opened(Option<redb::Database>);

impl Opened {
    pub(super) fn new(file: Box<dyn DiskFile>, cache_bytes: usize) -> Result<Self, Fault> {
        let database = redb::Database::builder()
            .set_cache_size(cache_bytes)
            .create_with_backend(Backend(file))?;
        Ok(Self(Some(database)))
    }

    pub(super) fn get(&self) -> Result<&redb::Database, Fault> {
        self.0.as_ref().ok_or_else(closed)
    }

    pub(super) fn get_mut(&mut self) -> Result<&mut redb::Database, Fault> {
        self.0.as_mut().ok_or_else(closed)
    }
}

fn closed() -> Fault {
    Fault::Failed("the store could not be reopened".into())
}

impl Drop for Opened {
    fn drop(&mut self) {
        let closed = guarded(|| {
            drop(self.0.take());
            Ok(())
        });
        if let Err(fault) = closed {
            tracing::warn!(%fault, "cannot close the store; the next start treats this as a crash");
        }
    }
}

/// Gives redb a file of the node's directory.
#[derive(Debug)]
pub(super) struct Backend(pub(super) Box<dyn DiskFile>);

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        match self.0.read(offset, out) {
            // Only a damaged pointer leads there. After an error, redb would refuse all partitions.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => out.fill(0),
            read => read?,
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}
