//! Checks after the last fault that the lock of a dead holder expires, and that the waiters get the
//! lock in order and with few log entries.

use std::time::Duration;

use clusterkit_http::client::HttpRequest;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::Verdict;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::checks::{Position, position};
use super::{CATCH_UP_MAX, COUNTERS, Caller, LOCK_TTL};

const WAITERS: u32 = 6;

/// The time between the arrivals of two waiters. The first waiters have to repeat their request
/// before the lock is free.
const SPACING: Duration = Duration::from_millis(400);

/// The log entries that one waiter may cause: the grant, its repetition after a long wait, and the
/// release.
const ENTRIES_PER_GRANT: u64 = 3;

/// The maximum number of rounds. A handover by the balancer may disturb a round, which is then
/// repeated.
const ROUNDS: u32 = 3;

struct Round {
    verdict: Verdict,
    /// Whether the primary changed during the round. The queue of waiters is in the primary's
    /// memory, so a new primary has another order.
    has_new_primary: bool,
}

impl Caller<'_> {
    pub(super) async fn check_waiters(&self, is_restored: bool) -> Verdict {
        Checker::LockWaiters.ran();
        let partition = self.me.partition(COUNTERS[0]);
        let may_wait = is_restored || self.me.may_have_lost_data();
        let mut verdict = Ok(());
        for round in 0..ROUNDS {
            let name = self.key_in(partition, &format!("s-queue{round}"));
            let Some(round) = self.run_waiters(&name, may_wait).await else {
                let detail = format!("a write to `{name}` fails after the recovery");
                return Err((Checker::WritesResume.name(), detail));
            };
            verdict = round.verdict;
            if verdict.is_ok() || !round.has_new_primary {
                break;
            }
        }
        verdict
    }

    /// Returns `None` if a write has failed.
    async fn run_waiters(&self, name: &str, may_wait: bool) -> Option<Round> {
        let ttl_ms = (SPACING * WAITERS).as_millis();
        let abandon = format!("/locks/acquire?name={name}&holder=dead&ttl_ms={ttl_ms}");
        let abandon = || self.write(name, HttpRequest::post(abandon.as_str()));
        if abandon().await.is_none() {
            // After a restore or a loss, grants wait for the lock grace.
            may_wait.then(|| sleep(LOCK_TTL))?.await;
            abandon().await?;
        }
        let (_, first_epoch, before) = self.append(name).await?;
        let tokens = join_all((0..WAITERS).map(async |number| {
            sleep(SPACING * number).await;
            // The time to live is so long that no renewal is due before the release.
            let lock = self.client.lock(name).ttl(LOCK_TTL * 5).wait(CATCH_UP_MAX);
            let guard = lock.acquire(&self.http).await.ok()?;
            let token = guard.token();
            guard.release().await;
            Some(token)
        }))
        .await;
        let (_, last_epoch, after) = self.append(name).await?;
        // The entries for the expiry of the dead holder's lock and for the write above are not
        // counted.
        let entries = after.saturating_sub(before + 2);
        let verdict = if tokens.contains(&None) {
            Err("lock-never-ends")
        } else if !tokens.is_sorted() {
            Err("waiter-overtakes")
        } else if entries > ENTRIES_PER_GRANT * u64::from(WAITERS) {
            Err("waiters-stampede")
        } else {
            Ok(())
        };
        let detail = format!("the waiters got {tokens:?} in {entries} entries");
        Some(Round {
            verdict: verdict.map_err(|rule| (rule, detail)),
            has_new_primary: first_epoch != last_epoch,
        })
    }

    /// Appends an entry to the partition of `key`, and returns its position.
    async fn append(&self, key: &str) -> Option<Position> {
        let request = HttpRequest::post(format!("/kv/set?key={key}")).body("0");
        position(&self.write(key, request).await?)
    }
}
