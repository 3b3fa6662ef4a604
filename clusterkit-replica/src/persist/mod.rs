//! Durability: the write-ahead log (WAL), its compaction, and restoring a store from it.

pub(crate) mod checkpoints;
pub(crate) mod record;
pub(crate) mod restore;
pub(crate) mod space;
pub(crate) mod wal;
pub(crate) mod writer;
