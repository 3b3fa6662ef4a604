//! The leader writes snapshots and trims the log, which bounds the number of keys in etcd.
//!
//! A snapshot begins a new segment. The previous segment is kept, so a node that is a little behind
//! needs no snapshot, and a proposer can find out whether its entry was committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_base::codec;
use clusterkit_core::state::ClusterState;
use clusterkit_core::text::describe;
use tokio::time::sleep;

use super::blob;
use super::known::Known;
use super::layout::{self, Keys, Root, Snapshot, Stored, holds};
use super::shared::Shared;
use crate::client::EtcdError;
use crate::client::messages::{DeleteRangeRequest, RequestOp, TxnRequest};

/// A snapshot is due after this many entries.
const SEGMENT_ENTRIES: u64 = 5_000;

/// A snapshot is also due when the commands since the last snapshot exceed both this size and the
/// size of that snapshot.
const SEGMENT_MIN_BYTES: u64 = 4 << 20;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Writes a snapshot whenever one is due and this process leads.
pub(super) async fn run(shared: &Shared) {
    loop {
        let known = shared.until(is_due).await;
        let bytes = match encode(shared, Arc::clone(&known.state)).await {
            Ok(bytes) => bytes,
            Err(reason) => return shared.fail(reason),
        };
        let is_over =
            |now: &Known| now.log.root != known.log.root || now.log.leader != known.log.leader;
        // Every attempt writes the same keys, so failures leave at most one unfinished blob.
        let id = shared.next_id();
        while !is_over(&shared.known()) {
            match write(shared, &known, &id, &bytes).await {
                Ok(()) => drop(shared.catch_up(is_over).await),
                Err(error) => {
                    tracing::debug!(%error, "could not write a snapshot to etcd");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }
}

fn is_due(known: &Known) -> bool {
    let (Some(root), position) = (&known.log.root, &known.log.position) else {
        return false;
    };
    let last = root.value.snapshot.as_ref();
    let (index, bytes, length) = last.map_or((0, 0, 0), |snapshot| {
        (
            snapshot.position.index,
            snapshot.position.bytes,
            snapshot.blob.length as u64,
        )
    });
    // The last entry of a snapshot must be in a segment that is kept, because it is part of the
    // guard.
    known.leadership().is_some()
        && position.segment == root.value.segment
        && (position.index >= index + SEGMENT_ENTRIES
            || position.bytes > bytes + length.max(SEGMENT_MIN_BYTES))
}

async fn write(shared: &Shared, known: &Known, id: &str, bytes: &Bytes) -> Result<(), EtcdError> {
    let keys = &shared.keys;
    let log = &known.log;
    let Some(root) = &log.root else { return Ok(()) };
    let segment = root.value.segment + 1;
    let name = layout::name(segment, id);
    let Some(blob) = blob::write(shared, log.etcd, root, name, bytes).await? else {
        return Ok(());
    };
    let position = log.position.clone();
    let next = Stored::new(Root {
        segment,
        snapshot: Some(Snapshot { blob, position }),
        ..root.value.clone()
    });
    let mut txn = TxnRequest {
        compare: shared.guard(known),
        success: trim(keys, root.value.segment),
        failure: Vec::new(),
    };
    txn.compare.push(holds(&keys.leader, log.leader.as_ref()));
    txn.success.push(RequestOp::put(&keys.root, next.bytes));
    shared.link.send_large(log.etcd, &txn).await.map(drop)
}

/// Returns the operations that delete the entries and blobs of all segments before `kept`.
pub(super) fn trim(keys: &Keys, kept: u64) -> Vec<RequestOp> {
    let before = |start: &String| {
        let end = format!("{start}{}", layout::name(kept, ""));
        RequestOp::delete_range(DeleteRangeRequest::between(start, &end))
    };
    [&keys.entries, &keys.blobs].map(before).into()
}

/// Returns the snapshot of `state`.
pub(super) async fn encode(shared: &Shared, state: Arc<ClusterState>) -> Result<Bytes, String> {
    let encode = move || codec::encode_state("snapshot", &state);
    let bytes = shared.context.execution.run(encode).await?;
    bytes.map(Bytes::from).map_err(|error| describe(&error))
}
