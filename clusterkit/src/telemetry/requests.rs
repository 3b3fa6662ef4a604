//! [`Requests`]: the counts of failed and of waiting requests, which `node/requests.rs` keeps up to
//! date.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub(crate) struct Requests {
    failed: AtomicU64,
    waiting: Mutex<BTreeMap<IpAddr, usize>>,
}

impl Requests {
    pub(crate) fn count_failure(&self) {
        self.failed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how many requests have failed because of the cluster.
    pub(crate) fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    /// Returns how many requests of each client's address are waiting.
    pub(crate) fn waiting(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
