//! Rate limit on inbound TLS handshakes, so that unauthenticated callers cannot exhaust this node's
//! CPU.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::DropGuard;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::net::site;
use tokio::sync;
use tokio::time::{Instant, sleep};

/// Minimum interval between handshakes under sustained load. Each costs the server about 0.4 ms of
/// CPU time.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(2);

/// Burst allowance, as time at the sustained rate: 1,000 handshakes start at once, for example
/// after a restart.
const BURST: Duration = Duration::from_secs(2);

/// Maximum number of queued handshakes; the last one waits for a second. One source may fill at
/// most half of the queue.
const QUEUED_MAX: usize = 500;

/// Maximum number of exempt addresses.
const EXEMPT_MAX: usize = 4_096;

/// Paces handshakes from unknown addresses. Addresses at which a node of the cluster has
/// authenticated are exempt.
#[derive(Debug, Default)]
pub(crate) struct HandshakeLimiter {
    exempt: Mutex<BTreeSet<IpAddr>>,
    /// The number of queued handshakes per source, as `site` groups addresses.
    queued: Mutex<BTreeMap<IpAddr, usize>>,
    /// When the next handshake would start if all arrived at the sustained rate.
    next: sync::Mutex<Option<Instant>>,
}

impl HandshakeLimiter {
    /// Waits until a handshake with `address` may start.
    ///
    /// # Errors
    /// The queue is full.
    pub(crate) async fn acquire(&self, address: IpAddr) -> io::Result<()> {
        if lock(&self.exempt).contains(&address.to_canonical()) {
            return Ok(());
        }
        let _slot = self.enqueue(site(address))?;
        let mut next = self.next.lock().await;
        let now = clock::now();
        let due = next.map_or(now, |next| next.max(now));
        let delay = due.duration_since(now).saturating_sub(BURST);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        *next = Some(due + HANDSHAKE_INTERVAL);
        Ok(())
    }

    /// Takes a slot in the queue, until the guard is dropped.
    fn enqueue(&self, site: IpAddr) -> io::Result<DropGuard<IpAddr, impl FnOnce(IpAddr)>> {
        let mut queued = lock(&self.queued);
        let all: usize = queued.values().sum();
        let here = queued.get(&site).copied().unwrap_or_default();
        if all >= QUEUED_MAX || here >= QUEUED_MAX / 2 {
            return Err(io::Error::other("too many TLS handshakes are queued"));
        }
        queued.insert(site, here + 1);
        drop(queued);
        Ok(DropGuard::new(site, |site| {
            if let Entry::Occupied(mut here) = lock(&self.queued).entry(site) {
                *here.get_mut() -= 1;
                if *here.get() == 0 {
                    here.remove();
                }
            }
        }))
    }

    /// Exempts `address`, which a node of the cluster uses.
    pub(crate) fn exempt(&self, address: IpAddr) {
        let mut exempt = lock(&self.exempt);
        if exempt.len() >= EXEMPT_MAX {
            // Members connect often, so the set soon refills.
            exempt.clear();
        }
        exempt.insert(address.to_canonical());
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures_util::future::{join, join_all};

    use super::*;

    const UNKNOWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
    const OTHER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 8));
    const MEMBER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));

    #[tokio::test(start_paused = true)]
    async fn a_flood_from_unknown_addresses_is_delayed_or_rejected_but_members_are_exempt() {
        let limiter = HandshakeLimiter::default();
        let begun = clock::now();
        for _ in 0..1_000 {
            limiter.acquire(UNKNOWN).await.unwrap();
        }
        assert_eq!(begun.elapsed(), Duration::ZERO);

        let flood = (0..3_000).map(|_| limiter.acquire(UNKNOWN));
        let others = (0..3_000).map(|_| limiter.acquire(OTHER));
        let (flood, others) = join(join_all(flood), join_all(others)).await;
        let admitted =
            |flood: &[io::Result<()>]| flood.iter().filter(|result| result.is_ok()).count();
        // The first handshake need not wait.
        assert_eq!(admitted(&flood), 1 + QUEUED_MAX / 2);
        assert_eq!(admitted(&others), QUEUED_MAX / 2);
        // Timers have a resolution of 1 ms.
        let took = begun.elapsed();
        let expected = Duration::from_millis(950)..Duration::from_millis(1_050);
        assert!(expected.contains(&took), "{took:?}");

        assert!(limiter.acquire(MEMBER).await.is_ok());
        let now = clock::now();
        limiter.exempt("::ffff:10.0.0.1".parse().unwrap());
        for _ in 0..2_000 {
            limiter.acquire(MEMBER).await.unwrap();
        }
        assert_eq!(now.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_handshake_does_not_delay_the_next_one() {
        let limiter = HandshakeLimiter::default();
        for _ in 0..1_010 {
            limiter.acquire(UNKNOWN).await.unwrap();
        }
        let begun = clock::now();
        for _ in 0..100 {
            let leaves = tokio::time::timeout(Duration::ZERO, limiter.acquire(UNKNOWN));
            assert!(leaves.await.is_err());
        }
        limiter.acquire(UNKNOWN).await.unwrap();
        assert!(begun.elapsed() < Duration::from_millis(5));
    }
}
