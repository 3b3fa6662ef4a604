//! Sends snapshots: takes a snapshot of a partition, and reads it from the store as the receiver
//! asks for chunks. `catch_up` fetches the chunks, and `partitions::install` installs them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit::cluster::Instant;
use clusterkit::id::{PartitionId, RaftId, StageId};
use clusterkit::internal::Pool;

use crate::machine::pages::Purpose;
use crate::net::envelope::Response;
use crate::protocol::{NotFollowed, ReplicaState};
use crate::replication::{FETCHES_MAX, Replication, SnapshotTransfer};
use crate::store::StoreError;

/// How long a node may take to request the next chunk of a snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How many snapshots this node sends at the same time, for all partitions together.
const TRANSFERS_MAX: usize = 32;

/// A transfer counts as active for this long after a request. An abandoned transfer must not hold
/// up the others.
const ACTIVE_PERIOD: Duration = Duration::from_secs(2);

/// A partition, and the node that fetches it.
type Key = (PartitionId, RaftId);

/// What one transfer takes of the pools that all receivers share.
struct Usage {
    key: Key,
    requested_at: Instant,
    page_bytes: usize,
}

/// Returns the transfer that must make room for a new transfer to `receiver`, if there is one. A
/// node fetches at most [`FETCHES_MAX`] snapshots at once, so if it asks for more, it has abandoned
/// one.
fn oldest_beyond_share(transfers: &[Usage], receiver: RaftId) -> Option<Key> {
    let own = || transfers.iter().filter(|usage| usage.key.1 == receiver);
    let oldest = own().min_by_key(|usage| usage.requested_at)?;
    if own().count() >= FETCHES_MAX {
        Some(oldest.key)
    } else {
        None
    }
}

/// Returns whether a transfer to `receiver` may begin. The pages of the active transfers may take
/// `max_bytes`, and the pages for one receiver count as at most half of that: a `State` is sent
/// whole as one page, which must not hold up the other receivers.
fn has_room(transfers: &[Usage], receiver: RaftId, now: Instant, max_bytes: usize) -> bool {
    let mut buffered = BTreeMap::new();
    for usage in transfers {
        if now.saturating_since(usage.requested_at) < ACTIVE_PERIOD {
            *buffered.entry(usage.key.1).or_insert(0) += usage.page_bytes;
        }
    }
    let share = max_bytes / 2;
    let total: usize = buffered.values().map(|bytes| share.min(*bytes)).sum();
    let own = buffered.get(&receiver).copied().unwrap_or(0);
    transfers.len() < TRANSFERS_MAX && own <= share && total < max_bytes
}

impl Replication {
    /// Returns the chunk `part` of a snapshot. The request for chunk 0 takes the snapshot.
    pub(super) async fn snapshot_chunk(
        self: &Arc<Self>,
        key: Key,
        stage: Option<StageId>,
        part: u32,
        purpose: Purpose,
    ) -> Response {
        let sending = async {
            if part == 0 && !self.begin_transfer(key, stage, purpose).await? {
                return Ok(Response::Busy);
            }
            let replication = Arc::clone(self);
            self.machine
                .call_store(move |_| replication.next_chunk(key, stage, part))
                .await
        };
        sending
            .await
            .unwrap_or_else(|error| match error.downcast_ref() {
                Some(reason) => Response::NotFollowed(*reason),
                None if self.machine.is_damaged(key.0) => Response::Busy,
                None => {
                    tracing::warn!(partition = %key.0, %error, "could not read a snapshot from the \
                    store");
                    Response::Busy
                }
            })
    }

    fn transfers(&self) -> MutexGuard<'_, BTreeMap<Key, SnapshotTransfer>> {
        self.transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn usage(&self) -> Vec<Usage> {
        Vec::from_iter(self.transfers().iter().map(|(key, transfer)| Usage {
            key: *key,
            requested_at: transfer.requested_at,
            page_bytes: transfer.page_bytes,
        }))
    }

