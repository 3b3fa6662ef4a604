//! [`EtcdClient`]: transactions and watches over etcd's gRPC API, with one connection for each
//! endpoint.
//!
//! The client connects and authenticates on demand. It never chooses another endpoint by itself:
//! only the caller knows whether a request may be repeated. `options.rs` builds it.

mod call;
mod error;
// Tests that need etcd are selected by this name.
#[cfg(all(test, unix))]
#[path = "tests.rs"]
mod etcd;
pub(crate) mod messages;
mod setup;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::net::{Destination, Expect, Network};
use clusterkit_http::http2::Http2Connection;
use tokio::time::{sleep, timeout, timeout_at};

pub(crate) use call::Watch;
use call::{Call, Token};
pub(crate) use error::{ErrorKind, EtcdError};
use messages::{EtcdId, TxnRequest, TxnResponse, WatchCreateRequest};
use setup::Setup;

/// The timeout of DNS, TCP, TLS and the HTTP/2 handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// While a connection attempt is slow, further attempts start in parallel. Each starts after this
/// delay, and has this duration as its timeout. TCP retransmits a lost `SYN` with exponential
/// backoff, and would be late to notice that a network partition has ended.
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// The longest backoff between two connection attempts. It adds to the duration of an etcd outage.
const CONNECT_BACKOFF_MAX: Duration = Duration::from_millis(500);

/// The timeout of a login. etcd computes a bcrypt hash, whose cost its operator chooses.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest backoff between two logins.
const LOGIN_BACKOFF_MAX: Duration = Duration::from_secs(8);

/// A client of one etcd cluster. An endpoint is identified by its index in the list of endpoints.
pub(crate) struct EtcdClient {
    endpoints: Vec<Endpoint>,
    current: AtomicUsize,
    network: Arc<dyn Network>,
    credentials: Option<Credentials>,
}

/// One member of etcd, or a proxy.
pub(crate) struct Endpoint {
    url: String,
    host: String,
    port: u16,
    connection: Setup<Connection>,
    login: Setup<Token>,
}

struct Connection {
    http2: Http2Connection,
    /// The etcd cluster that has responded last; 0 before the first response.
    etcd: AtomicU64,
}

/// An etcd user and its password.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) user: String,
    pub(crate) password: String,
}

impl fmt::Debug for EtcdClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.urls()).finish()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

impl Endpoint {
    pub(crate) fn new(url: String, host: String, port: u16) -> Self {
        Self {
            url,
            host,
            port,
            connection: Setup::new(CONNECT_BACKOFF_MAX),
            login: Setup::new(LOGIN_BACKOFF_MAX),
        }
    }
}

impl Connection {
    fn etcd(&self) -> Option<EtcdId> {
        EtcdId::new(self.etcd.load(Ordering::Relaxed))
    }

    fn set_etcd(&self, etcd: EtcdId) {
        self.etcd.store(etcd.get(), Ordering::Relaxed);
    }
}

impl EtcdClient {
    /// Creates a client. `endpoints` must not be empty.
    pub(crate) fn new(
        endpoints: Vec<Endpoint>,
        network: Arc<dyn Network>,
        credentials: Option<Credentials>,
    ) -> Self {
        Self {
            endpoints,
            current: AtomicUsize::new(0),
            network,
            credentials,
        }
    }

    /// Returns the URLs of the endpoints, by position.
    pub(crate) fn urls(&self) -> impl ExactSizeIterator<Item = &str> {
        self.endpoints.iter().map(|endpoint| &*endpoint.url)
    }

    /// Returns the endpoint that requests should go to.
    pub(crate) fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Makes the endpoint after `failed` the current one, unless another caller has already failed
    /// over from `failed`.
    pub(crate) fn fail_over(&self, failed: usize) {
        let next = (failed + 1) % self.endpoints.len();
        let order = Ordering::Relaxed;
        let _ = self.current.compare_exchange(failed, next, order, order);
    }

