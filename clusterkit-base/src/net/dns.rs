//! [`DnsCache`]: keeps connecting to names while DNS is down, by serving stale addresses (RFC
//! 8767).
//!
//! The cache starts no tasks. A lookup belongs to the cache, so it outlives the request that began
//! it, and the next request finds its result.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::time::{Instant, sleep, timeout_at};

use super::happy_eyeballs::connect_to_any;
use super::{BoxStream, Destination, Listener, Network, Proof};
use crate::clock;

/// The minimum interval between two lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);

/// How long a lookup may take before the last good addresses are used.
const STALE_AFTER: Duration = Duration::from_millis(100);

/// The timeout of a lookup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The capacity of the cache. The least recently used name is evicted.
const NAMES_MAX: usize = 4_096;

/// A [`Network`] that keeps the last good addresses of each name.
///
/// New connections still cause lookups, at most one at a time for each name, so a name that has
/// moved is followed. If the lookup fails, or takes more than 100 ms, the connection goes to the
/// last good addresses. Names that the inner network does not [resolve](Network::resolve) are
/// passed to it unchanged.
pub struct DnsCache {
    network: Arc<dyn Network>,
    bind_timeout: Duration,
    names: Mutex<BTreeMap<String, Entry>>,
}

/// A DNS lookup that several requests can await. It returns no addresses if it fails.
type Lookup = Shared<BoxFuture<'static, Vec<IpAddr>>>;

#[derive(Clone)]
struct Entry {
    /// The latest lookup, which may still run.
    lookup: Lookup,
    started: Instant,
    /// The last good addresses from before the latest lookup.
    stale: Vec<IpAddr>,
    /// Whether the previous lookup failed. If so, connections do not wait for the latest lookup.
    is_failing: bool,
}

impl fmt::Debug for DnsCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DnsCache").field(&self.network).finish()
    }
}

impl DnsCache {
    /// Returns an empty cache over `network`.
    #[must_use]
    pub fn over(network: Arc<dyn Network>) -> Self {
        Self {
            network,
            bind_timeout: Duration::ZERO,
            names: Mutex::default(),
        }
    }

    /// Sets how long [`bind`](Network::bind) waits for a name that does not resolve yet. Default:
    /// not at all.
    #[must_use]
    pub fn bind_timeout(mut self, timeout: Duration) -> Self {
        self.bind_timeout = timeout;
        self
    }

    /// Connects to the first address of `to` that accepts.
    async fn open(&self, to: &Destination<'_>, is_http2: bool) -> io::Result<(BoxStream, Proof)> {
        if !is_name(to.host) {
            return self.dial(to, is_http2).await;
        }
        let (addresses, is_stale) = self.addresses(to.host).await;
        let addresses = addresses.into_iter().map(|ip| (ip, to.port).into());
        let connected = connect_to_any(addresses.collect(), |address| async move {
            let host = &address.ip().to_string();
            self.dial(&Destination { host, ..*to }, is_http2).await
        });
        match connected.await {
            Some(Ok(connection)) => Ok(connection),
            Some(Err(error)) if is_stale || error.kind() == ErrorKind::ConnectionRefused => {
                Err(error)
            }
            // The network may need the name itself, for example for a proxy or for its own TLS.
            _ => self.dial(to, is_http2).await,
        }
    }

    async fn dial(&self, to: &Destination<'_>, is_http2: bool) -> io::Result<(BoxStream, Proof)> {
        if is_http2 {
            self.network.connect_http2(to).await
        } else {
            self.network.connect(to).await
        }
    }

    /// Returns the addresses of the name `host`, and whether they are stale.
    async fn addresses(&self, host: &str) -> (Vec<IpAddr>, bool) {
        let entry = self.refresh(host);
        let wait = match (entry.stale.is_empty(), entry.is_failing) {
            (true, _) => LOOKUP_TIMEOUT,
            (false, false) => STALE_AFTER,
            (false, true) => Duration::ZERO,
        };
        match timeout_at(entry.started + wait, entry.lookup).await {
            Ok(found) if !found.is_empty() => (found, false),
            _ => (entry.stale, true),
        }
    }

    /// Returns the entry of `host`, with a new lookup unless one is running or recent.
    fn refresh(&self, host: &str) -> Entry {
        let now = clock::now();
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            let oldest = names.iter().min_by_key(|(_, entry)| entry.started);
            let oldest = oldest.map(|(name, _)| name.clone());
            names.remove(&oldest.unwrap_or_default());
        }
        let entry = names.entry(host.to_owned()).or_insert_with(|| Entry {
            lookup: self.lookup(host),
            started: now,
            stale: Vec::new(),
            is_failing: false,
        });
        let age = now.saturating_duration_since(entry.started);
        let ended = || {
            let found = entry.lookup.clone().now_or_never();
            found.or_else(|| (age >= LOOKUP_TIMEOUT).then(Vec::new))
        };
        if age >= LOOKUP_INTERVAL
            && let Some(found) = ended()
        {
            let was_failing = std::mem::replace(&mut entry.is_failing, found.is_empty());
            if !found.is_empty() {
                entry.stale = found;
            } else if !was_failing && !entry.stale.is_empty() {
                let addresses = &entry.stale;
                tracing::warn!(
                    host,
                    ?addresses,
                    "DNS lookup failed; using the last good addresses"
                );
            }
            entry.lookup = self.lookup(host);
            entry.started = now;
        }
        entry.clone()
    }

    fn lookup(&self, host: &str) -> Lookup {
        let network = Arc::clone(&self.network);
        let host = host.to_owned();
        let lookup = async move { network.resolve(&host).await.unwrap_or_default() };
        lookup.boxed().shared()
    }
}

fn is_name(host: &str) -> bool {
    !host.is_empty() && host.parse::<IpAddr>().is_err()
}

#[async_trait]
impl Network for DnsCache {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, false).await
    }

    async fn connect_http2(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.open(to, true).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        let deadline = clock::deadline(self.bind_timeout);
        let mut is_logged = false;
        loop {
            let error = match self.network.bind(host, port).await {
                Ok(listener) => return Ok(listener),
                Err(error) => error,
            };
            // A failed lookup has no error kind of its own.
            let has_resolved = matches!(
                error.kind(),
                ErrorKind::AddrInUse | ErrorKind::AddrNotAvailable | ErrorKind::PermissionDenied
            );
            if has_resolved || !is_name(host) || clock::now() >= deadline {
                return Err(error);
            }
            if !std::mem::replace(&mut is_logged, true) {
                let timeout = self.bind_timeout;
                tracing::warn!(host, %error, ?timeout, "cannot listen on this name yet; retrying");
            }
            sleep(LOOKUP_INTERVAL).await;
        }
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if !is_name(host) {
            return self.network.resolve(host).await;
        }
        match self.addresses(host).await {
            (addresses, _) if !addresses.is_empty() => Ok(addresses),
            _ => Err(io::Error::new(
                ErrorKind::NotFound,
                format!("`{host}` does not resolve"),
            )),
        }
    }

    fn is_own(&self, host: &str) -> bool {
        self.network.is_own(host)
    }

    fn is_public(&self) -> bool {
        self.network.is_public()
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.network.address_toward(host, port)
    }

    fn open_file_limit(&self) -> Option<usize> {
        self.network.open_file_limit()
    }
}
