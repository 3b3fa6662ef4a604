//! The leader publishes each new topology for clients. `crate::public` has the keys.

use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::id::RaftId;
use tokio::time::sleep;

use super::known::Known;
use super::layout::written_at;
use super::leadership::if_current;
use super::shared::Shared;
use crate::client::messages::RequestOp;
use crate::public::PublicKeys;

/// The shortest pause between two writes.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The maximum rate of writes, which limits the growth of etcd: it keeps every version until its
/// next compaction.
const BYTES_PER_SECOND: f64 = 65_536.0;

/// Writes the topology once per epoch and term, while this process leads.
pub(super) async fn run(shared: &Shared) {
    let keys = PublicKeys::new(&shared.keys.prefix);
    let version = |known: &Known| Some((known.term(), known.state.epoch()));
    let mut published = None;
    let mut revision = 0;
    loop {
        let is_due = |known: &Known| known.leadership().is_some() && version(known) != published;
        let known = shared.until(is_due).await;
        let state = Arc::clone(&known.state);
        let public = keys.clone();
        let encode = move || public.publish(&state.topology(RaftId(0)));
        let (operations, bytes) = match shared.context.execution.run(encode).await {
            Ok(encoded) => encoded,
            Err(reason) => return shared.fail(reason),
        };
        let mut pause = PAUSE_MIN;
        if let Some(mut txn) = known
            .leadership()
            .and_then(|leader| if_current(shared, leader))
        {
            // A late request must not replace a later topology.
            txn.compare.push(written_at(&keys.addresses, revision));
            txn.success = operations;
            txn.failure = vec![RequestOp::get(&keys.addresses)];
            match shared.link.send_large(known.log.etcd, &txn).await {
                Ok(response) if response.succeeded => {
                    published = version(&known);
                    revision = response.revision();
                    pause = pause.max(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND));
                }
                Ok(response) => {
                    let current = response
                        .kvs(0)
                        .first()
                        .map_or(0, |published_key| published_key.mod_revision);
                    if std::mem::replace(&mut revision, current) != current {
                        continue;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "could not publish the topology in etcd");
                    pause *= 10;
                }
            }
        }
        sleep(pause).await;
    }
}
