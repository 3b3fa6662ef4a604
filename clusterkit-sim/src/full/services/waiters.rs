//! Checks after the last fault that the lock of a dead holder ends, and that its waiters get it in order and cheaply.

use std::time::Duration;

use clusterkit_http::client::HttpRequest;
use futures_util::future::join_all;
use tokio::time::sleep;

use super::checks::{Verdict, position};
use super::{CATCH_UP_MAX, COUNTERS, Caller, LOCK_TTL};

const WAITERS: u32 = 6;

/// The time between the arrivals of two waiters. The first ones repeat their request before the lock is free.
const SPACING: Duration = Duration::from_millis(400);

/// The grant, its repetition after a long wait, and the release.
const ENTRIES_PER_GRANT: u64 = 3;

/// A handover by the balancer may disturb a round.
const ROUNDS: u32 = 3;

impl Caller<'_> {
    pub(super) async fn check_waiters(&self) -> Verdict {
        let mut failures = Vec::new();
        for round in 0..ROUNDS {
            match self.run_waiters(round).await {
                Some(Ok(())) => return Ok(()),
                Some(Err(failure)) => failures.push(failure),
                None => {}
            }
        }
        if failures.len() == ROUNDS as usize {
            return Err(failures.swap_remove(0));
        }
        let check = format_args!("the waiters of a lock: its partition takes no writes");
        self.me.observer().skipped(check);
        Ok(())
    }

    /// Returns `None` if a write has failed.
    async fn run_waiters(&self, round: u32) -> Option<Verdict> {
        // Each round has a lock of its own, in a partition that is known to take writes.
        let topology = self.client.topology();
        let partition = |key: &str| topology.partition(key.as_bytes());
        let mut names = (0..u32::MAX).map(|number| format!("s-queue{round}-{number}"));
        let name = names.find(|name| partition(name) == partition(COUNTERS[0]))?;
        let ttl_ms = (SPACING * WAITERS).as_millis();
        let abandon = format!("/locks/acquire?name={name}&holder=dead&ttl_ms={ttl_ms}");
        self.write(&name, HttpRequest::post(abandon)).await?;
        let before = self.last_seq(&name).await?;
        let tokens = join_all((0..WAITERS).map(async |number| {
            sleep(SPACING * number).await;
            // So long that no renewal is due before the release.
            let lock = self.client.lock(&name).ttl(LOCK_TTL * 5).wait(CATCH_UP_MAX);
            let guard = lock.acquire(&self.http).await.ok()?;
            let token = guard.token();
            guard.release().await;
            Some(token)
        }))
        .await;
        // Without the expiry and this write.
        let entries = self.last_seq(&name).await?.saturating_sub(before + 2);
        let rule = if tokens.contains(&None) {
            "lock-never-ends"
        } else if !tokens.is_sorted() {
            "waiter-overtakes"
        } else if entries > ENTRIES_PER_GRANT * u64::from(WAITERS) {
            "waiters-stampede"
        } else {
            return Some(Ok(()));
        };
        Some(Err((
            rule,
            format!("the waiters got {tokens:?} in {entries} entries"),
        )))
    }

    /// Appends an entry to the partition of `key`, and returns its sequence number.
    async fn last_seq(&self, key: &str) -> Option<u64> {
        let request = HttpRequest::post(format!("/kv/set?key={key}")).body("0");
        Some(position(&self.write(key, request).await?)?.2)
    }
}
