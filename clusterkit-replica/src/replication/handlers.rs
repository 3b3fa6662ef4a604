//! Handles the requests of other nodes: catch-up and reconciliation. `appends` takes entries, and
//! `snapshots` serves snapshot transfers.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::id::RaftId;
use clusterkit::options::Answerer;
use clusterkit_base::codec;

use crate::host::STOPPED;
use crate::machine::adapter::AnyStore;
use crate::machine::pages::Purpose;
use crate::net::envelope::{Follow, PROTOCOL, Request, Response};
use crate::net::outbox::Offer;
use crate::net::relay;
use crate::position::Position;
use crate::protocol::NotFollowed;
use crate::replication::Replication;
use crate::store::PAGE_BYTES;

impl Replication {
    fn handle_request(&self, from: RaftId, request: Request) -> Response {
        let follow = |(partition, stage, positions): Follow| {
            let followed = self.partitions.update(partition, |local| {
                // Another build could store other bytes for the same entries (`machine::drift`), so
                // an empty store takes a snapshot even if the log still has all of them.
                let (applied, last) = positions;
                if last == Position::START
                    && self.machine.stores().any(AnyStore::may_keep)
                    && local.replica.retains_applied_operation()
                {
                    return Err(NotFollowed::NeedsData);
                }
                local.replica.handle_follow(from, stage, applied, last)
            });
            followed.unwrap_or(Err(NotFollowed::NotPrimary))
        };
        match request {
            Request::Follow {
                partition,
                stage,
                applied,
                last,
            } => follow((partition, stage, (applied, last)))
                .map_or_else(Response::NotFollowed, Response::Following),
            Request::FollowAll(follows) => {
                Response::FollowingAll(follows.into_iter().map(follow).collect())
            }
            Request::Compare(partitions) => {
                // Until this process has applied the record of its own start in the cluster's log,
                // its partition logs may be from another history.
                let me = self.host.view().me();
                let compare = |(partition, epoch)| {
                    me?;
                    let compared = self.partitions.update(partition, |local| {
                        // A damaged replica responds too: its log is intact, and it cannot get a
                        // snapshot until there is a primary.
                        if local.condition().is_complete()
                            || local.condition().has_stopped_at_damage()
                        {
                            return local.replica.handle_compare(epoch);
                        }
                        // The replica cannot provide a log before the store has the snapshot, so
                        // the primary asks again.
                        Some(local.replica.last()).filter(|last| *last == Position::START)
                    });
                    compared.flatten()
                };
                Response::Compared(partitions.into_iter().map(compare).collect())
            }
            Request::Intact(mut partitions) => {
                partitions.retain(|partition| {
                    let is_intact = self.partitions.update(*partition, |local| {
                        local.condition().is_complete() && local.replica.is_intact()
                    });
                    is_intact == Some(true)
                });
                Response::Intact(partitions)
            }
            Request::Stranded(replicas) => {
                let given_up = replicas.into_iter().filter(|&(partition, epoch, applied)| {
                    self.monitor.handle_stranded(partition, epoch, applied)
                });
                Response::GivenUp(given_up.map(|replica| replica.0).collect())
            }
            // The caller has handled these. A request is relayed only once.
            Request::Append(_)
            | Request::Copy { .. }
            | Request::Relay { .. }
            | Request::Relayed { .. } => Response::Busy,
            Request::After(partition, position) => {
                let entries = self.partitions.peek(partition, |local| {
                    local.replica.entries_after(position, PAGE_BYTES)
                });
                Response::Entries(entries.flatten())
            }
            Request::HasPassed(partition, epoch, position) => {
                let found = self.partitions.update(partition, |local| {
                    if local.replica.is_primary_in(epoch) {
                        Some(local.replica.has_passed(position))
                    } else {
                        None
                    }
                });
                found.flatten().map_or(
                    Response::NotFollowed(NotFollowed::NotPrimary),
                    Response::HasPassed,
                )
            }
            Request::Newest(partition) => {
                let newest = self
                    .partitions
                    .update(partition, |local| local.read_index());
                // Only a primary with a token knows the newest acknowledged write.
                let owns = self.host.node().ownership(partition).is_ok();
                match newest.flatten().filter(|_| owns) {
                    Some(position) => Response::Newest(position),
                    None => Response::NotFollowed(NotFollowed::NotPrimary),
                }
            }
        }
    }
}

/// Receives the requests of other nodes.
pub(crate) struct RequestHandler(pub(crate) Weak<Replication>);

#[async_trait]
impl Answerer for RequestHandler {
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let decode =
            |bytes: &[u8]| codec::decode_own(PROTOCOL, bytes).map_err(|error| error.to_string());
        let replication = self.0.upgrade().ok_or(STOPPED)?;
        let node = replication.host.started().await;
        let (from, request) = match decode(&message)? {
            Request::Relay { to, request } => {
                return relay::forward(node, from, to, request).await;
            }
            Request::Relayed { from, request } => (from, decode(&request)?),
            request => (from, request),
        };
        let encode = |response: &Response| {
            let bytes = codec::encode(PROTOCOL, response);
            bytes.map(Bytes::from).map_err(|error| error.to_string())
        };
        if let Request::Copy {
            partition,
            stage,
            part,
            is_for_comparison,
        } = request
        {
            let purpose = if is_for_comparison {
                Purpose::Comparison
            } else {
                Purpose::Transfer
            };
            return encode(
                &replication
                    .snapshot_chunk((partition, from), stage, part, purpose)
                    .await,
            );
        }
        if let Request::Append(appends) = request {
            if replication.host.handle().opens_stream_to(from) {
                replication.peers.offer(from, Offer::Entries);
            }
            let replies = replication.accept_appends(appends).await;
            return encode(&if replies.is_empty() {
                Response::Busy
            } else {
                Response::Appended(replies)
            });
        }
        let permit = Arc::clone(&replication.handlers).acquire_owned().await;
        let permit = permit.map_err(|_| STOPPED)?;
        let handler = Arc::clone(&replication);
        let handling = replication.host.execution.run(move || {
            let response = handler.handle_request(from, request);
            drop((handler, permit));
            response
        });
        encode(&handling.await?)
    }
}
