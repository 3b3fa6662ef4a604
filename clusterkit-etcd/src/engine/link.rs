//! [`Link`]: requests to etcd with failover between its endpoints, and the record of why they fail.
//!
//! Requests go only to the *home* etcd cluster, which has the log that the local state continues. A
//! copy of that etcd cluster passes every comparison, so only the cluster id distinguishes the two.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use clusterkit_base::clock;
use futures_util::future::select_ok;
use tokio::time::{Instant, sleep};

use super::shared::lock;
use crate::client::messages::{EtcdId, TxnRequest, TxnResponse, WatchCreateRequest};
use crate::client::{ErrorKind, EtcdClient, EtcdError, Watch};

/// How long a request is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest timeout of an attempt.
const TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// The pause after every endpoint has failed once.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// For this long after a slow response, requests begin with their longest timeout.
const SLOW_FOR: Duration = Duration::from_secs(5);

/// The connection of one node to etcd.
#[derive(Debug)]
pub(super) struct Link {
    client: EtcdClient,
    /// The timeout of the first attempt of a small request.
    pub(super) timeout: Duration,
    home: Mutex<Option<EtcdId>>,
    health: Mutex<Health>,
}

#[derive(Debug, Default)]
struct Health {
    /// The time since which all requests have failed. `None` after a success.
    failing_since: Option<Instant>,
    /// The last error of each endpoint since `failing_since`.
    errors: BTreeMap<usize, EtcdError>,
    is_logged: bool,
    /// When etcd last took more than half of the timeout for a response.
    slow_at: Option<Instant>,
    /// The error with which etcd reported that it is full. A full etcd still serves everything but
    /// puts, so other successful requests do not clear this.
    full: Option<EtcdError>,
}

/// The result of a transaction that may have been sent several times.
pub(super) struct Sent {
    pub(super) result: Result<TxnResponse, EtcdError>,
    /// Whether an attempt that failed may have taken effect, or still may.
    pub(super) is_uncertain: bool,
}

impl Link {
    pub(super) fn new(client: EtcdClient, election_timeout: Duration) -> Self {
        Self {
            client,
            timeout: election_timeout.max(TIMEOUT_MIN),
            home: Mutex::default(),
            health: Mutex::default(),
        }
    }

    /// Returns the home etcd cluster. If there is none, requests may go to any etcd cluster.
    pub(super) fn home(&self) -> Option<EtcdId> {
        *lock(&self.home)
    }

    pub(super) fn set_home(&self, etcd: Option<EtcdId>) {
        *lock(&self.home) = etcd;
    }

    /// Returns `timeout`, extended while etcd responds slowly.
    ///
    /// A timeout closes the connection, and one lost packet can cause a timeout. With packet loss,
    /// a node would otherwise spend most of its time connecting. An endpoint that never responds
    /// does not extend the timeout.
    pub(super) fn extended(&self, timeout: Duration) -> Duration {
        let is_slow = self
            .health()
            .slow_at
            .is_some_and(|at| clock::now() < at + SLOW_FOR);
        if is_slow { timeout * 4 } else { timeout }
    }

    /// Waits until one endpoint has a connection and a login, however slow they are. Returns
    /// `false` if none has.
    pub(super) async fn set_up(&self) -> bool {
        let all = (0..self.client.urls().len()).map(|at| Box::pin(self.client.set_up(at)));
        select_ok(all).await.is_ok()
    }

    /// Sends `txn` once. After a failure, the next request goes to another endpoint.
    pub(super) async fn attempt(
        &self,
        txn: &TxnRequest,
        timeout: Duration,
    ) -> Result<TxnResponse, EtcdError> {
        let at = self.client.current();
        self.record(at, self.client.txn(at, self.home(), txn, timeout).await)
    }

    /// Sends a small `txn` until etcd responds. Its comparisons must make repeating it harmless.
    pub(super) async fn send(&self, txn: &TxnRequest) -> Sent {
        self.send_to(self.home(), txn).await
    }

    /// Does the same as [`send`](Self::send), to an etcd cluster that need not be the home.
    pub(super) async fn send_to(&self, etcd: Option<EtcdId>, txn: &TxnRequest) -> Sent {
        self.retry(etcd, txn, self.timeout).await
    }

