//! The calls after the cluster has recovered: every partition must take writes, and counters, feed
//! and timers must reach their final state.

use std::collections::BTreeMap;

use clusterkit_core::id::PartitionId;
use clusterkit_http::client::HttpRequest;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::{Cause, Verdict};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::checks::Increment;
use super::{ATTEMPT_LIMIT, CATCH_UP_MAX, COUNTERS, Caller, REST};

/// The checks that compare the final state with the history.
const FINAL_STATE: &[Checker] = &[
    Checker::FinalCounters,
    Checker::FeedCatchesUp,
    Checker::TimersFire,
];

impl Caller<'_> {
    pub(super) async fn finish(&self, is_restored: bool) -> Verdict {
        let topology = self.client.topology();
        let skip_rest = |cause: Cause| {
            cause.skips(FINAL_STATE);
            Checker::LockWaiters.skip(cause);
            Ok(())
        };
        // A partition without replicas is placed only when a node takes data.
        let has_room = topology.nodes().iter().any(|node| node.takes_data());
        let (placed, unplaced): (Vec<_>, Vec<_>) = topology
            .partitions()
            .partition(|&partition| has_room || topology.members(partition).next().is_some());
        let probes = placed.into_iter().map(|partition| self.probe(partition));
        Verdict::from_iter(join_all(probes).await)?;
        if !unplaced.is_empty() {
            Checker::WritesResume.skip(Cause::TooFewNodes);
            return skip_rest(Cause::TooFewNodes);
        }
        if is_restored {
            Cause::Restore.skips(FINAL_STATE);
        } else {
            let totals = self.complete_increments().await?;
            self.services.seen().check_totals(self.me, &totals)?;
            self.await_feed(&totals).await?;
        }
        Box::pin(self.check_waiters(is_restored)).await
    }

    /// Returns a key of `partition` that begins with `prefix`.
    pub(super) fn key_in(&self, partition: PartitionId, prefix: &str) -> String {
        let mut keys = (0..u32::MAX).map(|number| format!("{prefix}-{number}"));
        keys.find(|key| self.me.partition(key) == partition)
            .expect("invariant: the hash reaches every partition")
    }

    /// Checks that `partition` takes a write within the deadline of one call.
    async fn probe(&self, partition: PartitionId) -> Verdict {
        Checker::WritesResume.ran();
        let key = self.key_in(partition, "probe");
        let request = HttpRequest::post(format!("/kv/set?key={key}")).body("0");
        let call = self.client.call(key.as_bytes()).idempotent(true);
        match call
            .send_http(&self.http, request.timeout(ATTEMPT_LIMIT))
            .await
        {
            Ok(response) if response.is_success() => Ok(()),
            refusal => Err((
                Checker::WritesResume.name(),
                format!("partition {partition} takes no write after the recovery: {refusal:?}"),
            )),
        }
    }

    /// Repeats the increments that have no response yet. Returns the number of request ids of each
    /// counter.
    async fn complete_increments(
        &self,
    ) -> Result<BTreeMap<&'static str, u64>, (&'static str, String)> {
        // The responses to these additional increments show the final values.
        for key in COUNTERS {
            let answers = Vec::new();
            let increment = Increment { key, answers };
            self.services.seen().increments.push(increment);
        }
        let mut totals = BTreeMap::new();
        let count = self.services.seen().increments.len();
        for number in 0..count {
            let key = self.services.seen().increments[number].key;
            let is_open = || self.services.seen().increments[number].answers.is_empty();
            if is_open() {
                self.increment(number).await;
            }
            if is_open() {
                let detail = format!("increment {number} of `{key}` fails after the recovery");
                return Err((Checker::WritesResume.name(), detail));
            }
            *totals.entry(key).or_insert(0) += 1;
        }
        Ok(totals)
    }

    /// Follows the feed until it shows the counters at `totals`, and the end of every timer.
    async fn await_feed(&self, totals: &BTreeMap<&str, u64>) -> Verdict {
        let until = self.me.true_time() + CATCH_UP_MAX;
        for node in 0.. {
            let _ = timeout(ATTEMPT_LIMIT, self.follow(0, node)).await;
            let unfinished = self
                .services
                .seen()
                .subscription(0)
                .unfinished(self.me, totals);
            match unfinished {
                Some(trouble) if self.me.true_time() >= until => return Err(trouble),
                Some(_) => sleep(REST).await,
                None => break,
            }
        }
        Ok(())
    }
}
