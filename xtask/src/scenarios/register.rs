//! A register workload. Each key has one writer that writes it again and again. The history records
//! every accepted write with the ownership token under which it was acknowledged.
//!
//! The checks use the order in which clients saw the accepted writes. A node that acknowledges a
//! write held its token at some moment between the request and the response. So a token was held at
//! least from the first response under it until the last request. These intervals must not overlap
//! within a partition, and must follow the order of the epochs. The expiry time of a token proves
//! nothing more, because a node releases its token early when the partition moves.

// These files of the simulator are included by path, because depending on that crate would make
// xtask compile the whole node before it starts.
#[allow(unreachable_pub, reason = "shared with clusterkit-sim")]
#[path = "../../../clusterkit-sim/src/check/owners.rs"]
mod owners;
#[allow(unreachable_pub, reason = "shared with clusterkit-sim")]
#[path = "../../../clusterkit-sim/src/violation.rs"]
mod violation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use clusterkit_base::clock::Stopwatch;
use clusterkit_core::id::{Epoch, PartitionId, RaftId};
use tokio::task::JoinSet;
use xtask::kv::{Acceptance, Records};
use xtask::times::human;

use owners::PrimaryClaim;
use violation::Violation;

/// Number of registers, enough for every node to be the primary of some.
const REGISTERS: u64 = 24;
/// Pause between two writes to a register.
const PACE: Duration = Duration::from_millis(60);
/// Timeout for a write, after which its outcome counts as unknown.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A write that the cluster acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Accepted {
    /// The register.
    pub(super) key: String,
    /// The written value: the number of the write to this register.
    pub(super) value: u64,
    /// The node that accepted the write, with the partition, the epoch and the sequence number.
    pub(super) by: Acceptance,
    /// Time of the request.
    pub(super) sent: Duration,
    /// Time of the response.
    pub(super) acked: Duration,
}

/// All writes of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The acknowledged writes, in the order of the responses.
    pub(super) accepted: Vec<Accepted>,
    /// Writes with an unknown outcome: the register and the value.
    pub(super) unknown: Vec<(String, u64)>,
    last_error: Option<String>,
}

/// The running writers. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Registers {
    history: Arc<Mutex<History>>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
    watch: Stopwatch,
}

impl Registers {
    /// Starts the writers.
    pub(super) fn start(records: &Arc<Records>) -> Self {
        let history = Arc::new(Mutex::new(History::default()));
        let stop = Arc::new(AtomicBool::new(false));
        let watch = Stopwatch::start();
        let mut writers = JoinSet::new();
        for number in 0..REGISTERS {
            let records = Arc::clone(records);
            let history = Arc::clone(&history);
            let stop = Arc::clone(&stop);
            writers.spawn(async move {
                let key = format!("register/{number}");
                let mut value = 0;
                while !stop.load(Ordering::Relaxed) {
                    value += 1;
                    write(&records, &history, &key, value, watch).await;
                    tokio::time::sleep(PACE).await;
                }
            });
        }
        Self {
            history,
            stop,
            writers,
            watch,
        }
    }

    /// Returns the time since the start, on the clock of the history.
    pub(super) fn elapsed(&self) -> Duration {
        self.watch.elapsed()
    }

    /// Considers the registers in partitions for which `count` returns true. Returns how many of
    /// them have accepted no write that was sent at `since` or later, and their total number.
    pub(super) fn stalled_since(
        &self,
        since: Duration,
        count: impl Fn(u64) -> bool,
    ) -> (usize, usize) {
        let history = lock(&self.history);
        let ours = history.accepted.iter();
        let ours = ours.filter(|write| count(write.by.partition));
        let keys = ours.clone().map(|write| &write.key);
        let keys: BTreeSet<&String> = keys.collect();
        let later = ours.filter(|write| write.sent >= since);
        let later: BTreeSet<&String> = later.map(|write| &write.key).collect();
        (keys.len() - later.len(), keys.len())
    }

    /// Returns the number of accepted writes.
    pub(super) fn accepted(&self) -> usize {
        lock(&self.history).accepted.len()
    }

    /// Returns the last write error.
    pub(super) fn last_error(&self) -> String {
        let last = lock(&self.history).last_error.clone();
        last.unwrap_or_else(|| "no write failed".to_owned())
    }

