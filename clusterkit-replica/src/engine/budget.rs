//! [`WriteBudget`]: limits the bytes of the operations in flight on one node.
//!
//! An operation stays in flight until all in-sync replicas have it. Partitions that wait for an
//! unresponsive peer use a second budget, so that such a peer cannot exhaust the budget of the
//! other partitions. `lag` moves partitions between the two budgets.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::machine::operation::Encoded;
use crate::protocol::log::Entry;

/// One permit for each byte.
#[derive(Debug)]
pub(super) struct WriteBudget(Arc<Semaphore>);

impl WriteBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Returns a permit for `bytes` if one is available at once. Reuses `offered` if that permit
    /// belongs to this budget.
    pub(super) fn try_acquire(
        &self,
        bytes: usize,
        offered: Option<OwnedSemaphorePermit>,
    ) -> Option<OwnedSemaphorePermit> {
        let offered = offered.filter(|permit| self.owns(permit));
        offered.or_else(|| self.try_acquire_bytes(bytes.try_into().ok()?))
    }

    /// Waits for a permit for `bytes`.
    pub(super) async fn acquire(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0)
            .acquire_many_owned(bytes.try_into().ok()?)
            .await
            .ok()
    }

    /// Replaces a `permit` of another budget with a permit of this budget, if this budget has
    /// enough left. Returns the former permit.
    pub(super) fn adopt(&self, permit: &mut OwnedSemaphorePermit) -> Option<OwnedSemaphorePermit> {
        if self.owns(permit) {
            return None;
        }
        let own = self.try_acquire_bytes(u32::try_from(permit.num_permits()).ok()?)?;
        Some(std::mem::replace(permit, own))
    }

    fn owns(&self, permit: &OwnedSemaphorePermit) -> bool {
        Arc::ptr_eq(permit.semaphore(), &self.0)
    }

    fn try_acquire_bytes(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).try_acquire_many_owned(bytes).ok()
    }
}

/// Returns the number of bytes that `op` is charged against the budget.
pub(super) fn cost(op: &Encoded) -> usize {
    size_of::<Entry>() + op.bytes.len()
}
