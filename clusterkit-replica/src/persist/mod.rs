//! Durability: the write-ahead log (WAL), spool files, and restoring the stores from both.
//!
//! [`Disk`](writer::Disk) owns the files, the changes that wait for an fsync, and the accounting of
//! space. It calls the stores only at startup, and reaches no running replica: callers submit their
//! changes, and learn what is durable.

pub(crate) mod aside;
mod ballast;
mod bases;
pub(crate) mod compacted;
pub(crate) mod index;
mod partition;
pub(crate) mod record;
pub(crate) mod restore;
mod scrub;
mod shutdown;
pub(crate) mod space;
pub(crate) mod spool;
pub(crate) mod suspects;
#[cfg(test)]
mod tests;
pub(crate) mod wal;
mod wal_end;
pub(crate) mod writer;