    /// Takes the snapshot for a transfer. Returns false if too many are in progress.
    async fn begin_transfer(
        &self,
        key: Key,
        stage: Option<StageId>,
        purpose: Purpose,
    ) -> Result<bool, StoreError> {
        let (partition, to) = key;
        if self
            .partitions
            .peek(partition, |local| local.condition().is_complete())
            == Some(false)
        {
            return Err(NotFollowed::NeedsData.into());
        }
        let opening = Arc::new(Arc::clone(&self.opening).lock_owned().await);
        self.drop_transfers(|other, _| *other == key).await;
        let abandoned = oldest_beyond_share(&self.usage(), to);
        self.drop_transfers(|other, _| Some(*other) == abandoned)
            .await;
        let now = self.host.now();
        if !has_room(
            &self.usage(),
            to,
            now,
            self.machine.memory.share(Pool::Snapshots),
        ) {
            return Ok(false);
        }
        let is_halted = self.machine.halts.lasting(partition).is_some();
        let pin = move |replica: &mut ReplicaState| match stage {
            Some(stage) => replica.pin_log(to, stage, is_halted, now).map(drop),
            None => Ok(()),
        };
        let snapshot = self
            .partitions
            .open_snapshot(partition, purpose, Arc::clone(&opening), pin)
            .await?;
        let transfer = SnapshotTransfer {
            stage,
            position: snapshot.position,
            time: snapshot.time,
            requested_at: self.host.now(),
            page_bytes: snapshot.chunks.buffered(),
            chunks: Arc::new(Mutex::new(snapshot.chunks)),
            next: 0,
        };
        self.transfers().insert(key, transfer);
        Ok(true)
    }

    fn next_chunk(
        &self,
        key: Key,
        stage: Option<StageId>,
        part: u32,
    ) -> Result<Response, StoreError> {
        let now = self.host.now();
        if stage.is_some() {
            self.partitions
                .peek(key.0, |local| local.replica.extend_pin(key.1, now));
        }
        let mut transfers = self.transfers();
        let known = transfers.get_mut(&key);
        let Some(transfer) =
            known.filter(|transfer| (transfer.stage, transfer.next) == (stage, part))
        else {
            return Ok(Response::Busy);
        };
        transfer.next += 1;
        transfer.requested_at = now;
        let position = transfer.position;
        let time = transfer.time;
        let chunks = Arc::clone(&transfer.chunks);
        drop(transfers);
        let chunk = chunks
            .lock()
            .map_err(|_| "the store panicked")?
            .next_chunk();
        if chunk.as_ref().map_or(true, |chunk| chunk.is_last) {
            // The node may have started over meanwhile.
            let is_this = |other: &SnapshotTransfer| Arc::ptr_eq(&other.chunks, &chunks);
            self.transfers().retain(|_, other| !is_this(other));
        }
        let chunk = chunk?;
        Ok(Response::Part {
            position,
            time,
            bytes: chunk.bytes,
            ends_page: chunk.ends_page,
            is_last: chunk.is_last,
        })
    }

    /// Ends the transfers whose receiver has given up. An open snapshot keeps a database from
    /// reusing its space.
    pub(crate) async fn drop_idle_transfers(&self) {
        let now = self.host.now();
        self.drop_transfers(|_, transfer| {
            now.saturating_since(transfer.requested_at) >= IDLE_TIMEOUT
        })
        .await;
    }

    async fn drop_transfers(&self, is_over: impl Fn(&Key, &SnapshotTransfer) -> bool) {
        let ended: Vec<_> = self
            .transfers()
            .extract_if(.., |key, transfer| is_over(key, transfer))
            .collect();
        self.machine.drop_blocking(ended).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SICK: RaftId = RaftId(1);
    const SOUND: RaftId = RaftId(2);

    #[test]
    fn a_receiver_that_abandons_every_transfer_leaves_room_for_others() {
        let mut transfers = Vec::<Usage>::new();
        let mut now = Instant::ZERO;
        for partition in 0..100 {
            now = now + Duration::from_millis(1);
            let abandoned = oldest_beyond_share(&transfers, SICK);
            transfers.retain(|usage| Some(usage.key) != abandoned);
            assert!(has_room(&transfers, SICK, now, 1_000));
            transfers.push(Usage {
                key: (PartitionId(partition), SICK),
                requested_at: now,
                page_bytes: 1,
            });
        }
        assert_eq!(transfers[0].key.0, PartitionId(92));
        transfers[0].page_bytes = 1 << 30;
        assert!(!has_room(&transfers, SICK, now, 1_000));
        assert!(has_room(&transfers, SOUND, now, 1_000));
    }
}
