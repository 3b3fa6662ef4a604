//! Handles the requests of other nodes: appends, catch-up, snapshot transfers and reconciliation.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::{Answerer, PartitionId, RaftId, StageId};
use clusterkit_core::time::Instant;
use clusterkit_raft::codec;

use crate::engine::Engine;
use crate::net::envelope::{PROTOCOL, Request, Response};
use crate::net::outgoing::SnapshotTransfer;
use crate::net::relay;
use crate::position::Position;
use crate::protocol::{Append, NotFollowed, Reply};
use crate::store::{PAGE_BYTES, Store};

/// How long a node may take to request the next chunk of a snapshot.
const TRANSFER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How many snapshots this node sends at the same time, for all partitions together.
const TRANSFERS_MAX: usize = 32;

/// How long the response is delayed when the disk has no space for entries. The primary sends them again at once.
const NO_SPACE_DELAY: Duration = Duration::from_millis(200);

pub(super) const STOPPED: &str = "the replica has stopped";

impl<S: Store> Engine<S> {
    /// Returns whether another snapshot transfer from this node may start.
    fn has_transfer_slot(&self, key: (PartitionId, RaftId), now: Instant) -> bool {
        let mut transfers = self
            .transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // A node that no longer requests chunks has given up.
        transfers.retain(|_, it| now.saturating_since(it.requested_at) < TRANSFER_IDLE_TIMEOUT);
        transfers.len() < TRANSFERS_MAX || transfers.contains_key(&key)
    }

    /// Returns a chunk of a snapshot of `partition` for the node `to`. The request for chunk 0 takes the snapshot.
    fn snapshot_chunk(
        self: &Arc<Self>,
        to: RaftId,
        (partition, stage, part): (PartitionId, Option<StageId>, u32),
    ) -> Response {
        let key = (partition, to);
        let now = self.now();
        if part == 0 {
            if !self.has_transfer_slot(key, now) {
                return Response::Busy;
            }
            let begun = self.update(partition, |local| {
                if local.is_restoring {
                    return Err(NotFollowed::NeedsData);
                }
                // The lock is held, so no operation is applied between the position and the snapshot.
                let position = match stage {
                    Some(stage) => local.replica.pin_log(to, stage, now)?,
                    None => local.replica.applied(),
                };
                Ok((
                    position,
                    local.replica.time(),
                    self.store.snapshot(partition),
                ))
            });
            let (position, time, mut snapshot) = match begun {
                Some(Ok(begun)) => begun,
                Some(Err(reason)) => return Response::NotFollowed(reason),
                None => return Response::NotFollowed(NotFollowed::NotPrimary),
            };
            let mut chunks = VecDeque::new();
            loop {
                match snapshot.next_page(PAGE_BYTES) {
                    Ok(None) => break,
                    Ok(Some(mut page)) => {
                        while page.len() > PAGE_BYTES {
                            chunks.push_back((page.split_to(PAGE_BYTES), false));
                        }
                        chunks.push_back((page, true));
                    }
                    Err(error) => {
                        tracing::warn!(%partition, %error, "could not read a snapshot from the store");
                        return Response::Busy;
                    }
                }
            }
            let transfer = SnapshotTransfer {
                stage,
                position,
                time,
                requested_at: now,
                chunks,
                next: 0,
            };
            let mut transfers = self
                .transfers
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            transfers.insert(key, transfer);
        } else if stage.is_some() {
            self.peek(partition, |local| local.replica.extend_pin(to, now));
        }
        let mut transfers = self
            .transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let known = transfers.get_mut(&key);
        let Some(transfer) = known.filter(|it| (it.stage, it.next) == (stage, part)) else {
            return Response::Busy;
        };
        transfer.next += 1;
        transfer.requested_at = now;
        let (position, time) = (transfer.position, transfer.time);
        let (bytes, ends_page) = transfer.chunks.pop_front().unwrap_or_default();
        let is_last = transfer.chunks.is_empty();
        if is_last {
            transfers.remove(&key);
        }
        Response::Part {
            position,
            time,
            bytes,
            ends_page,
            is_last,
        }
    }

