//! [`Tally`]: a small state with a timer, for both stores. The tests of replication and of the
//! simulator include this file.

use bytes::Bytes;
use clusterkit::cluster::UnixMillis;
use clusterkit_replica::{DiskState, DiskView, Error, PartitionId, State, Transaction, Write};
use serde::{Deserialize, Serialize};

pub(crate) const P: PartitionId = PartitionId(0);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) sum: u64,
    pub(crate) alarm: Option<UnixMillis>,
    /// How many milliseconds late the alarm was, for each time that it has rung. `None` means that
    /// it was early, or not set.
    pub(crate) rung: Vec<Option<u64>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Op {
    Add(u64),
    /// Sets the alarm to this many milliseconds from now.
    Set(u64),
    Ring,
    /// Only fills the WAL.
    Pad(Bytes),
}

impl State for Tally {
    type Op = Op;
    type Answer = u64;

    fn apply(&mut self, write: Write<Op>) -> u64 {
        match write.op {
            Op::Add(amount) => self.sum += amount,
            Op::Set(after) => self.alarm = Some(UnixMillis(write.time.0 + after)),
            Op::Ring => {
                let alarm = self.alarm.take();
                let late = alarm.and_then(|due| write.time.0.checked_sub(due.0));
                self.rung.push(late);
            }
            Op::Pad(_) => {}
        }
        self.sum
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        Some((self.alarm?, Op::Ring))
    }

    fn retain_keys(&mut self, _belongs: &dyn Fn(&[u8]) -> bool) -> bool {
        true
    }
}

fn decode(record: Option<Vec<u8>>) -> Tally {
    let decoded = record.map(|bytes| clusterkit_base::codec::decode("tally", &bytes));
    decoded.transpose().unwrap().unwrap_or_default()
}

impl DiskState for Tally {
    type Op = Op;
    type Answer = u64;

    fn apply(data: &mut Transaction<'_>, write: Write<Op>) -> u64 {
        let mut tally = decode(data.get("tally"));
        let sum = State::apply(&mut tally, write);
        data.put(
            "tally",
            clusterkit_base::codec::encode("tally", &tally).unwrap(),
        );
        sum
    }

    fn next_timer(data: &DiskView) -> Result<Option<(UnixMillis, Op)>, Error> {
        Ok(State::next_timer(&data.tally()))
    }
}

/// What a read sees of a [`Tally`], in any store.
pub(crate) trait Seen {
    fn tally(&self) -> Tally;
}

impl Seen for Tally {
    fn tally(&self) -> Tally {
        self.clone()
    }
}

impl Seen for DiskView {
    fn tally(&self) -> Tally {
        decode(self.get("tally").unwrap())
    }
}