    /// Sends a transaction to the endpoint `at`. If `etcd` is given, the transaction is sent only
    /// to that etcd cluster.
    ///
    /// The call waits up to `within` for the connection and the login, which continue in the
    /// background after a timeout. It then waits up to `within` again for the response.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub(crate) async fn txn(
        &self,
        at: usize,
        etcd: Option<EtcdId>,
        txn: &TxnRequest,
        within: Duration,
    ) -> Result<TxnResponse, EtcdError> {
        let send = |call: Call| async {
            if etcd.is_some() && call.connection.etcd().is_none() {
                call.clone().txn(TxnRequest::default()).await?;
            }
            call.check(call.connection.etcd())?;
            call.txn(txn.clone()).await
        };
        self.request(at, etcd, within, send).await
    }

    /// Opens a watch, with the same arguments and timeouts as [`txn`](Self::txn), and waits until
    /// etcd has created it. The watch stays open after its token expires.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub(crate) async fn watch(
        &self,
        at: usize,
        etcd: Option<EtcdId>,
        watch: &WatchCreateRequest,
        within: Duration,
    ) -> Result<Watch, EtcdError> {
        let send = |call: Call| async {
            // etcd 3.4 cancels a watch with an expired token as if a permission were missing, so an
            // empty transaction checks the token first.
            if call.token.is_some() {
                call.clone().txn(TxnRequest::default()).await?;
            }
            call.watch(watch.clone()).await
        };
        self.request(at, etcd, within, send).await
    }

    /// Waits for the connection to the endpoint `at` and for the login, limited only by their own
    /// timeouts.
    pub(crate) async fn set_up(&self, at: usize) -> Result<(), EtcdError> {
        let endpoint = &self.endpoints[at];
        let connection = self.connection(endpoint).await?;
        self.login(endpoint, &connection).await.map(drop)
    }

    /// Runs `send` on a connection to the endpoint `at`, and once more with a new token if etcd
    /// rejects the token.
    async fn request<T, F: Future<Output = Result<T, EtcdError>>>(
        &self,
        at: usize,
        etcd: Option<EtcdId>,
        within: Duration,
        send: impl Fn(Call) -> F,
    ) -> Result<T, EtcdError> {
        let endpoint = &self.endpoints[at];
        let deadline = clock::now() + within;
        let late = |kind| {
            let cause = format!("no response within {within:?}");
            EtcdError::new(kind, &endpoint.url, &cause)
        };
        let connection = timeout_at(deadline, self.connection(endpoint)).await;
        let connection = connection.map_err(|_| late(ErrorKind::Unreachable))??;
        let attempts = async {
            let mut may_renew = self.credentials.is_some();
            loop {
                let token = timeout_at(deadline, self.login(endpoint, &connection)).await;
                let token = token.map_err(|_| late(ErrorKind::LoggingIn))??;
                let call = Call {
                    url: endpoint.url.clone(),
                    connection: Arc::clone(&connection),
                    token: Token::clone(&token),
                    etcd,
                };
                let result = timeout(within, send(call)).await;
                let result = result.map_err(|_| late(ErrorKind::Unavailable))?;
                let is_stale = result.as_ref().is_err_and(|error| {
                    // Authentication may have been enabled since the login.
                    error.kind == ErrorKind::Authentication
                        || (error.kind == ErrorKind::Permission && token.is_none())
                });
                if !(is_stale && std::mem::take(&mut may_renew) && endpoint.login.discard(&token)) {
                    return result;
                }
            }
        };
        let result: Result<T, EtcdError> = Box::pin(attempts).await;
        // The connection is discarded because, behind a load balancer or a DNS name, only a new
        // connection reaches another member. Also, a connection whose packets are dropped would
        // stay open for many minutes.
        if result
            .as_ref()
            .is_err_and(|error| error.kind.is_of_member())
        {
            endpoint.connection.discard(&connection);
        }
        result
    }

    async fn connection(&self, endpoint: &Endpoint) -> Result<Arc<Connection>, EtcdError> {
        let Endpoint {
            url, host, port, ..
        } = endpoint;
        let open = || connect(Arc::clone(&self.network), url.clone(), host.clone(), *port);
        let is_closed = |connection: &Connection| connection.http2.is_closed();
        endpoint.connection.get(url, is_closed, open).await
    }

    async fn login(
        &self,
        endpoint: &Endpoint,
        connection: &Arc<Connection>,
    ) -> Result<Arc<Token>, EtcdError> {
        let Some(credentials) = &self.credentials else {
            return Ok(Arc::default());
        };
        let start = || {
            let call = Call {
                url: endpoint.url.clone(),
                connection: Arc::clone(connection),
                token: None,
                etcd: None,
            };
            log_in(call, credentials.clone())
        };
        endpoint.login.get(&endpoint.url, |_| false, start).await
    }
}

async fn connect(
    network: Arc<dyn Network>,
    url: String,
    host: String,
    port: u16,
) -> Result<Connection, EtcdError> {
    let to = Destination {
        host: &host,
        port,
        expect: Expect::Any,
    };
    let open = || Box::pin(Http2Connection::open(&*network, &to));
    let hedged = async {
        loop {
            sleep(HEDGE_DELAY).await;
            if let Ok(Ok(opened)) = timeout(HEDGE_DELAY, open()).await {
                return opened;
            }
        }
    };
    let http2 = tokio::select! {
        biased;
        opened = open() => opened.map_err(|error| EtcdError::of_connection(&url, &error))?,
        opened = timeout(CONNECT_TIMEOUT, hedged) => opened.map_err(|_| {
            let cause = format!("no connection within {CONNECT_TIMEOUT:?}");
            EtcdError::new(ErrorKind::Unreachable, &url, &cause)
        })?,
    };
    let etcd = AtomicU64::new(0);
    Ok(Connection { http2, etcd })
}

async fn log_in(call: Call, credentials: Credentials) -> Result<Token, EtcdError> {
    let result = timeout(LOGIN_TIMEOUT, call.log_in(credentials)).await;
    let result = result.unwrap_or_else(|_| {
        let cause = format!("no response to the login within {LOGIN_TIMEOUT:?}");
        Err(EtcdError::new(ErrorKind::Unavailable, &call.url, &cause))
    });
    result.map_err(|mut error| {
        // The requests that wait for the login were not sent.
        if error.kind.is_of_member() {
            error.kind = ErrorKind::Unreachable;
        }
        error
    })
}