    fn handle_request(self: &Arc<Self>, from: RaftId, request: Request) -> Response {
        match request {
            Request::Append(appends) => {
                let handle = |append: Append| {
                    let bytes = append.size();
                    let has_space = self.has_space_for_entries(append.partition, bytes);
                    let reply = self.update(append.partition, |local| {
                        if bytes > 0 {
                            local.refused_bytes = if has_space { 0 } else { bytes };
                        }
                        // A replica without space rejects entries, so the primary has it removed from the ISR.
                        match has_space && !local.is_restoring {
                            true => local.replica.handle_append(append),
                            false => Reply::Later,
                        }
                    });
                    reply.unwrap_or(Reply::Later)
                };
                Response::Appended(appends.into_iter().map(handle).collect())
            }
            Request::Follow {
                partition,
                stage,
                applied,
                last,
            } => {
                let positions = (applied, last);
                let followed = self.update(partition, |local| {
                    local.replica.handle_follow(from, stage, positions)
                });
                match followed.unwrap_or(Err(NotFollowed::NotPrimary)) {
                    Ok(epoch) => Response::Following(epoch),
                    Err(reason) => Response::NotFollowed(reason),
                }
            }
            Request::Copy {
                partition,
                stage,
                part,
            } => self.snapshot_chunk(from, (partition, stage, part)),
            Request::Compare(partitions) => {
                let compare = |(partition, epoch)| {
                    let compared = self.update(partition, |local| match local.is_restoring {
                        true => Some(Position::default()),
                        false => local.replica.handle_compare(epoch),
                    });
                    compared.flatten()
                };
                Response::Compared(partitions.into_iter().map(compare).collect())
            }
            Request::Intact(mut partitions) => {
                partitions.retain(|partition| {
                    let is_intact = self.update(*partition, |local| {
                        !local.is_restoring && local.replica.is_intact()
                    });
                    is_intact == Some(true)
                });
                Response::Intact(partitions)
            }
            // A request is relayed only once.
            Request::Relay { .. } | Request::Relayed { .. } => Response::Busy,
            Request::After(partition, position) => {
                let entries = self.peek(partition, |local| {
                    local.replica.entries_after(position, PAGE_BYTES)
                });
                Response::Entries(entries.flatten())
            }
            Request::Newest(partition) => {
                let newest = self.update(partition, |local| local.read_index());
                // Only a primary with a token knows the newest acknowledged write.
                let owns = self.running().ownership(partition).is_ok();
                match newest.flatten().filter(|_| owns) {
                    Some(position) => Response::Newest(position),
                    None => Response::NotFollowed(NotFollowed::NotPrimary),
                }
            }
        }
    }
}

/// Receives the requests of other nodes.
pub(super) struct RequestHandler<S: Store>(pub(super) Weak<Engine<S>>);

#[async_trait]
impl<S: Store> Answerer for RequestHandler<S> {
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let decode = |it: &[u8]| codec::decode(PROTOCOL, it).map_err(|error| error.to_string());
        let engine = self.0.upgrade().ok_or(STOPPED)?;
        let node = engine.node().await;
        let (from, request) = match decode(&message)? {
            Request::Relay { to, request } => {
                return relay::forward(node, (from, to), request).await;
            }
            Request::Relayed { from, request } => (from, decode(&request)?),
            request => (from, request),
        };
        let lacks_space = |it: &Append| !engine.has_space_for_entries(it.partition, it.size());
        if matches!(&request, Request::Append(appends) if appends.iter().any(lacks_space)) {
            tokio::time::sleep(NO_SPACE_DELAY).await;
        }
        // This is a thread of the node. A store that hangs must not block its heartbeats and endpoints.
        let permit = Arc::clone(&engine.handlers).acquire_owned().await;
        let (permit, handler) = (permit.map_err(|_| STOPPED)?, Arc::clone(&engine));
        let handling = engine.execution.run(move || {
            let response = handler.handle_request(from, request);
            drop((handler, permit));
            response
        });
        let mut response = handling.await?;
        if matches!(response, Response::Appended(_)) && engine.flushed().await.is_err() {
            response = Response::Busy;
        }
        let bytes = codec::encode(PROTOCOL, &response).map_err(|error| error.to_string())?;
        Ok(bytes.into())
    }
}
