//! [`Lanes`]: the per-partition state of a client: the sequence numbers of its commands, and the
//! partition's share of the request queue.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use clusterkit_core::id::PartitionId;
use clusterkit_http::calls::SequenceNumber;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum bytes of requests in flight, for the whole client and for each partition. The limit
/// per partition keeps a slow partition from using up the room of the others.
pub(super) const CLIENT_MAX_BYTES: usize = 64 << 20;
const LANE_MAX_BYTES: u32 = 4 << 20;

/// The fixed overhead that is charged for each request, in addition to the bytes of its calls.
const REQUEST_BYTES: usize = 512;

#[derive(Debug)]
pub(super) struct Lanes {
    client: u64,
    lanes: Box<[OnceLock<Box<Lane>>]>,
    room: Semaphore,
}

#[derive(Debug)]
struct Lane {
    room: Semaphore,
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
struct Numbers {
    /// The number of the last command.
    last: u64,
    /// The first sequence number of each request, and whether the request is still in flight. The
    /// list starts at the oldest request in flight.
    requests: VecDeque<(u64, bool)>,
}

/// The queue space reserved for one request, in its partition and in the client.
pub(super) type Room<'a> = (SemaphorePermit<'a>, SemaphorePermit<'a>);

/// The sequence numbers of the commands of one request. Once this value is dropped, the nodes may
/// forget them.
pub(super) struct Numbered<'a> {
    client: u64,
    lane: &'a Lane,
    first: u64,
}

impl Lanes {
    pub(super) fn new(client: u64, partitions: u32) -> Self {
        Self {
            client,
            lanes: (0..partitions).map(|_| OnceLock::new()).collect(),
            room: Semaphore::new(CLIENT_MAX_BYTES),
        }
    }

    fn lane(&self, partition: PartitionId) -> &Lane {
        self.lanes[partition.index()].get_or_init(|| {
            Box::new(Lane {
                room: Semaphore::new(LANE_MAX_BYTES as usize),
                numbers: Mutex::default(),
            })
        })
    }

    /// Reserves room for a request of `bytes`, if it is available without waiting.
    pub(super) fn try_reserve(&self, partition: PartitionId, bytes: usize) -> Option<Room<'_>> {
        let cost = cost(bytes);
        let lane = self.lane(partition);
        let own = lane.room.try_acquire_many(cost.min(LANE_MAX_BYTES)).ok()?;
        Some((own, self.room.try_acquire_many(cost).ok()?))
    }

    pub(super) async fn reserve(&self, partition: PartitionId, bytes: usize) -> Option<Room<'_>> {
        let cost = cost(bytes);
        let lane = self.lane(partition);
        let own = lane
            .room
            .acquire_many(cost.min(LANE_MAX_BYTES))
            .await
            .ok()?;
        Some((own, self.room.acquire_many(cost).await.ok()?))
    }

    /// Assigns sequence numbers to the next `count` commands of `partition`.
    pub(super) fn number(&self, partition: PartitionId, count: usize) -> Numbered<'_> {
        let lane = self.lane(partition);
        let mut numbers = lane.numbers();
        let first = numbers.last + 1;
        numbers.last += count as u64;
        numbers.requests.push_back((first, true));
        Numbered {
            client: self.client,
            lane,
            first,
        }
    }
}

fn cost(bytes: usize) -> u32 {
    u32::try_from(bytes + REQUEST_BYTES).unwrap_or(u32::MAX)
}

impl Lane {
    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Numbered<'_> {
    /// Returns the sequence number for the next attempt, with the lowest number that is still in
    /// flight.
    pub(super) fn sequence(&self) -> SequenceNumber {
        let oldest = self.lane.numbers().requests.front().copied();
        SequenceNumber {
            client: self.client,
            number: self.first,
            floor: oldest.map_or(self.first, |(first, _)| first),
        }
    }
}

impl Drop for Numbered<'_> {
    fn drop(&mut self) {
        let requests = &mut self.lane.numbers().requests;
        let index = requests.partition_point(|(first, _)| *first < self.first);
        requests[index].1 = false;
        while requests.pop_front_if(|(_, is_open)| !*is_open).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_is_the_oldest_open_command_of_the_partition() {
        let lanes = Lanes::new(7, 2);
        let numbers =
            |request: &Numbered<'_>| (request.sequence().number, request.sequence().floor);
        let [first, second, third] = [3, 1, 1].map(|count| lanes.number(PartitionId(0), count));
        assert_eq!(numbers(&lanes.number(PartitionId(1), 1)), (1, 1));
        drop(second);
        assert_eq!(numbers(&third), (5, 1));
        drop(first);
        assert_eq!(numbers(&third), (5, 5));
    }

    #[test]
    fn a_full_partition_leaves_room_for_the_others() {
        let lanes = Lanes::new(7, 100);
        let reserve = |partition| lanes.try_reserve(PartitionId(partition), 8 << 20);
        let _first = reserve(0).unwrap();
        assert!(lanes.try_reserve(PartitionId(0), 0).is_none());
        let others = Vec::from_iter((1..100).map_while(reserve));
        assert_eq!(others.len(), 6, "the limit of the client");
    }
}
