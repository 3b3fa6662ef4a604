//! Locks with a time to live and a fencing token, from a cluster that serves
//! `clusterkit_replica::locks`.
//!
//! ```no_run
//! use clusterkit_client::Client;
//! use clusterkit_client::http::HttpClient;
//!
//! # async fn write_report(_token: u64) {}
//! # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
//! let guard = client.lock("report").acquire(&HttpClient::default()).await?;
//! tokio::select! {
//!     () = write_report(guard.token()) => {}
//!     () = guard.lost() => return Err("another holder may have the lock".into()),
//! }
//! guard.release().await;
//! # Ok(())
//! # }
//! ```

use std::time::Duration;

use clusterkit_base::clock::{self, Stamp};
use clusterkit_base::tasks;
use clusterkit_core::config::ConfigError;
use clusterkit_http::client::{HttpClient, HttpError, HttpRequest};
use clusterkit_http::query::escape;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use crate::request_id::request_id;
use crate::{CallError, Client};

/// The minimum and maximum time to live that a node accepts.
const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_secs(24 * 3_600);

/// How long one request waits at the node for the lock.
const POLL: Duration = Duration::from_secs(2);

/// How long a node may take to respond, in addition to the wait for the lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The backoff after a call has failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The longest sleep of a guard's renewal task, so that it notices a suspend of the machine within
/// this time.
const SLEEP_MAX: Duration = Duration::from_millis(250);

/// A request for a lock. Created by [`Client::lock`]; nothing happens before [`Self::acquire`].
#[derive(Clone, Debug)]
#[must_use = "a lock is not held until it is acquired"]
pub struct Lock {
    client: Client,
    name: String,
    ttl: Duration,
    wait: Duration,
    service: Option<String>,
}

/// The reason why a lock was not acquired. If the lock was granted but the response was lost, the
/// lock expires after its time to live.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another holder had the lock for the whole wait.
    #[error("the lock has another holder")]
    Held,
    /// The time to live is invalid. Nothing was sent.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster did not respond, or has refused the request.
    #[error(transparent)]
    Call(#[from] CallError<HttpError>),
}

impl Client {
    /// Starts a request for the lock `name`, which has 1 to 1,024 bytes.
    pub fn lock(&self, name: impl Into<String>) -> Lock {
        Lock {
            client: self.clone(),
            name: name.into(),
            ttl: Duration::from_secs(10),
            wait: Duration::MAX,
            service: None,
        }
    }
}

impl Lock {
    /// Sets how long the lock outlives its last renewal: 100 ms to 24 h. Default 10 s. The holder
    /// loses the lock in a failover that takes more than half of this time.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long to wait for another holder, or for the cluster. Default: for ever.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Uses the address that each node announces for the service `name`. Default: the cluster port.
    pub fn service(mut self, name: &str) -> Self {
        self.service = Some(name.to_owned());
        self
    }

    /// Acquires the lock, after the clients that have waited longer. The guard renews it in a task
    /// of the current runtime.
    ///
    /// # Errors
    /// [`LockError`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the lock may stay taken for its time to live.
    pub async fn acquire(self, http: &HttpClient) -> Result<LockGuard, LockError> {
        if !(TTL_MIN..=TTL_MAX).contains(&self.ttl) {
            let ttl = format_args!("{:?}", self.ttl);
            return Err(ConfigError::new("ttl", ttl, "100 ms to 24 h").into());
        }
        let holder = request_id();
        let until = clock::deadline(self.wait);
        let holder = format!("holder={holder:032x}&ttl_ms={}", self.ttl.as_millis());
        let begun = clock::now();
        let mut was_granted = false;
        loop {
            let sent = Stamp::now();
            let wait = until.saturating_duration_since(sent.at).min(POLL);
            let query = || {
                // A new primary orders the waiters by this time, so it must be current in each
                // attempt.
                let waited_ms = clock::now().saturating_duration_since(begun).as_millis();
                format!(
                    "{holder}&wait_ms={}&waited_ms={waited_ms}",
                    wait.as_millis()
                )
            };
            let error = match self.send(http, "acquire", &query, wait).await {
                Ok(Some(token)) if was_granted || sent.age() < self.ttl / 3 => {
                    return Ok(self.hold(http.clone(), token, sent));
                }
                // The time to live is measured from when the request was sent. After a long wait
                // much of it is gone, so the holder repeats the request.
                Ok(Some(_)) => {
                    was_granted = true;
                    continue;
                }
                Ok(None) => LockError::Held,
                Err(error @ CallError::Refused { .. }) => return Err(error.into()),
                Err(error) => {
                    sleep(RETRY_BACKOFF).await;
                    error.into()
                }
            };
            if clock::now() >= until {
                return Err(error);
            }
            was_granted = false;
        }
    }

