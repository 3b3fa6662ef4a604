//! [`Workload`]: seeded random operations that the contract of `Storage` allows. `comparison.rs`
//! checks their effect.

use std::ops::Range;

use bytes::Bytes;
use fastrand::Rng;

use crate::storage::{LogRecord, WriteOp};

/// Keys that a faulty storage may confuse: one is a prefix of another, or they differ only after a
/// dot, or only in the last of 64 bytes.
pub(super) const KEYS: [&str; 9] = [
    "vote",
    "committed",
    "purged",
    "member",
    "member-keys",
    "etcd.checkpoint",
    "etcd.cluster-id",
    "a-key-of-the-greatest-length-that-the-contract-allows-ends-in-01",
    "a-key-of-the-greatest-length-that-the-contract-allows-ends-in-02",
];

/// Long values repeat after this many bytes. It is a prime, so that swapped chunks change the
/// value.
const PERIOD_BYTES: usize = 1_021;

pub(super) struct Workload {
    rng: Rng,
    /// The indexes in the log after the operations so far. The next record gets `log.end`.
    log: Range<u64>,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::with_seed(seed),
            log: 0..0,
        }
    }

    /// Returns a batch that replaces the log by `count` short records.
    pub(super) fn new_log(&mut self, first: u64, count: u64) -> Vec<WriteOp> {
        self.log = first..first + count;
        let records = self.log.clone().map(|index| append(index, self.bytes(10)));
        [WriteOp::TruncateFrom(0)]
            .into_iter()
            .chain(records)
            .collect()
    }

    pub(super) fn batch(&mut self) -> Vec<WriteOp> {
        let length = self.pick(&[0, 1, 1, 1, 2, 3, 6, 16]);
        (0..length).map(|_| self.operation()).collect()
    }

    fn operation(&mut self) -> WriteOp {
        let Range { start, end } = self.log;
        let anywhere = self.rng.u64(start.saturating_sub(2)..end + 2);
        match self.rng.u8(..20) {
            0..2 => {
                let index = self.pick(&[anywhere, anywhere, end.saturating_sub(1), end]);
                self.log.end = index.clamp(start, end);
                WriteOp::TruncateFrom(index)
            }
            2..4 => {
                let index = self.pick(&[anywhere, anywhere, start.saturating_sub(1), start]);
                self.log = start.max(index + 1)..end.max(index + 1);
                WriteOp::PurgeThrough(index)
            }
            4..8 => set(self.pick(&KEYS), self.value()),
            8..10 => WriteOp::SaveSnapshot(self.value()),
            10 if start < end => append(end - 1, self.value()),
            _ => {
                self.log.end += 1;
                append(end, self.value())
            }
        }
    }

    fn value(&mut self) -> Bytes {
        let length = self.pick(&[0, 1, 8, 8, 30, 100, 255, 256, 4_096]);
        if self.rng.u8(..5) == 0 {
            // These look like padding or separators.
            vec![self.pick(b"\0\xff\n "); length].into()
        } else {
            self.bytes(length)
        }
    }

    pub(super) fn bytes(&mut self, length: usize) -> Bytes {
        let mut period = vec![0; length.min(PERIOD_BYTES)];
        self.rng.fill(&mut period);
        Bytes::from(period.repeat(length.div_ceil(PERIOD_BYTES))).slice(..length)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }
}

pub(super) const fn append(index: u64, bytes: Bytes) -> WriteOp {
    WriteOp::Append(LogRecord { index, bytes })
}

pub(super) const fn set(key: &'static str, value: Bytes) -> WriteOp {
    WriteOp::SetMeta { key, value }
}
