//! Decides what happens to a follower whose results differ from its primary's (`protocol::checks`),
//! by comparing their states.
//!
//! - If the states are equal, or cannot be compared, the trigger of the mismatch counts as harmless
//!   on this node. Further mismatches with that trigger keep no replica from serving, and are
//!   compared at the pace of a background task.
//! - If the states differ, the follower halts and raises an alarm. `replication::halts` gives it
//!   the primary's state, and `refusals` stops a call that keeps causing such a divergence.

use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit::internal::LocalFinding;
use clusterkit_core::planted;
use clusterkit_http::api::{Problem, ProblemCode};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::transfers::Verdict;
use super::{Backups, Request, Response, try_again, unexpected};
use crate::machine::divergence::OpName;
use crate::protocol::checks::Mismatch;
use crate::protocol::condition::Flaw;

/// How many suspects are compared at the same time.
const VERDICTS_MAX: usize = 8;

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// After a comparison for a harmless trigger, a node pauses for this multiple of the comparison's
/// duration, within the limits in `REST`.
const REST_FACTOR: u32 = 50;
const REST: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(600));

const CAUSES: &str = "`apply` may iterate over a `HashMap` or a `HashSet`, read a clock, draw a \
                      random number, or have changed without a new `VERSION`";

impl Backups {
    pub(crate) async fn decide_suspects(self: Arc<Self>) {
        let suspected = &self.partitions.suspected;
        loop {
            suspected.filled().await;
            let deciding = suspected
                .take(VERDICTS_MAX)
                .into_iter()
                .map(async |partition| {
                    // Another verdict may have shown that the trigger of this replica's mismatch is
                    // harmless.
                    let is_suspect = self
                        .partitions
                        .update(partition, |local| local.condition().has(Flaw::Suspect));
                    is_suspect != Some(true) || self.decide(partition).await
                });
            if join_all(deciding).await.contains(&false) {
                sleep(RETRY_BACKOFF).await;
            }
        }
    }

    pub(crate) async fn decide_doubts(self: Arc<Self>) {
        loop {
            self.partitions.doubted.filled().await;
            let begun = self.host.now();
            let mut is_decided = true;
            for partition in self.partitions.doubted.take(1) {
                is_decided = self.decide(partition).await;
            }
            let worked = self.host.now().saturating_since(begun);
            // Do not multiply the duration of a failed attempt, because it may have waited for a
            // timeout.
            let factor = if is_decided { REST_FACTOR } else { 1 };
            sleep((worked * factor).clamp(REST.0, REST.1)).await;
        }
    }

    /// Gets a verdict for the mismatches of `partition`. Returns false if the attempt must be
    /// repeated.
    async fn decide(&self, partition: PartitionId) -> bool {
        let found = self.partitions.peek(partition, |local| {
            // A halted replica applies nothing, and its snapshot ends the suspicion.
            if local.condition().is_halted() || !local.replica.is_assigned() {
                local.replica.settle_mismatches(u64::MAX);
            }
            (local.replica.mismatches().to_vec(), local.replica.applied())
        });
        let Some((mismatches, applied)) = found.filter(|found| !found.0.is_empty()) else {
            return true;
        };
        let divergence = &self.machine.divergence;
        let mut unproven = mismatches
            .iter()
            .filter(|mismatch| !divergence.is_harmless(mismatch.trigger));
        let suspect = *unproven.next().unwrap_or(&mismatches[0]);
        let requested = self.request_verdict(partition, suspect).await;
        // Run this update even after an error, because the update queues the replica again.
        let is_current = self.partitions.update(partition, |local| {
            let Ok((verdict, _)) = &requested else {
                return false;
            };
            let mut current = local.replica.mismatches().iter();
            if !current.any(|mismatch| mismatch.first == suspect.first) {
                return false;
            }
            if verdict.differs {
                divergence.set_harmless(suspect.trigger, false);
                self.machine.halts.halt_diverged(partition, suspect.first);
                local.replica.settle_mismatches(u64::MAX);
                self.raise_divergence(partition, suspect, verdict);
            } else {
                for mismatch in &mismatches {
                    divergence.set_harmless(mismatch.trigger, true);
                }
                local.replica.settle_mismatches(applied.seq);
            }
            true
        });
        match requested {
            Ok((verdict, primary)) if verdict.differs && is_current == Some(true) => {
                divergence.hash_eagerly();
                if let Some(kind) = suspect.trigger.kind()
                    && suspect.is_cause
                    && divergence.strike(kind)
                {
                    let reason = format!(
                        "{} is refused, because it makes replicas differ, last in partition \
                         {partition} at {}; {CAUSES}",
                        self.describe_cause(suspect, &verdict),
                        suspect.first
                    );
                    self.refuse(self.machine.name_of(kind), reason, (primary, verdict.build))
                        .await;
                }
                true
            }
            Ok(_) => true,
            Err(problem) => {
                tracing::debug!(%partition, problem.message, "no verdict yet");
                false
            }
        }
    }

