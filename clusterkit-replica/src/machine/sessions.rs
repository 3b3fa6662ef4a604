//! [`Sessions`]: the commands of typed calls that their clients may still repeat in one partition.
//! `ids` owns them.
//!
//! The id of such a command consists of its client and a sequence number. The command also carries
//! a floor: the client waits for no command with a lower number. So commands below the floor are
//! forgotten at once, and refused from then on. For an idle client, every command from its last
//! floor on is kept.
//!
//! A large answer may be dropped. A repetition of its command is then still not applied, but ends
//! with an unknown outcome.

use std::collections::{BTreeMap, VecDeque};

use clusterkit::cluster::UnixMillis;
use clusterkit_core::planted;

use super::remembered::{IdHash, Remembered};

/// What a client takes in memory besides its commands, in bytes.
const SESSION_BYTES: usize = 400;

/// An answer up to this size is always kept.
const SMALL_ANSWER_BYTES: usize = 1 << 10;

#[derive(Default)]
pub(super) struct Sessions(BTreeMap<u64, Session>);

#[derive(Default)]
struct Session {
    /// The highest floor so far. The command that carried it is in `writes`, so a snapshot needs
    /// nothing else.
    floor: u64,
    /// The time of the last command.
    time: UnixMillis,
    /// The commands, sorted by their sequence numbers.
    writes: VecDeque<Remembered>,
}

impl Session {
    fn find(&self, number: u64) -> Result<usize, usize> {
        // Most commands are new. This check then reads only the last command from memory, instead
        // of searching.
        if self.writes.back().is_none_or(|last| last.id[1] < number) {
            return Err(self.writes.len());
        }
        self.writes
            .binary_search_by_key(&number, |write| write.id[1])
    }
}

impl Sessions {
    pub(super) fn get(&self, [client, number]: IdHash) -> Option<&Remembered> {
        planted!(ForgetOpenCommands => return None);
        let session = self.0.get(&client)?;
        session.writes.get(session.find(number).ok()?)
    }

    /// Returns the number below which `client` waits for no command.
    pub(super) fn floor(&self, client: u64) -> u64 {
        self.0.get(&client).map_or(0, |session| session.floor)
    }

    /// Adds `write`, or completes it if it is pending. A large answer is kept only if it fits into
    /// `room` bytes. Returns the number of bytes added, and the number freed.
    pub(super) fn insert(&mut self, mut write: Remembered, room: usize) -> (usize, usize) {
        debug_assert!(
            write.is_sequenced,
            "the write has a request id, and no session"
        );
        let room = room.max(SMALL_ANSWER_BYTES);
        write.answer.take_if(|answer| answer.len() > room);
        let [client, number] = write.id;
        let mut added = write.size();
        let mut freed = 0;
        let session = self.0.entry(client).or_insert_with(|| {
            added += SESSION_BYTES;
            Session::default()
        });
        session.floor = session.floor.max(write.op);
        session.time = session.time.max(write.time);
        match session.find(number) {
            Ok(index) => freed += std::mem::replace(&mut session.writes[index], write).size(),
            Err(index) => session.writes.insert(index, write),
        }
        while let Some(done) = session
            .writes
            .pop_front_if(|write| write.id[1] < session.floor)
        {
            freed += done.size();
        }
        debug_assert!(
            session
                .writes
                .front()
                .is_none_or(|first| first.id[1] >= session.floor),
            "a command below the floor is still remembered"
        );
        debug_assert!(
            number < session.floor || session.find(number).is_ok(),
            "the commands are not sorted"
        );
        // Most bursts recur, so the memory is only given back after a large burst.
        if session.writes.capacity() > 4 * session.writes.len().max(8) {
            session.writes.shrink_to(2 * session.writes.len());
        }
        (added, freed)
    }

    /// Forgets the clients whose last command was before `time`, and returns their size.
    pub(super) fn forget_before(&mut self, time: UnixMillis) -> usize {
        let idle = self.0.extract_if(.., |_, session| session.time < time);
        let size = |session: Session| {
            SESSION_BYTES + session.writes.iter().map(Remembered::size).sum::<usize>()
        };
        idle.map(|(_, session)| size(session)).sum()
    }

    /// Forgets the large answers of the clients whose last command was before `time`, and returns
    /// their size.
    pub(super) fn forget_large_answers(&mut self, time: UnixMillis) -> usize {
        let idle = self.0.values_mut().filter(|session| session.time < time);
        idle.flat_map(|session| &mut session.writes)
            .filter_map(|write| {
                write
                    .answer
                    .take_if(|answer| answer.len() > SMALL_ANSWER_BYTES)
            })
            .map(|answer| answer.len())
            .sum()
    }

    pub(super) fn writes(&self) -> impl Iterator<Item = &Remembered> {
        self.0.values().flat_map(|session| &session.writes)
    }
}
