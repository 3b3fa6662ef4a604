//! Connection slots: which new connection gets one, and which idle connection is evicted for it.
//!
//! Idle connections cannot keep other callers out, and busy connections cannot keep peers and
//! probes out. A connection that gets no ordinary slot gets a reserved slot, on which `service.rs`
//! refuses clients at once.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::service::Service;
use super::usage::Usage;
use crate::limit::ProcessLimit;

/// How long a new connection waits for another one to close.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(20);

/// One in this many ordinary slots is granted only for a short time.
const BRIEF_SHARE: usize = 16;

/// How many idle connections are evicted when the process is out of file descriptors.
const SHED: usize = 16;

/// The slots of one server.
pub(crate) struct Slots {
    service: Service,
    ordinary: Pool,
    reserved: Pool,
}

/// The slot of one connection.
pub(crate) struct Slot {
    pub(crate) usage: Usage,
    /// How long the connection may keep the slot; `None` for no limit.
    pub(crate) lifetime: Option<Duration>,
    /// Dropping it frees the slot.
    pub(crate) permit: OwnedSemaphorePermit,
}

struct Pool {
    size: usize,
    free: Arc<Semaphore>,
    usages: Vec<Usage>,
}

impl Slots {
    pub(crate) fn new(service: Service) -> Self {
        Self {
            ordinary: Pool::new(service.limits().connections),
            reserved: Pool::new(service.limits().reserved_connections),
            service,
        }
    }

    /// Returns a slot for a new connection from `site`, if there is one.
    pub(crate) async fn acquire(&mut self, site: IpAddr) -> Option<Slot> {
        let size = self.ordinary.size;
        let free = self.ordinary.free.available_permits();
        if let Some(permit) = self.ordinary.acquire_fairly(site).await {
            let usage = self.ordinary.track(self.service.usage(site, false));
            let lifetime = if free <= size / BRIEF_SHARE {
                Some(self.service.limits().brief_timeout)
            } else {
                None
            };
            return Some(Slot {
                usage,
                lifetime,
                permit,
            });
        }
        ProcessLimit::CONNECTIONS.report(format_args!(
            "refusing clients at the connection limit of {size}, which is at most a quarter of \
             the open-file limit (ulimit -n); one address gets half of it"
        ));
        let permit = self.reserved.acquire_after_wait().await?;
        let usage = self.reserved.track(self.service.usage(site, true));
        Some(Slot {
            usage,
            lifetime: None,
            permit,
        })
    }

    /// Evicts some idle connections, to free their file descriptors.
    pub(crate) fn shed(&self) {
        for _ in 0..SHED {
            Usage::evict_one(self.ordinary.usages.iter());
        }
    }
}

impl Pool {
    fn new(size: usize) -> Self {
        Self {
            size,
            free: Arc::new(Semaphore::new(size)),
            usages: Vec::new(),
        }
    }

    /// Acquires a slot. One site gets about half of them.
    async fn acquire_fairly(&self, site: IpAddr) -> Option<OwnedSemaphorePermit> {
        let free = self.free.available_permits();
        let half = self.size / 2;
        let here = || self.usages.iter().filter(|usage| usage.is_from(site));
        let has_room = if free < half && here().count() >= half {
            Usage::evict_one(here())
        } else {
            free > 0 || Usage::evict_one(self.usages.iter())
        };
        // Wait only if a slot is or will become free. A futile wait would delay all connections in
        // the listen backlog.
        if has_room { self.wait().await } else { None }
    }

    /// Acquires a slot, and evicts connections only if no slot becomes free during a short wait.
    /// This gives a new connection time to send its request.
    async fn acquire_after_wait(&self) -> Option<OwnedSemaphorePermit> {
        if self.size == 0 {
            return None;
        }
        if let Some(permit) = self.wait().await {
            return Some(permit);
        }
        let mut has_evicted = false;
        for usage in self
            .usages
            .iter()
            .filter(|usage| usage.is_open() && usage.is_idle() && !usage.is_peer())
        {
            usage.end();
            has_evicted = true;
        }
        if has_evicted || Usage::evict_one(self.usages.iter()) {
            self.wait().await
        } else {
            None
        }
    }

    async fn wait(&self) -> Option<OwnedSemaphorePermit> {
        let acquired = timeout(CLOSE_TIMEOUT, Arc::clone(&self.free).acquire_owned());
        acquired.await.ok()?.ok()
    }

    fn track(&mut self, usage: Usage) -> Usage {
        if self.usages.len() == self.usages.capacity() {
            self.usages.retain(Usage::is_open);
        }
        self.usages.push(usage.clone());
        usage
    }
}
