//! Recognises the repetition of a write by its request id, and finds the first answer.
//! `machine::ids` remembers both.
//!
//! The primary checks for a repetition before it appends, so the log never contains one. The
//! primary's log has every write that may still be committed, so the check misses no repetition.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit_core::planted;
use futures_util::future::join_all;

use crate::engine::Engine;
use crate::error::Error;
use crate::host::WAIT_TIMEOUT;
use crate::machine::fingerprint;
use crate::machine::ids::IdHash;
use crate::machine::operation::{Encoded, InputHash, Operation};
use crate::net::queries::{Query, QueryReply};
use crate::partitions::local::LocalPartition;
use crate::position::Position;

/// The longest time for which a request id outlives its window, if no later write evicts it sooner.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A summary of the commands that one client of typed calls has in the primary's log. It avoids a
/// search of the log for each command of a batch.
pub(super) struct ClientLog {
    client: u64,
    /// The client waits for no command with a lower number.
    floor: u64,
    /// The highest number among the client's entries that are not applied yet.
    highest: u64,
}

/// What is known of the first write with a request id.
#[derive(Clone, Copy)]
enum First {
    Input(InputHash),
    /// The hash of the log entry, for a write from before feature level 13.
    Entry(u64),
}

impl Engine {
    fn client_log(&self, partition: PartitionId, local: &LocalPartition, client: u64) -> ClientLog {
        let floor = self.machine.ids.floor(partition, client);
        let mut log = ClientLog {
            client,
            floor,
            highest: 0,
        };
        for operation in local
            .replica
            .unapplied()
            .map(|(_, bytes)| Operation::decode(bytes))
        {
            if let Some([_, number]) = operation.id.filter(|id| id[0] == client) {
                log.highest = log.highest.max(number);
                log.floor = log.floor.max(operation.floor.map_or(0, u64::from));
            }
        }
        log
    }

    /// Returns the position of the first write with the id of `op`, or `None` if `op` may be
    /// appended. `known` is a cache that the caller keeps for as long as the replica stays locked.
    pub(super) fn find_first(
        &self,
        partition: PartitionId,
        local: &LocalPartition,
        op: &Encoded,
        known: &mut Option<ClientLog>,
    ) -> Result<Option<Position>, Error> {
        let Some(id) = op.id else { return Ok(None) };
        // An incomplete replica lacks the request ids, which arrive with the snapshot.
        if !local.condition().is_complete() {
            return Err(Error::TooOld { partition });
        }
        let ids = &self.machine.ids;
        let mut may_be_in_flight = true;
        if op.floor.is_some() {
            let [client, number] = id;
            known.take_if(|log| log.client != client);
            let log = known.get_or_insert_with(|| self.client_log(partition, local, client));
            // This is a late duplicate of a command that may already be applied and forgotten.
            // Nobody waits for this error.
            if number < log.floor {
                let position = local.replica.last();
                return Err(Error::RequestIdReused {
                    partition,
                    position,
                });
            }
            may_be_in_flight = number <= log.highest;
            log.highest = log.highest.max(number);
        }
        let in_flight = || {
            planted!(IgnoreIdsInFlight => return None);
            if !may_be_in_flight {
                return None;
            }
            let mut entries = local.replica.unapplied();
            let (position, bytes) =
                entries.find(|entry| Operation::decode(entry.1).id == Some(id))?;
            let input = Operation::decode(bytes).input;
            Some((
                position,
                input.map_or_else(|| First::Entry(fingerprint(bytes)), First::Input),
            ))
        };
        let is_full = || match op.floor {
            Some(_) => ids.has_too_many_sessions(),
            None => ids.is_full(),
        };
        let applied = ids.get(partition, id).map(|first| {
            let request = if first.has_input {
                First::Input(first.op.into())
            } else {
                First::Entry(first.op)
            };
            (first.at, request)
        });
        match applied.or_else(in_flight) {
            Some((position, _)) if op.floor.is_some() => Ok(Some(position)),
            Some((position, first)) => self
                .check_repetition(partition, position, first, op)
                .map(|()| Some(position)),
            None if is_full() => {
                let limit = ids.limits.max_bytes;
                self.host.metrics.warn_of_full_ids(limit, self.host.now());
                Err(Error::TooManyRequestIds { limit })
            }
            None => Ok(None),
        }
    }

