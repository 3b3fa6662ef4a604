//! [`Link`]: requests to etcd with failover between its endpoints, and the record of why they fail.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::messages::{TxnRequest, TxnResponse, WatchCreateRequest};
use crate::client::{ErrorKind, EtcdClient, EtcdError, Watch};
use crate::clock;

/// How long a request is retried.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest timeout of an attempt.
const TIMEOUT_MIN: Duration = Duration::from_millis(300);

/// The pause after every endpoint has failed once.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The connection of one node to etcd.
#[derive(Debug)]
pub(super) struct Link {
    client: EtcdClient,
    /// The timeout of the first attempt of a small request.
    pub(super) timeout: Duration,
    health: Mutex<Health>,
}

#[derive(Debug, Default)]
struct Health {
    /// Set if no request has succeeded since then.
    failing_since: Option<Instant>,
    /// The last error of each endpoint in that time.
    errors: BTreeMap<usize, EtcdError>,
    is_logged: bool,
    /// A full etcd still serves everything but puts, so other successes do not clear this.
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
            health: Mutex::default(),
        }
    }

    /// Sends `txn` once. After a failure, the next request goes to another endpoint.
    pub(super) async fn attempt(
        &self,
        txn: &TxnRequest,
        timeout: Duration,
    ) -> Result<TxnResponse, EtcdError> {
        let at = self.client.current();
        self.record(at, self.client.txn(at, txn, timeout).await)
    }

    /// Sends a small `txn` until etcd responds. Its comparisons must make repeating it harmless.
    pub(super) async fn send(&self, txn: &TxnRequest) -> Sent {
        self.retry(txn, self.timeout).await
    }

    /// Does the same as [`send`](Self::send), for a large request or response.
    pub(super) async fn send_large(&self, txn: &TxnRequest) -> Result<TxnResponse, EtcdError> {
        self.retry(txn, self.timeout * 8).await.result
    }

    async fn retry(&self, txn: &TxnRequest, first: Duration) -> Sent {
        let deadline = clock::now() + RETRY_TIMEOUT.max(first * 4);
        let (mut timeout, mut is_uncertain, mut failures) = (first, false, 0);
        loop {
            let begun = clock::now();
            let result = self.attempt(txn, timeout).await;
            let kind = result.as_ref().err().map(|error| error.kind);
            is_uncertain |= matches!(
                kind,
                Some(ErrorKind::Unavailable | ErrorKind::NoSpace | ErrorKind::Other)
            );
            if !kind.is_some_and(is_transient) || clock::now() >= deadline {
                return Sent {
                    result,
                    is_uncertain,
                };
            }
            if clock::now() >= begun + timeout {
                timeout = (timeout * 2).min(first * 4);
            }
            failures += 1;
            if failures % self.client.urls().len() == 0 {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    pub(super) async fn watch(&self, request: &WatchCreateRequest) -> Result<Watch, EtcdError> {
        let at = self.client.current();
        self.record(at, self.client.watch(at, request, self.timeout * 4).await)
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
        has_lasted.then(|| {
            let errors: Vec<_> = health.errors.values().map(ToString::to_string).collect();
            errors.join("; ")
        })
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether another endpoint, or a later attempt, may succeed without an operator.
const fn is_transient(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Unreachable | ErrorKind::Unavailable | ErrorKind::Other
    )
}
