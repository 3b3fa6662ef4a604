//! The body budget: limits the total memory of all request bodies.
//!
//! A body is charged from its first large chunk until its request has been handled. One address
//! gets at most half of the budget, so that it cannot starve the others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use clusterkit_base::net::site;

/// Smaller bodies are not charged, so heartbeats and probes still pass when the budget is
/// exhausted.
pub const EXEMPT_BODY_BYTES: usize = 16 << 10;

/// The memory for the bodies of all requests.
#[derive(Debug)]
pub(super) struct Budget {
    limit: usize,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    total: usize,
    by_address: BTreeMap<IpAddr, usize>,
}

/// The part of the budget that one body uses. Dropping the share returns it to the budget.
#[derive(Debug)]
pub(super) struct Share<'a> {
    budget: &'a Budget,
    address: IpAddr,
    bytes: usize,
}

impl Budget {
    pub(super) fn new(limit: usize) -> Self {
        let used = Mutex::default();
        Self { limit, used }
    }

    /// Returns an initially empty share for a body that comes from `address`.
    pub(super) fn share(&self, address: IpAddr) -> Share<'_> {
        Share {
            budget: self,
            address: site(address),
            bytes: 0,
        }
    }

    fn change(&self, change: impl FnOnce(&mut Used) -> bool) -> bool {
        let mut used = self.used.lock().unwrap_or_else(PoisonError::into_inner);
        let is_changed = change(&mut used);
        debug_assert_eq!(used.total, used.by_address.values().sum::<usize>());
        debug_assert!(
            used.total <= self.limit || used.by_address.len() == 1,
            "only a body that is alone exceeds the budget"
        );
        is_changed
    }
}

impl Share<'_> {
    /// Grows the share to `bytes`. Returns whether the budget allows that. A body always fits if no
    /// other body uses the budget.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        if bytes <= EXEMPT_BODY_BYTES.max(self.bytes) {
            return true;
        }
        let more = bytes - self.bytes;
        let limit = self.budget.limit;
        let fits = self.budget.change(|used| {
            let here = used.by_address.entry(self.address).or_default();
            debug_assert!(self.bytes <= *here && *here <= used.total);
            let is_alone = used.total == self.bytes;
            let fits = is_alone || (used.total + more <= limit && *here + more <= limit / 2);
            if fits {
                *here += more;
                used.total += more;
            } else if *here == 0 {
                used.by_address.remove(&self.address);
            }
            fits
        });
        if fits {
            self.bytes = bytes;
        }
        fits
    }

    /// Shrinks the share to `bytes`, and returns the rest to the budget.
    pub(super) fn shrink(&mut self, bytes: usize) {
        let kept = if bytes <= EXEMPT_BODY_BYTES { 0 } else { bytes };
        let Some(freed @ 1..) = self.bytes.checked_sub(kept) else {
            return;
        };
        self.bytes = kept;
        self.budget.change(|used| {
            used.total -= freed;
            let here = used.by_address.entry(self.address).or_default();
            *here -= freed;
            if *here == 0 {
                used.by_address.remove(&self.address);
            }
            true
        });
    }
}

impl Drop for Share<'_> {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_use_up_the_budget() {
        let budget = Budget::new(1 << 20);
        let [client, member] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut large = budget.share(client);
        assert!(large.grow(4 << 20), "a body that is alone");
        drop(large);
        let mut held: Vec<_> = (0..8).map(|_| budget.share(client)).collect();
        let grown = held
            .iter_mut()
            .filter_map(|share| share.grow(100 << 10).then_some(()));
        assert_eq!(grown.count(), 5);
        assert!(budget.share(client).grow(EXEMPT_BODY_BYTES));
        assert!(budget.share(member).grow(500 << 10));
        assert!(!budget.share(member).grow(600 << 10));
        drop(held);
        assert_eq!(budget.used.lock().unwrap().total, 0);
        assert!(budget.used.lock().unwrap().by_address.is_empty());
    }
}