    /// Returns the verdict of the primary, and the primary's id.
    async fn request_verdict(
        &self,
        partition: PartitionId,
        suspect: Mismatch,
    ) -> Result<(Verdict, RaftId), Problem> {
        let me = self.host.view().me();
        let primary = self
            .host
            .primary(partition)
            .filter(|primary| Some(*primary) != me);
        let primary = primary.ok_or_else(|| try_again(partition, "it has no other primary"))?;
        let transfer =
            xxhash_rust::xxh3::xxh3_64(format!("{me:?} {:?}", self.host.now()).as_bytes());
        let requesting = async {
            loop {
                let operation = suspect
                    .trigger
                    .kind()
                    .map(|kind| self.machine.name_of(kind));
                let request = Request::Verdict {
                    transfer,
                    operation,
                };
                match self
                    .send_backup_request(primary, partition, request)
                    .await?
                {
                    Response::Verdict(None) => {}
                    Response::Verdict(Some(verdict)) => return Ok((verdict, primary)),
                    other => return Err(unexpected(&other)),
                }
            }
        };
        // A request to a paused primary would only end with its timeout.
        let replaced = self.host.wait_until(|view| {
            view.partition(partition)
                .is_none_or(|record| record.primary() != Some(primary))
        });
        tokio::select! {
            biased;
            verdict = requesting => verdict,
            () = replaced => Err(try_again(partition, "it has another primary")),
        }
    }

    /// Starts to compare this primary with `follower`, unless that is already running, and waits
    /// briefly for the result.
    pub(super) async fn verdict(
        self: &Arc<Self>,
        follower: RaftId,
        partition: PartitionId,
        transfer: u64,
        operation: Option<OpName>,
    ) -> Result<Option<Verdict>, Problem> {
        let backups = Arc::clone(self);
        let comparing = async move {
            let differs = match backups
                .compare_replicas(partition, transfer, Some(follower))
                .await
            {
                Ok(comparison) => match &comparison.replicas[..] {
                    [own, other] => {
                        own.digest.is_some() && other.digest.is_some() && own.digest != other.digest
                    }
                    _ => false,
                },
                // The status warns that the data cannot be compared.
                Err(problem) if problem.code == ProblemCode::Rejected => false,
                Err(problem) => return Err(problem),
            };
            planted!(VerdictIsAlwaysEqual => let differs = false);
            planted!(TriggerIsVerdict => let differs = true);
            let machine = &backups.machine;
            if differs {
                machine.divergence.hash_eagerly();
            }
            let kind = operation.and_then(|operation| machine.kind_named(&operation));
            Ok(Verdict {
                differs,
                call: kind
                    .and_then(|kind| machine.divergence.call(kind))
                    .map(String::from),
                build: backups.build.clone(),
            })
        };
        self.poll_job(&self.verdicts, partition, transfer, comparing)
            .await
    }

    fn describe_cause(&self, suspect: Mismatch, verdict: &Verdict) -> String {
        let operation = suspect
            .trigger
            .kind()
            .map(|kind| self.machine.name_of(kind));
        match (&verdict.call, operation) {
            (Some(call), _) => format!("the call `{call}`"),
            (
                _,
                Some(OpName {
                    variant: Some(variant),
                    ..
                }),
            ) => format!("the operation `{variant}`"),
            (_, Some(OpName { state, .. })) => format!("an operation of the state `{state}`"),
            (_, None) => String::from("the scrub"),
        }
    }

    fn raise_divergence(&self, partition: PartitionId, suspect: Mismatch, verdict: &Verdict) {
        let text = format!(
            "{} differs from its primary in partition {partition}, {} {} at {}, and takes the \
             primary's state; {CAUSES}",
            self.host.node().node_id(),
            if suspect.is_cause {
                "after"
            } else {
                "as noticed by"
            },
            self.describe_cause(suspect, verdict),
            suspect.first
        );
        tracing::error!("{text}");
        let alarm = LocalFinding::alarm(AlarmKind::Divergence, text, 1);
        self.host.handle().report("verdict", [alarm]);
    }
}
