//! [`EtcdClient`]: transactions and watches over etcd's gRPC API, with one connection for each endpoint.
//!
//! The client connects and authenticates on demand. It never chooses another endpoint by itself: only the caller knows
//! whether a request may be repeated. `options.rs` builds it.

mod error;
// Tests that need etcd are selected by this name.
#[cfg(all(test, unix))]
#[path = "tests.rs"]
mod etcd;
pub(crate) mod messages;

use std::fmt;
use std::future::ready;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clusterkit_http::http2::Http2Connection;
use clusterkit_http::net::{Destination, Expect, Network};
use futures_util::{StreamExt, stream};
use http::uri::PathAndQuery;
use tokio::sync::{OnceCell, oneshot};
use tokio::time::{Instant, timeout};
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

pub(crate) use error::{ErrorKind, EtcdError};
use messages::{
    AuthenticateRequest, AuthenticateResponse, KeyValue, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest, WatchResponse,
};

use crate::clock;

/// The largest response.
const RESPONSE_MAX_BYTES: usize = 256 << 20;

/// How long a rejected password is not sent again. Each attempt costs etcd a bcrypt hash.
const REJECTION_BACKOFF: Duration = Duration::from_secs(1);

/// A client of one etcd cluster. An endpoint is named by its position.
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
    connection: Cached<Http2Connection>,
    login: Cached<Login>,
}

/// An etcd user and its password.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) user: String,
    pub(crate) password: String,
}

/// The result of authenticating.
enum Login {
    /// There is no token without credentials, or while etcd has authentication disabled.
    Accepted(Option<AsciiMetadataValue>),
    Rejected(EtcdError, Instant),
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
            connection: Cached::new(),
            login: Cached::new(),
        }
    }
}

impl EtcdClient {
    /// Returns a client of at least one endpoint.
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

    /// Makes the endpoint after `failed` the current one, unless another caller has left `failed` already.
    pub(crate) fn fail_over(&self, failed: usize) {
        let (next, order) = ((failed + 1) % self.endpoints.len(), Ordering::Relaxed);
        let _ = self.current.compare_exchange(failed, next, order, order);
    }

    /// Sends a transaction to the endpoint `at`. The timeout includes connecting and authenticating.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub(crate) async fn txn(
        &self,
        at: usize,
        txn: &TxnRequest,
        within: Duration,
    ) -> Result<TxnResponse, EtcdError> {
        let send = |call: Call| call.unary("/etcdserverpb.KV/Txn", txn.clone());
        self.request(at, within, false, send).await
    }

    /// Opens a watch on the endpoint `at`, and waits until etcd has created it. The watch outlives its token.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub(crate) async fn watch(
        &self,
        at: usize,
        watch: &WatchCreateRequest,
        within: Duration,
    ) -> Result<Watch, EtcdError> {
        let send = |call: Call| call.watch(watch.clone());
        self.request(at, within, true, send).await
    }

    /// Runs `send` on a connection to the endpoint `at`, and once more with a new token if etcd rejects the token.
    async fn request<T, F: Future<Output = Result<T, EtcdError>>>(
        &self,
        at: usize,
        within: Duration,
        is_watch: bool,
        send: impl Fn(Call) -> F,
    ) -> Result<T, EtcdError> {
        let endpoint = &self.endpoints[at];
        let cell = endpoint.connection.unless(Http2Connection::is_closed);
        let attempts = async {
            let connection = cell.get_or_try_init(|| self.connect(endpoint)).await?;
            let call = |token| Call {
                url: endpoint.url.clone(),
                connection: connection.clone(),
                token,
            };
            let mut may_renew = self.credentials.is_some();
            loop {
                let login = endpoint.login.unless(
                    |login| matches!(login, Login::Rejected(_, until) if *until <= clock::now()),
                );
                let token = match login.get_or_try_init(|| self.log_in(call(None))).await? {
                    Login::Accepted(token) => token.clone(),
                    Login::Rejected(error, _) => return Err(error.clone()),
                };
                let result = send(call(token)).await;
                let is_stale = result.as_ref().is_err_and(|error| {
                    // etcd 3.4 cancels a watch with an expired token as if a permission were missing.
                    error.kind == ErrorKind::Authentication
                        || (is_watch && error.kind == ErrorKind::Permission)
                });
                if !(is_stale && std::mem::take(&mut may_renew)) {
                    return result;
                }
                endpoint.login.forget(&login);
            }
        };
        let result = timeout(within, Box::pin(attempts)).await;
        result.unwrap_or_else(|_| {
            let kind = match cell.initialized() {
                true => ErrorKind::Unavailable,
                false => ErrorKind::Unreachable,
            };
            // A connection whose packets are dropped would stay open for many minutes.
            endpoint.connection.forget(&cell);
            let cause = format!("no response within {within:?}");
            Err(EtcdError::new(kind, &endpoint.url, &cause))
        })
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Http2Connection, EtcdError> {
        let to = Destination {
            host: &endpoint.host,
            port: endpoint.port,
            expect: Expect::Any,
        };
        let opened = Http2Connection::open(&*self.network, &to).await;
        opened.map_err(|error| EtcdError::of_connection(&endpoint.url, &error))
    }

    async fn log_in(&self, call: Call) -> Result<Login, EtcdError> {
        let Some(credentials) = &self.credentials else {
            return Ok(Login::Accepted(None));
        };
        let request = AuthenticateRequest {
            name: credentials.user.clone(),
            password: credentials.password.clone(),
        };
        let url = call.url.clone();
        match call.unary("/etcdserverpb.Auth/Authenticate", request).await {
            Ok(AuthenticateResponse { token }) => {
                let invalid = |_| EtcdError::new(ErrorKind::Other, &url, "its token is not ASCII");
                let mut token = AsciiMetadataValue::try_from(token).map_err(invalid)?;
                token.set_sensitive(true);
                Ok(Login::Accepted(Some(token)))
            }
            Err(error) if error.kind == ErrorKind::Authentication => {
                Ok(Login::Rejected(error, clock::now() + REJECTION_BACKOFF))
            }
            // So nodes can get their password before the operator enables authentication.
            Err(error) if error.to_string().contains("authentication is not enabled") => {
                Ok(Login::Accepted(None))
            }
            Err(error) => Err(error),
        }
    }
}

