//! Durability: the write-ahead log (WAL), its compaction, and restoring a store from it.

pub(crate) mod checkpoints;
mod compaction;
mod damage;
pub(crate) mod index;
pub(crate) mod record;
pub(crate) mod restore;
pub(crate) mod space;
pub(crate) mod spool;
#[cfg(test)]
mod tests;
pub(crate) mod wal;
pub(crate) mod writer;
