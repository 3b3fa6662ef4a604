//! [`WriteBudget`]: limits the bytes of the operations in flight on one node.
//!
//! An operation stays in flight until all in-sync replicas have it. So that an unresponsive peer cannot exhaust the
//! budget of other partitions, those that wait for one use a second budget. `lag` moves them between the two.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::protocol::log::Entry;

/// One permit for each byte.
#[derive(Debug)]
pub(super) struct WriteBudget(Arc<Semaphore>);

impl WriteBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes)))
    }

    /// Returns a permit for `op` if there is one at once: `offered`, if it belongs to this budget.
    pub(super) fn try_acquire(
        &self,
        op: &Bytes,
        offered: Option<OwnedSemaphorePermit>,
    ) -> Option<OwnedSemaphorePermit> {
        let offered = offered.filter(|it| self.owns(it));
        offered.or_else(|| self.try_acquire_bytes(cost(op)))
    }

    /// Waits for a permit for `op`.
    pub(super) async fn acquire(&self, op: &Bytes) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0).acquire_many_owned(cost(op)).await.ok()
    }

    /// Replaces a `permit` of another budget by one of this budget, if it has enough left. Returns the former permit.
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

fn cost(op: &Bytes) -> u32 {
    u32::try_from(size_of::<Entry>() + op.len()).unwrap_or(u32::MAX)
}
