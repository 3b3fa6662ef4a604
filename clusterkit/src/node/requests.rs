//! Tracks the requests of clients. Failed requests are reported in the status. Waiting requests are
//! limited, so that they leave connection slots for other requests.

use std::borrow::Cow;
use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use clusterkit_base::net::{Caller, site};
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::planted;
use clusterkit_core::time::Instant;
use clusterkit_http::limit::ProcessLimit;
use clusterkit_http::server::ServerLimits;

use crate::node::ClusterKit;
use crate::node::inner::Inner;

/// The maximum number of an address's connection slots that are reserved for requests that do not
/// wait.
const KEPT_SLOTS_MAX: usize = 64;

/// If a client gives up sooner than this, its request does not count as failed.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A request in progress. It counts as failed if it is dropped after a long wait for the cluster:
/// clients often have a shorter timeout than the node.
#[derive(Debug)]
pub struct Attempt<'a> {
    node: &'a Inner,
    begun: Instant,
    obstacle: Option<Cow<'static, str>>,
}

impl<'a> Attempt<'a> {
    pub(crate) fn begin(node: &'a ClusterKit, begun: Instant) -> Self {
        Self {
            node: &node.inner,
            begun,
            obstacle: None,
        }
    }

    /// Records why the request waits for the cluster.
    pub fn awaits(&mut self, obstacle: impl Into<Cow<'static, str>>) {
        self.obstacle = Some(obstacle.into());
    }

    /// Records that the request has succeeded, or has failed because of its client or the
    /// application.
    pub fn end(&mut self) {
        self.obstacle = None;
    }

    /// Records that the request has failed because of the cluster.
    pub fn fail(&mut self, error: &dyn Display) {
        self.end();
        planted!(StatusIgnoresRequests => return);
        self.node.requests.count_failure();
        let notice = Notice::new("requests", "requests keep failing")
            .with_impact(Impact::Degraded)
            .with_error(error)
            .with_next("this ends a few seconds after the last failure");
        self.node
            .notices
            .record_failure(notice, self.begun..self.node.clock.now(), Duration::ZERO);
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(obstacle) = self.obstacle.take()
            && self.node.clock.now() >= self.begun + CLIENT_TIMEOUT_MIN
        {
            self.fail(&obstacle);
        }
    }
}

/// Allows one request to wait for as long as the permit exists.
#[derive(Debug)]
pub struct WaitPermit {
    node: ClusterKit,
    site: IpAddr,
}

impl ClusterKit {
    /// Admits a request from `caller` that may hold its connection for a long time.
    ///
    /// # Errors
    /// The text for a response with status 503.
    #[doc(hidden)] // for locks and watches
    pub fn admit_waiting(&self, caller: &Caller) -> Result<WaitPermit, String> {
        let open_files = self.inner.settings.environment.network.open_file_limit();
        // The server gives one address half of the slots.
        let share = ServerLimits::default().within(open_files).connections / 2;
        let limit = share - KEPT_SLOTS_MAX.min(share / 4);
        let site = site(caller.address.ip());
        let mut waiting = self.inner.requests.waiting();
        if waiting.get(&site).is_none_or(|count| *count < limit)
            && waiting.values().sum::<usize>() < 2 * limit
        {
            *waiting.entry(site).or_default() += 1;
            return Ok(WaitPermit {
                node: self.clone(),
                site,
            });
        }
        drop(waiting);
        let text = format!(
            "too many requests wait: the limit is {limit} for one address, and {} for all",
            2 * limit
        );
        ProcessLimit::CONNECTIONS.report(&text);
        Err(text)
    }
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        let mut waiting = self.node.inner.requests.waiting();
        if let Some(count @ 2..) = waiting.remove(&self.site) {
            waiting.insert(self.site, count - 1);
        }
    }
}