    /// Waits for the running writes, stops the writers and returns the history.
    pub(super) async fn finish(&mut self) -> anyhow::Result<History> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.writers.join_next().await {
            if let Err(error) = ended {
                bail!("a writer exited unexpectedly: {error}");
            }
        }
        Ok(lock(&self.history).clone())
    }

    /// Returns the number of writes and the latency of the slowest one.
    pub(super) fn summary(&self) -> String {
        let history = lock(&self.history);
        let took = |accepted: &Accepted| accepted.acked.saturating_sub(accepted.sent);
        let slowest = history.accepted.iter().map(took).max().unwrap_or_default();
        format!(
            "{} accepted, {} unknown, slowest {}",
            history.accepted.len(),
            history.unknown.len(),
            human(slowest)
        )
    }
}

async fn write(
    records: &Records,
    history: &Mutex<History>,
    key: &str,
    value: u64,
    watch: Stopwatch,
) {
    let sent = watch.elapsed();
    let written = records
        .write(key, value.to_string().as_bytes(), WRITE_TIMEOUT)
        .await;
    let acked = watch.elapsed();
    let mut history = lock(history);
    match written {
        Ok(by) => history.accepted.push(Accepted {
            key: key.to_owned(),
            value,
            by,
            sent,
            acked,
        }),
        Err(error) => {
            history.unknown.push((key.to_owned(), value));
            history.last_error = Some(format!("{error:#}"));
        }
    }
}

fn lock(history: &Mutex<History>) -> std::sync::MutexGuard<'_, History> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Checks every rule for a history: each epoch of a partition has one primary, the tokens of a
/// partition never overlap, and versions rise in the order that clients saw.
pub(super) fn check(history: &History) -> anyhow::Result<()> {
    let mut partitions: BTreeMap<u64, Vec<&Accepted>> = BTreeMap::new();
    for accepted in &history.accepted {
        let partition = accepted.by.partition;
        partitions.entry(partition).or_default().push(accepted);
    }
    for (&partition, accepted) in &partitions {
        one_primary_an_epoch(accepted, |by| by.epoch)?;
        one_primary_an_epoch(accepted, |by| by.token)?;
        tokens_never_overlap(partition, accepted)?;
        versions_rise(accepted)?;
    }
    Ok(())
}

fn one_primary_an_epoch(
    accepted: &[&Accepted],
    epoch: impl Fn(&Acceptance) -> u64,
) -> anyhow::Result<()> {
    let mut primaries: BTreeMap<u64, &Accepted> = BTreeMap::new();
    for write in accepted {
        let first = *primaries.entry(epoch(&write.by)).or_insert(write);
        ensure!(
            first.by.node == write.by.node,
            "two nodes accepted writes to partition {} for the same epoch {}: {first:?} and \
             {write:?}",
            write.by.partition,
            epoch(&write.by)
        );
    }
    Ok(())
}

/// Checks the tokens of one partition with the simulator's checker: each expired before a later one
/// was held.
fn tokens_never_overlap(partition: u64, accepted: &[&Accepted]) -> anyhow::Result<()> {
    let mut by_token: BTreeMap<u64, Vec<&Accepted>> = BTreeMap::new();
    for &write in accepted {
        ensure!(
            write.by.token >= write.by.epoch,
            "a write was acknowledged under a token older than its own version: {write:?}"
        );
        by_token.entry(write.by.token).or_default().push(write);
    }
    let claims = claims(PartitionId(u32::try_from(partition)?), &by_token);
    owners::check_tokens(&claims).map_err(|violation| {
        let holders = by_token
            .iter()
            .map(|(token, writes)| (token, &writes[0].by.node));
        let holders = BTreeMap::from_iter(holders);
        anyhow!(
            "two tokens of partition {partition} overlapped: {violation}; nodes are numbered by \
             their token: {holders:?}"
        )
    })
}