    /// Does the same as [`send_to`](Self::send_to), for a large request or response.
    pub(super) async fn send_large(
        &self,
        etcd: Option<EtcdId>,
        txn: &TxnRequest,
    ) -> Result<TxnResponse, EtcdError> {
        self.retry(etcd, txn, self.timeout * 8).await.result
    }

    /// Sends `txn` with retries. Returns `OtherCluster` early if an endpoint belongs to another
    /// etcd cluster, and all other endpoints fail too.
    async fn retry(&self, etcd: Option<EtcdId>, txn: &TxnRequest, first: Duration) -> Sent {
        let deadline = clock::now() + RETRY_TIMEOUT.max(first * 4);
        let mut timeout = self.extended(first);
        let mut is_uncertain = false;
        let mut failures = 0;
        let mut other_cluster = None;
        let result = loop {
            let begun = clock::now();
            let at = self.client.current();
            let error = match self.record(at, self.client.txn(at, etcd, txn, timeout).await) {
                Ok(response) => {
                    if clock::now() > begun + first / 2 {
                        self.health().slow_at = Some(clock::now());
                    }
                    break Ok(response);
                }
                Err(error) => error,
            };
            match error.kind {
                ErrorKind::Unavailable | ErrorKind::NoSpace | ErrorKind::Other => {
                    is_uncertain = true;
                }
                ErrorKind::OtherCluster(_) => other_cluster = Some(error.clone()),
                _ => {}
            }
            let is_transient = error.kind.is_of_member() || error.kind == ErrorKind::LoggingIn;
            if !is_transient || clock::now() >= deadline {
                break Err(other_cluster.unwrap_or(error));
            }
            if clock::now() >= begun + timeout {
                timeout = (timeout * 2).min(first * 4);
            }
            failures += 1;
            if failures % self.client.urls().len() == 0 {
                if let Some(error) = other_cluster {
                    break Err(error);
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        Sent {
            result,
            is_uncertain,
        }
    }

    pub(super) async fn watch(&self, request: &WatchCreateRequest) -> Result<Watch, EtcdError> {
        let at = self.client.current();
        let within = self.timeout * 4;
        self.record(
            at,
            self.client.watch(at, self.home(), request, within).await,
        )
    }

    /// Returns why etcd cannot be used. One failed endpoint is not an outage.
    pub(super) fn outage(&self) -> Option<String> {
        let health = self.health();
        self.failure_of_all(&health).or_else(|| {
            let error = health.full.as_ref()?;
            Some(format!(
                "{error}; compact and defragment etcd, then run `etcdctl alarm disarm`"
            ))
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.health().full.is_some()
    }

    /// Records that etcd has accepted a transaction with a put.
    pub(super) fn has_space(&self) {
        if self.health().full.take().is_some() {
            tracing::info!("etcd accepts writes again");
        }
    }

    fn record<T>(&self, at: usize, result: Result<T, EtcdError>) -> Result<T, EtcdError> {
        let mut health = self.health();
        match &result {
            Ok(_) => {
                if std::mem::take(&mut health.is_logged) {
                    tracing::info!("etcd is available again");
                }
                health.failing_since = None;
                health.errors.clear();
            }
            Err(error) if error.kind == ErrorKind::NoSpace => {
                if health.full.replace(error.clone()).is_none() {
                    tracing::error!(%error, "etcd is full: no command can be committed");
                }
            }
            Err(error) => {
                tracing::debug!(%error, "a request to etcd failed");
                self.client.fail_over(at);
                health.failing_since.get_or_insert_with(clock::now);
                health.errors.insert(at, error.clone());
                if let Some(cause) = self.failure_of_all(&health).filter(|_| !health.is_logged) {
                    tracing::warn!(cause, "etcd is not available");
                    health.is_logged = true;
                }
            }
        }
        result
    }

    fn failure_of_all(&self, health: &Health) -> Option<String> {
        let has_lasted = clock::now() >= health.failing_since? + self.timeout * 2;
        if has_lasted {
            let errors: Vec<_> = health.errors.values().map(ToString::to_string).collect();
            Some(errors.join("; "))
        } else {
            None
        }
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        lock(&self.health)
    }
}