    /// Fails unless `op` repeats the `first` write with its id, which is at `position`.
    fn check_repetition(
        &self,
        partition: PartitionId,
        position: Position,
        first: First,
        op: &Encoded,
    ) -> Result<(), Error> {
        let (is_repetition, is_certain) = match (first, op.input) {
            (First::Input(first), Some(input)) => {
                (first.matches(input), first.are_both_sent(input))
            }
            (First::Input(_), None) => (false, true),
            (First::Entry(first), _) => {
                let operation = Operation {
                    is_atomic: false,
                    ..Operation::decode(&op.bytes)
                };
                (first == fingerprint(&operation.encode()), false)
            }
        };
        if is_repetition {
            Ok(())
        } else if !is_certain && self.may_have_other_encoding(partition, position, op) {
            // Reporting success could acknowledge a write that never happens, and a refusal could
            // make the caller repeat a write that has already happened.
            Err(Error::Unknown {
                partition,
                position,
            })
        } else {
            Err(Error::RequestIdReused {
                partition,
                position,
            })
        }
    }

    /// Returns whether the write at `position` predates the newest version of the state of `op`.
    /// The build that wrote it may have turned the same request into a different operation.
    fn may_have_other_encoding(
        &self,
        partition: PartitionId,
        position: Position,
        op: &Encoded,
    ) -> bool {
        let name = Operation::decode(&op.bytes).state;
        let newest = self.host.view().newest_version(name);
        self.machine.index_of(name).is_ok_and(|index| {
            let versions = &self.machine.states[index].versions;
            versions.before(partition, position.seq) < newest.max(versions.own)
        })
    }

    /// Waits until the write with `id` at `position` is acknowledged, and returns its answer as a
    /// record.
    pub(super) async fn first_answer(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        id: IdHash,
        position: Position,
    ) -> Option<Bytes> {
        self.host.metrics.record_repeat();
        let applied = self.partitions.wait_for(partition, WAIT_TIMEOUT, |local| {
            if !local.replica.is_primary_in(epoch) || !local.condition().is_complete() {
                return Some(None);
            }
            let write = self.machine.ids.get(partition, id);
            let write = write.filter(|write| write.at == position && !write.is_pending)?;
            Some(local.has_min_in_sync().then_some(write))
        });
        if let Some(answer) = applied.await??.answer {
            return Some(answer);
        }
        // The store has kept the operation, and this node crashed before its WAL had the answer.
        let view = self.host.view();
        let query = Query::Write(partition, id);
        let me = view.me();
        let others = view.partition(partition)?.members();
        let others = others.filter(|member| Some(*member) != me);
        let replies =
            join_all(others.map(|member| self.peers.query(member, &query, QUERY_TIMEOUT))).await;
        replies.into_iter().find_map(|reply| match reply? {
            QueryReply::Write(write) if write.at == position => write.answer,
            _ => None,
        })
    }

    /// Frees the memory of the ids whose window has ended.
    pub(super) async fn expire_ids(self: Arc<Self>) {
        self.machine.ids.expire(UnixMillis(0));
        // A step of the clock is only noticed after a first reading, so take one now. The store may
        // keep request ids itself, and this node may become its primary.
        while self.host.wall_and_lead().is_none() {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
        }
        loop {
            self.machine.ids.filled().await;
            if let Some((wall, lead)) = self.host.wall_and_lead() {
                let age = self
                    .host
                    .handle()
                    .request_id_window()
                    .saturating_add(lead.by);
                let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                self.machine
                    .ids
                    .expire(UnixMillis(wall.0.saturating_sub(age)));
            }
            tokio::time::sleep(EXPIRY_INTERVAL).await;
        }
    }
}