/// Returns, for each token, the interval in which its writes prove that it was held.
fn claims(partition: PartitionId, by_token: &BTreeMap<u64, Vec<&Accepted>>) -> Vec<PrimaryClaim> {
    let mut until = Duration::ZERO;
    let claim = |(&token, writes): (&u64, &Vec<&Accepted>)| {
        let first_response = writes
            .iter()
            .map(|write| write.acked)
            .min()
            .unwrap_or_default();
        let last_request = writes
            .iter()
            .map(|write| write.sent)
            .max()
            .unwrap_or_default();
        // If all writes were concurrent, they prove only one instant between the last request and
        // the first response. The checker ignores empty claims, so the token gets a nanosecond, as
        // early as the previous token allows.
        let from = until.max(last_request).min(first_response);
        until = last_request.max(from + Duration::from_nanos(1));
        PrimaryClaim {
            // The checker lets the claims of one node overlap. Here no two tokens may overlap, so
            // each token gets a holder of its own.
            node: RaftId(token),
            partition,
            epoch: Epoch(token),
            from,
            until,
        }
    };
    by_token.iter().map(claim).collect()
}

/// Checks that a write has a higher version than every write that was accepted before it was sent.
/// Otherwise a deposed primary accepted it.
fn versions_rise(accepted: &[&Accepted]) -> anyhow::Result<()> {
    let version = |write: &Accepted| (write.by.epoch, write.by.seq);
    let mut by_sent = accepted.to_vec();
    by_sent.sort_by_key(|write| write.sent);
    let mut by_acked = accepted.to_vec();
    by_acked.sort_by_key(|write| write.acked);
    let mut acked = by_acked.into_iter().peekable();
    let mut highest: Option<&Accepted> = None;
    for write in by_sent {
        while let Some(before) = acked.next_if(|before| before.acked < write.sent) {
            if highest.is_none_or(|highest| version(before) > version(highest)) {
                highest = Some(before);
            }
        }
        if let Some(before) = highest {
            ensure!(
                version(before) < version(write),
                "the version of partition {} went back: first {before:?}, then {write:?}",
                write.by.partition
            );
        }
    }
    Ok(())
}