/// What one gRPC call needs.
struct Call {
    url: String,
    connection: Http2Connection,
    token: Option<AsciiMetadataValue>,
}

impl Call {
    fn prepare<M>(&self, message: M) -> (Grpc<Http2Connection>, Request<M>) {
        let mut request = Request::new(message);
        let metadata = request.metadata_mut();
        // Without it, a member that has lost its quorum keeps requests waiting, and watches silent.
        metadata.insert("hasleader", AsciiMetadataValue::from_static("true"));
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
        let grpc = Grpc::new(self.connection.clone());
        (grpc.max_decoding_message_size(RESPONSE_MAX_BYTES), request)
    }

    async fn unary<M, R>(self, path: &'static str, message: M) -> Result<R, EtcdError>
    where
        M: prost::Message + 'static,
        R: prost::Message + Default + 'static,
    {
        let (mut grpc, request) = self.prepare(message);
        let path = PathAndQuery::from_static(path);
        match grpc.unary(request, path, ProstCodec::default()).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(EtcdError::of_status(&self.url, &status)),
        }
    }

    async fn watch(self, create: WatchCreateRequest) -> Result<Watch, EtcdError> {
        let create_request = Some(create);
        // etcd's gRPC proxy ends a watch with the stream of requests, so that stays open until the watch is dropped.
        let (open, dropped) = oneshot::channel();
        let requests = stream::iter([WatchRequest { create_request }])
            .chain(stream::once(dropped).filter_map(|it| ready(it.ok())));
        let (mut grpc, request) = self.prepare(requests);
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = grpc.streaming(request, path, ProstCodec::default()).await;
        let response = response.map_err(|status| EtcdError::of_status(&self.url, &status))?;
        let mut watch = Watch {
            responses: response.into_inner(),
            _requests: open,
            call: self,
        };
        // The first response has no events: it confirms or refuses the watch.
        watch.next().await?;
        Ok(watch)
    }
}

/// An open watch. It keeps its connection open. On a frozen member it stays silent, so the caller must poll too.
pub(crate) struct Watch {
    responses: Streaming<WatchResponse>,
    _requests: oneshot::Sender<WatchRequest>,
    call: Call,
}

impl Watch {
    /// Returns the changed keys of the next response: whole revisions, in order, or none. After an error, the watch has
    /// ended.
    ///
    /// # Cancel safety
    /// Nothing is lost when the future is dropped.
    pub(crate) async fn next(&mut self) -> Result<Vec<KeyValue>, EtcdError> {
        let url = &self.call.url;
        let response = self.responses.message().await;
        let response = response.map_err(|status| EtcdError::of_status(url, &status))?;
        let ended = || EtcdError::new(ErrorKind::Unavailable, url, "it ended a watch");
        let response = response.ok_or_else(ended)?;
        if response.compact_revision > 0 {
            let cause = format!("its history begins at {}", response.compact_revision);
            return Err(EtcdError::new(ErrorKind::Compacted, url, &cause));
        }
        if response.canceled {
            return Err(EtcdError::of_cancelled_watch(url, &response.cancel_reason));
        }
        Ok(response.events.into_iter().filter_map(|it| it.kv).collect())
    }
}

/// A value that concurrent requests make once, and share until one of them finds it stale.
struct Cached<T>(Mutex<Arc<OnceCell<T>>>);

impl<T> Cached<T> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the cell of the value. It is a new one if the value `is_stale`.
    fn unless(&self, is_stale: impl FnOnce(&T) -> bool) -> Arc<OnceCell<T>> {
        let mut cell = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if cell.get().is_some_and(is_stale) {
            *cell = Arc::default();
        }
        Arc::clone(&cell)
    }

    /// Discards the value in `stale`, unless it has been replaced already. One that is still being made stays.
    fn forget(&self, stale: &OnceCell<T>) {
        self.unless(|value| stale.get().is_some_and(|it| std::ptr::eq(it, value)));
    }
}