    /// Returns the token, or `None` if this client does not have the lock.
    async fn send(
        &self,
        http: &HttpClient,
        action: &str,
        query: &(dyn Fn() -> String + Sync),
        wait: Duration,
    ) -> Result<Option<u64>, CallError<HttpError>> {
        let target = || format!("/locks/{action}?name={}&{}", escape(&self.name), query());
        let timeout = wait + RESPONSE_TIMEOUT;
        let mut call = self.client.call(self.name.as_bytes()).idempotent(true);
        if let Some(service) = &self.service {
            call = call.service(service);
        }
        let call = call.attempt_timeout(timeout).deadline(timeout + POLL * 2);
        let request = || HttpRequest::post(target()).timeout(timeout);
        match call.send_http_with(http, request).await {
            Ok(response) => {
                let grant = serde_json::from_slice::<serde_json::Value>(response.body());
                Ok(grant.ok().and_then(|grant| grant["token"].as_u64()))
            }
            Err(CallError::Refused {
                source: HttpError::Status { status: 409, .. },
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns how long a grant is valid after its request was sent. The margin below the time to
    /// live allows for clock drift.
    fn validity(&self) -> Duration {
        self.ttl - self.ttl / 10
    }

    fn hold(self, http: HttpClient, token: u64, sent: Stamp) -> LockGuard {
        let (renewals, renewed) = watch::channel(Some(sent));
        let validity = self.validity();
        let (release, is_released) = oneshot::channel();
        tasks::spawn_detached(async move {
            tokio::select! {
                biased;
                _ = is_released => {}
                () = self.renew(&http, token, sent, &renewals) => {}
            }
            renewals.send_replace(None);
            let query = || format!("token={token}");
            if let Err(error) = self.send(&http, "release", &query, Duration::ZERO).await {
                tracing::debug!(%error, "could not release a lock; it will expire");
            }
        });
        LockGuard {
            token,
            renewed,
            validity,
            release,
        }
    }

    /// Renews the lock until it may be lost. The caller's guard then tells its holder.
    async fn renew(
        &self,
        http: &HttpClient,
        token: u64,
        mut renewed: Stamp,
        renewals: &watch::Sender<Option<Stamp>>,
    ) {
        let query = || format!("token={token}&ttl_ms={}", self.ttl.as_millis());
        loop {
            while let pause = (self.ttl / 3).saturating_sub(renewed.age())
                && !pause.is_zero()
            {
                sleep(pause.min(SLEEP_MAX)).await;
            }
            let sent = Stamp::now();
            let left = self.validity().saturating_sub(renewed.age());
            match timeout(left, self.send(http, "renew", &query, Duration::ZERO)).await {
                Ok(Ok(Some(_))) if renewed.age() < self.validity() => {
                    renewed = sent;
                    renewals.send_replace(Some(sent));
                }
                Ok(Err(_)) if renewed.age() < self.validity() => sleep(RETRY_BACKOFF).await,
                _ => break,
            }
        }
        renewals.send_replace(None);
        // The holder may still be working, so the lock is not released until the guard is dropped.
        std::future::pending().await
    }
}

/// A lock that is held, and renewed in the background. Dropping it releases the lock, without
/// waiting for that.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    token: u64,
    /// When the last granted request was sent. `None` once the lock may be lost.
    renewed: watch::Receiver<Option<Stamp>>,
    validity: Duration,
    release: oneshot::Sender<()>,
}

impl LockGuard {
    /// Returns the fencing token, which is higher than the token of every earlier grant of this
    /// lock. A process can be paused after [`Self::is_held`], so a resource should reject a token
    /// that is lower than one it has already seen.
    #[must_use]
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns whether nobody else can have the lock now. Once false, it stays false.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.renewed
            .borrow()
            .is_some_and(|renewed| renewed.age() < self.validity)
    }

    /// Waits until the lock may be lost: a renewal was refused, or none has succeeded in time. Stop
    /// the work then.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn lost(&self) {
        let mut renewed = self.renewed.clone();
        drop(renewed.wait_for(Option::is_none).await);
    }

    /// Releases the lock, and waits up to 5 s for the cluster. If that fails, the lock expires.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the release.
    pub async fn release(mut self) {
        drop(self.release);
        while self.renewed.changed().await.is_ok() {}
    }
}