/// Checks that every register has the value of its last accepted write, or of a later write with an
/// unknown outcome.
pub(super) fn check_final(
    history: &History,
    found: &BTreeMap<String, Option<u64>>,
) -> anyhow::Result<()> {
    for (key, found) in found {
        let of_key = history.accepted.iter().filter(|write| write.key == *key);
        let Some(last) = of_key.max_by_key(|write| write.value) else {
            continue;
        };
        let is_unknown = |value| history.unknown.contains(&(key.clone(), value));
        let is_right = |value| value == last.value || (value > last.value && is_unknown(value));
        ensure!(
            found.is_some_and(is_right),
            "`{key}` has the value {found:?}, but the last accepted write was {last:?}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a write to register `k` in partition 7, with value, version, node and the times of
    /// request and answer.
    fn accepted(value: u64, epoch: u64, seq: u64, node: &str, at: (u64, u64)) -> Accepted {
        Accepted {
            key: "k".into(),
            value,
            by: Acceptance {
                node: node.into(),
                partition: 7,
                epoch,
                seq,
                token: epoch,
            },
            sent: Duration::from_millis(at.0),
            acked: Duration::from_millis(at.1),
        }
    }

    fn outcome(accepted: Vec<Accepted>) -> String {
        let history = History {
            accepted,
            ..History::default()
        };
        check(&history).map_or_else(|wrong| wrong.to_string(), |()| "right".into())
    }

    #[test]
    fn a_replaced_primary_that_accepts_a_write_is_found() {
        let first = accepted(1, 5, 9, "a", (0, 10));
        let after = accepted(2, 6, 1, "b", (20, 30));
        assert_eq!(outcome(vec![first.clone(), after.clone()]), "right");
        let late = accepted(3, 5, 10, "a", (40, 50));
        let wrong = outcome(vec![first.clone(), after.clone(), late]);
        assert!(wrong.starts_with("two tokens of partition 7"), "{wrong}");
        // This write was sent before the new primary had responded, so either order is correct.
        let concurrent = accepted(3, 5, 10, "a", (25, 50));
        assert_eq!(outcome(vec![first.clone(), after, concurrent]), "right");
        let twice = accepted(2, 5, 9, "a", (20, 30));
        assert!(outcome(vec![first, twice]).contains("went back"));
    }

    #[test]
    fn two_primaries_of_one_epoch_are_found() {
        let wrong = outcome(vec![
            accepted(1, 5, 1, "a", (0, 10)),
            accepted(2, 5, 2, "b", (5, 15)),
        ]);
        assert!(wrong.starts_with("two nodes accepted"), "{wrong}");
    }

    /// Returns `write` as if it was acknowledged under another token.
    fn under(token: u64, mut write: Accepted) -> Accepted {
        write.by.token = token;
        write
    }

    #[test]
    fn overlapping_tokens_are_found() {
        // The writes are to different registers, so their versions alone do not contradict each
        // other.
        let old = |seq, at| accepted(seq, 5, seq, "a", at);
        let new = |seq, at| accepted(seq, 6, seq, "b", at);
        let right = vec![old(1, (0, 10)), old(2, (20, 40)), new(1, (15, 30))];
        assert_eq!(
            outcome(right),
            "right",
            "the old token may have ended at 25"
        );
        let forged = vec![old(1, (0, 10)), new(1, (15, 30)), old(2, (31, 40))];
        let wrong = outcome(forged);
        assert!(
            wrong.starts_with("two tokens of partition 7 overlapped"),
            "{wrong}"
        );
        // The overlap is also found with another token between the two.
        let between = accepted(1, 7, 1, "c", (50, 60));
        let forged = vec![old(1, (0, 10)), between, new(1, (61, 70))];
        assert!(outcome(forged).starts_with("two tokens of partition 7"));
        // The overlap is also found if the versions alone are in order.
        let ahead = under(8, accepted(1, 5, 1, "a", (0, 10)));
        let forged = vec![ahead, accepted(2, 6, 1, "b", (20, 30))];
        assert!(outcome(forged).starts_with("two tokens of partition 7"));
    }

    #[test]
    fn overlaps_are_found_as_by_comparing_all_pairs_of_writes() {
        let mut outcomes = [0_u32; 2];
        for seed in 0..5_000 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let draw = |_| {
                // Requests are at even times and responses at odd ones, so that no request ties
                // with a response.
                let token = rng.u64(1..=4);
                let sent = 2 * rng.u64(..12);
                accepted(1, token, 1, "a", (sent, sent + 1 + 2 * rng.u64(..12)))
            };
            let writes: Vec<Accepted> = (0..2 + seed % 5).map(draw).collect();
            let is_late = |old: &Accepted| {
                writes
                    .iter()
                    .any(|new| old.by.token < new.by.token && new.acked < old.sent)
            };
            let expected = writes.iter().any(is_late);
            let found = tokens_never_overlap(7, &Vec::from_iter(&writes));
            assert_eq!(found.is_err(), expected, "seed {seed}: {found:?}");
            outcomes[usize::from(expected)] += 1;
        }
        assert!(outcomes.iter().all(|&count| count > 500), "{outcomes:?}");
    }

    #[test]
    fn a_write_acknowledged_under_the_token_of_its_successor_is_found() {
        let mine = under(6, accepted(1, 5, 1, "a", (0, 10)));
        assert_eq!(
            outcome(vec![mine.clone()]),
            "right",
            "the node kept the partition"
        );
        let theirs = accepted(2, 6, 1, "b", (20, 30));
        let wrong = outcome(vec![mine, theirs]);
        assert!(wrong.contains("for the same epoch 6"), "{wrong}");
        let older = under(4, accepted(1, 5, 1, "a", (0, 10)));
        assert!(outcome(vec![older]).contains("older than its own version"));
    }

    #[test]
    fn a_lost_write_is_found() {
        let mut history = History {
            accepted: vec![accepted(4, 5, 4, "a", (0, 10))],
            unknown: vec![("k".into(), 3), ("k".into(), 5)],
            last_error: None,
        };
        let outcome = |history: &History, value: Option<u64>| {
            check_final(history, &BTreeMap::from([("k".to_owned(), value)])).is_ok()
        };
        assert!(outcome(&history, Some(4)));
        assert!(outcome(&history, Some(5)), "the unknown write was applied");
        for wrong in [Some(3), Some(6), None] {
            assert!(!outcome(&history, wrong), "{wrong:?}");
        }
        history.accepted.clear();
        assert!(outcome(&history, None), "no write was accepted");
    }
}
