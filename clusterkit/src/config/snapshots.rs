//! [`Snapshots`]: what the endpoints for backups need from `clusterkit-replica`.

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::PartitionId;
use clusterkit_http::api::verify::Comparison;
use clusterkit_http::api::{Problem, ProblemCode};

/// The replicated partitions of the whole cluster, for backups. `clusterkit-replica` implements it.
///
/// A snapshot is a byte string that is transferred in chunks. The caller chooses the id `transfer`,
/// begins at `offset` 0, and starts over after any error.
#[async_trait]
pub trait Snapshots: Send + Sync + 'static {
    /// Returns whether `partition` has no data.
    async fn is_empty(&self, partition: PartitionId) -> Result<bool, Problem>;

    /// Returns the next chunk of a snapshot that has every write acknowledged before the transfer.
    /// The last chunk is empty.
    async fn download(
        &self,
        partition: PartitionId,
        transfer: u64,
        offset: u64,
    ) -> Result<Bytes, Problem>;

    /// Receives the next chunk of a snapshot. An empty chunk ends the upload and replaces
    /// `partition`; the caller repeats it until this returns true. `run` must equal the run in the
    /// [`RestoreMarker`](clusterkit_http::api::backup::RestoreMarker).
    async fn upload(
        &self,
        partition: PartitionId,
        run: u64,
        transfer: u64,
        offset: u64,
        chunk: Bytes,
    ) -> Result<bool, Problem>;

    /// Receives the next chunk of a snapshot, and changes nothing. Returns true once this node's
    /// store has found no fault in the snapshot's first page. The default implementation checks
    /// nothing.
    async fn check(
        &self,
        _partition: PartitionId,
        _transfer: u64,
        _offset: u64,
        _chunk: Bytes,
    ) -> Result<bool, Problem> {
        Ok(true)
    }

    /// Compares the replicas of `partition`. The caller repeats the call with the same `transfer`
    /// while it returns `None`.
    async fn compare(
        &self,
        _partition: PartitionId,
        _transfer: u64,
    ) -> Result<Option<Comparison>, Problem> {
        let message = "this node cannot compare replicas";
        Err(Problem::new(ProblemCode::Rejected, message))
    }
}
