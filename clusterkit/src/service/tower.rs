//! Integration with `tower` services, such as those of axum and tonic: [`OwnerLayer`] routes each request to the node
//! that owns its key, and [`ClusterKit::serve`] serves requests on the port of the cluster.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{Epoch, Incarnation, PartitionId, RaftId};
use clusterkit_core::lease::OwnershipToken;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::client::{ClientLimits, HttpClient, HttpError};
use clusterkit_http::headers::{FORWARDED, OWNER, UNSEEN};
use clusterkit_http::net::Network;
use clusterkit_http::query::unescape;
use clusterkit_http::routes::{ApiLimits, ClusterApi};
use clusterkit_http::server::{Handler, Request as ServerRequest, Response as ServerResponse};
use clusterkit_http::tower::{
    Body, BodyError, Endpoints, TowerHandler, WholeBody, continue_trace, forward_until, is_grpc,
    refusal,
};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Either, Full, Limited};
use tokio::time::{sleep, timeout};
use tower_layer::Layer;
use tower_service::Service;
use tracing::{Instrument as _, Span};

use crate::config::options::Options;
use crate::node::ClusterKit;
use crate::rt::runtime::Runtimes;
use crate::rt::tasks::{Ended, Task};
use crate::service::backend::NodeBackend;

/// The maximum body of a request to the application, and of a forwarded request or response.
const BODY_MAX_BYTES: usize = 16 << 20;

/// The timeout of a forwarded request.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a request waits for a reachable owner.
const OWNER_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before forwarding is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// After how many leases without a renewal a node stops waiting for forwarded requests.
const CUT_OFF_LEASES: u32 = 3;

type KeyOf = dyn Fn(&Parts) -> Option<Vec<u8>> + Send + Sync;

/// Sends each request to the node that owns its key.
///
/// - On the owner, the request runs under [`ClusterKit::guard`]: a planned change of the owner waits for it, and a
///   response that comes after the ownership has ended is replaced by status 504. The handler finds the ownership as
///   [`OwnedKey`] in the extensions of the request.
/// - Another node buffers the body, forwards the request, and returns the response, which must complete within 30 s and
///   16 MiB. So a client that wants an endless stream connects to the owner directly. If the owner changes meanwhile, a
///   request that was not sent yet goes to the new owner, and one that was sent gets status 504 unless its response
///   comes within 1 s. So does a request whose forwarding node has been cut off from the cluster for three leases.
/// - A request that was forwarded to the wrong node gets status 421 with the address of the owner in the header
///   `x-clusterkit-owner`, and a gRPC request the status `UNAVAILABLE` with this header. The forwarding node then
///   retries, for up to 5 s.
/// - A request without a key runs where it arrives, without an [`OwnedKey`].
///
/// # Examples
/// A counter for each name, on one port with the cluster. Any node accepts any request.
/// ```
/// use std::collections::HashMap;
/// use std::sync::{Arc, Mutex};
///
/// use axum::extract::{Extension, Path, State};
/// use axum::routing::post;
/// use clusterkit::{ClusterKit, Options, OwnedKey, OwnerLayer};
///
/// type Counters = Arc<Mutex<HashMap<String, u64>>>;
///
/// async fn count(
///     State(counters): State<Counters>,
///     Extension(_owned): Extension<OwnedKey>, // Without it, another node could count, too.
///     Path(name): Path<String>,
/// ) -> String {
///     let mut counters = counters.lock().unwrap();
///     let count = counters.entry(name).or_default();
///     *count += 1;
///     count.to_string()
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// # let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
/// let ck = ClusterKit::start(options).await?;
/// let app = axum::Router::new()
///     .route("/count/{name}", post(count))
///     .layer(OwnerLayer::by_segment(&ck, 1))
///     .with_state(Counters::default());
/// ck.serve(app);
/// # ck.shutdown().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct OwnerLayer {
    node: ClusterKit,
    key: Arc<KeyOf>,
    service: Option<Arc<str>>,
    client: HttpClient,
}

/// The ownership of the key of a request, for its handler: see [`OwnerLayer`].
///
/// It is an extension of the request. With the feature `axum`, a handler can take it as an argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnedKey(OwnershipToken);

impl OwnedKey {
    /// Returns the partition of the key.
    #[must_use]
    pub const fn partition(&self) -> PartitionId {
        self.0.partition()
    }

    /// Returns the epoch of the ownership. Storage that several nodes can write to refuses a write with a lower epoch
    /// than it has seen.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.0.epoch()
    }
}

#[cfg(feature = "axum")]
impl<S: Sync> axum_core::extract::FromRequestParts<S> for OwnedKey {
    type Rejection = (http::StatusCode, &'static str);

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        let missing = "this handler needs an `OwnedKey`: put its route behind an `OwnerLayer` that finds a key in the request\n";
        let found = head.extensions.get().copied();
        found.ok_or((http::StatusCode::INTERNAL_SERVER_ERROR, missing))
    }
}

impl fmt::Debug for OwnerLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnerLayer")
            .field("node", &self.node)
            .field("service", &self.service)
            .finish_non_exhaustive()
    }
}

impl OwnerLayer {
    /// Returns a layer whose key is a part of the path, decoded as axum's `Path` does it. Parts are counted from 0:
    /// with 1, the key of `/carts/ann` and of `/carts/ann/items/7` is `ann`. So everything about one cart has one
    /// owner.
    pub fn by_segment(node: &ClusterKit, index: usize) -> Self {
        Self::by(node, move |request| {
            let mut segments = request.uri.path().strip_prefix('/')?.split('/');
            let segment = segments.nth(index).filter(|it| !it.is_empty())?;
            Some(unescape(segment))
        })
    }

    /// Returns a layer that finds the key of a request with `key`. The path and the query in [`Parts`] are still
    /// escaped: decode them, or one key can have two owners.
    pub fn by(
        node: &ClusterKit,
        key: impl Fn(&Parts) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let network = &node.inner().settings.environment.network;
        Self {
            node: node.clone(),
            key: Arc::new(key),
            service: None,
            client: client(network),
        }
    }

    /// Forwards requests to the address that each node announces with [`Options::service`](crate::Options::service)
    /// under `name`: for applications with a port of their own. By default, requests go to the port of the cluster.
    /// gRPC requests are forwarded only there: with a separate port, a node that is not the owner responds with
    /// `UNAVAILABLE` and names the owner. A secured cluster does not encrypt these requests.
    #[must_use]
    pub fn service(mut self, name: &str) -> Self {
        self.service = Some(Arc::from(name));
        self.client = client(&self.node.inner().settings.open_network);
        self
    }

    /// Returns the id and the address of the owner of `partition`. That can be this node, when it has become the owner
    /// since the request arrived.
    fn owner(&self, partition: PartitionId) -> Option<(String, String)> {
        let owner = self.node.primary(partition)?;
        let address = match &self.service {
            Some(name) => owner.service(name)?,
            None => &owner.address,
        };
        Some((owner.id.to_string(), address.to_owned()))
    }

    /// Returns the process that owns `partition`.
    fn owning_process(&self, partition: PartitionId) -> Option<(RaftId, Incarnation)> {
        let owner = self.node.primary(partition)?;
        Some((owner.raft_id, owner.incarnation))
    }

    /// Waits until `process` does not own `partition` any more, or this node has been cut off for so long that it
    /// cannot know.
    async fn rerouted(&self, partition: PartitionId, process: Option<(RaftId, Incarnation)>) {
        // Most responses come sooner, and then cost no subscription to the topology.
        sleep(RETRY_PAUSE).await;
        let inner = self.node.inner();
        let (begun, wait) = (self.node.now(), inner.settings.timing.leases.wait());
        loop {
            let view = inner.view();
            let since_contact = self
                .node
                .now()
                .saturating_since(inner.ownership.last_contact().max(begun));
            let is_cut_off =
                view.state.config().strict_lease && since_contact > wait * CUT_OFF_LEASES;
            if is_cut_off || self.owning_process(partition) != process {
                return;
            }
            // Check again after a timeout as after a change.
            let _ = timeout(wait, self.node.changed(view.topology.epoch())).await;
        }
    }

    /// Forwards a request to the owner of `partition`. Looks for another owner while nothing was sent.
    async fn forward(
        &self,
        partition: PartitionId,
        head: &Parts,
        body: Bytes,
    ) -> Response<WholeBody> {
        let headers = [(FORWARDED, self.node.node_id().to_string())];
        let mut deadline = pin!(sleep(OWNER_TIMEOUT));
        loop {
            let process = self.owning_process(partition);
            if let Some((_, address)) = self.owner(partition) {
                let (request, rerouted) = ((head, body.clone()), self.rerouted(partition, process));
                match forward_until(
                    &self.client,
                    &address,
                    request,
                    &headers,
                    FORWARD_TIMEOUT,
                    rerouted,
                )
                .await
                {
                    Ok(response) if !response.headers().contains_key(UNSEEN) => return response,
                    Err(error) if !matches!(error, HttpError::Unreachable { .. }) => {
                        let is_grpc = is_grpc(&head.headers);
                        return self.refuse(is_grpc, ProblemCode::OutcomeUnknown, &error);
                    }
                    Ok(_) | Err(_) => {}
                }
                if self.owning_process(partition) != process {
                    // The time was spent on the previous owner.
                    deadline.set(sleep(OWNER_TIMEOUT));
                }
            }
            tokio::select! {
                () = &mut deadline => return self.misdirected(partition, is_grpc(&head.headers)),
                () = sleep(RETRY_PAUSE) => {}
            }
        }
    }

    /// Returns the response to a request that this node neither handles nor forwards.
    fn misdirected(&self, partition: PartitionId, is_grpc: bool) -> Response<WholeBody> {
        let owner = self.owner(partition);
        let message = match &owner {
            Some((id, address)) => format!("partition {partition} is owned by {id} at {address}"),
            None => format!("partition {partition} has no reachable owner"),
        };
        let code = match owner {
            Some(_) => ProblemCode::StaleRoute,
            None => ProblemCode::NotReady,
        };
        let mut response = self.refuse(is_grpc, code, &message);
        if let Some((_, address)) = owner
            && let Ok(address) = HeaderValue::try_from(address)
        {
            response.headers_mut().insert(OWNER, address);
        }
        let unseen = HeaderValue::from_static("1");
        response.headers_mut().insert(UNSEEN, unseen);
        response
    }

    fn refuse(
        &self,
        is_grpc: bool,
        code: ProblemCode,
        message: &dyn fmt::Display,
    ) -> Response<WholeBody> {
        let epoch = self.node.topology().epoch();
        refusal(is_grpc, &Problem::new(code, message).with_epoch(epoch))
    }
}

/// Returns the client that forwards requests over `network`.
fn client(network: &Arc<dyn Network>) -> HttpClient {
    let mut limits = ClientLimits::default();
    limits.response_bytes = BODY_MAX_BYTES;
    if let Some(files) = network.open_file_limit() {
        // The servers of the process may take more than half, and each other node has a pool.
        limits.connections_per_address = limits.connections_per_address.min(files / 16);
    }
    HttpClient::over(Arc::clone(network), limits)
}

impl<S> Layer<S> for OwnerLayer {
    type Service = ByOwner<S>;

    fn layer(&self, inner: S) -> ByOwner<S> {
        let layer = Arc::new(self.clone());
        ByOwner { inner, layer }
    }
}

/// The service of an [`OwnerLayer`].
#[derive(Clone, Debug)]
pub struct ByOwner<S> {
    inner: S,
    /// Servers clone a service several times for each request.
    layer: Arc<OwnerLayer>,
}

impl<S, B, R> Service<Request<B>> for ByOwner<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
    B: Body + Send + 'static,
    B::Data: Send,
    B::Error: Into<BodyError>,
    R: Body<Data = Bytes> + Send,
    R::Error: Into<BodyError>,
{
    type Response = Response<Either<R, WholeBody>>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        // The clone may not be ready yet.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let layer = Arc::clone(&self.layer);
        let mut span = Span::current();
        if span.is_none() {
            // A server of the application that makes no spans itself.
            span = tracing::info_span!("request");
            continue_trace(&span, request.headers());
        }
        async move {
            let (head, body) = request.into_parts();
            let Some(key) = (layer.key)(&head) else {
                let response = inner.call(Request::from_parts(head, body)).await?;
                return Ok(response.map(Either::Left));
            };
            let partition = layer.node.partition(&key);
            let is_grpc = is_grpc(&head.headers);
            let mut waiting = Some((head, body));
            let guarded = layer.node.guard(partition, async |token| {
                let (mut head, body) = waiting.take()?;
                head.extensions.insert(OwnedKey(token));
                Some(inner.call(Request::from_parts(head, body)).await)
            });
            let guarded = guarded.await;
            let response = match (guarded, waiting) {
                (Ok(Some(response)), _) => return Ok(response?.map(Either::Left)),
                (_, None) => {
                    let message = "this node lost the partition while it handled the request";
                    layer.refuse(is_grpc, ProblemCode::OutcomeUnknown, &message)
                }
                // A server of the application may not send the trailers of gRPC over the connections between nodes.
                (_, Some((head, _)))
                    if head.headers.contains_key(FORWARDED)
                        || (layer.service.is_some() && is_grpc) =>
                {
                    layer.misdirected(partition, is_grpc)
                }
                (_, Some((head, body))) => {
                    match Limited::new(body, BODY_MAX_BYTES).collect().await {
                        Ok(body) => {
                            Box::pin(layer.forward(partition, &head, body.to_bytes())).await
                        }
                        Err(error) => layer.refuse(is_grpc, ProblemCode::BodyTooLarge, &error),
                    }
                }
            };
            Ok(response.map(Either::Right))
        }
        .instrument(span)
        .boxed()
    }
}

impl Options {
    /// Lets `service` handle all requests to the port of the cluster whose paths are not the cluster's, even while the
    /// node is still looking for its cluster. [`ClusterKit::serve`] has the details. Use that function for a service
    /// that needs the node, as [`OwnerLayer`] does.
    pub fn serve<S, R>(mut self, service: S) -> Self
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + Sync + 'static,
        S::Future: Send,
        S::Error: fmt::Display + Send,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BodyError>,
    {
        let handler = Arc::new(TowerHandler::new(service, BODY_MAX_BYTES));
        self.program = Some(Arc::new(move |runtimes| {
            let (handler, runtimes) = (Arc::clone(&handler), runtimes.clone());
            Arc::new(OnAppRuntime { handler, runtimes })
        }));
        self
    }
}

impl ClusterKit {
    /// Lets `service` handle all requests to the port of the cluster whose paths are not the cluster's: an axum
    /// `Router`, for example. It replaces an earlier service. These paths are reserved: everything below `/v1/` and
    /// `/peer/`, `/health`, `/ready` and `/metrics`, and from the Go releases `/cluster`, `/partitions`, `/nodes`,
    /// `/consensus` and `/join`.
    ///
    /// In a cluster that is not secured, every client that reaches this port can also remove nodes. So give a public
    /// service a port of its own, with [`Options::service`](crate::Options::service) and [`OwnerLayer::service`].
    /// ClusterKit does not check the origin of requests to the service.
    ///
    /// Until this function is called, these requests go to the service of [`Options::serve`], or get status 503.
    ///
    /// Requests run on the async runtime that started the node, with their whole body, up to 16 MiB. Clients may use
    /// HTTP/1.1 or HTTP/2, which gRPC needs: without TLS, HTTP/2 requires prior knowledge. The service can stream its
    /// response, but it cannot respond before the request has ended, and cannot upgrade the connection. When the node
    /// stops, responses are sent to their end; one that is idle for half a second is aborted.
    pub fn serve<S, R>(&self, service: S)
    where
        S: Service<Request<Full<Bytes>>, Response = Response<R>> + Clone + Send + Sync + 'static,
        S::Future: Send,
        S::Error: fmt::Display + Send,
        R: Body<Data = Bytes> + Send + 'static,
        R::Error: Into<BodyError>,
    {
        let handler = Arc::new(TowerHandler::new(service, BODY_MAX_BYTES));
        let runtimes = self.inner().runtimes.clone();
        let program: Arc<dyn Handler> = Arc::new(OnAppRuntime { handler, runtimes });
        self.inner().program.store(Some(Arc::new(program)));
    }

    /// Returns what operators and clients of the cluster use, such as `/v1/topology` and `/metrics`, as a service for
    /// another server of the application. With axum: `router.nest_service("/cluster", ck.endpoints())`.
    ///
    /// Other nodes do not use it: they need the port of the cluster.
    ///
    /// In a cluster that is not secured, every client that reaches these paths can remove nodes. In a secured one,
    /// clients send a token: give the other server TLS, or the token crosses the network in the clear.
    #[must_use]
    pub fn endpoints(&self) -> Endpoints {
        let backend = NodeBackend::new(Arc::clone(self.inner())).without_app();
        let api = ClusterApi::new(Arc::new(backend), ApiLimits::default());
        Endpoints::new(api, self.inner().local.stop.clone())
    }
}

/// Runs requests on the runtime of the application, so that they cannot block that of the node.
struct OnAppRuntime<H> {
    handler: Arc<H>,
    runtimes: Runtimes,
}

#[async_trait]
impl<H: Handler> Handler for OnAppRuntime<H> {
    fn accept(&self, head: &ServerRequest) -> Result<usize, Box<ServerResponse>> {
        self.handler.accept(head)
    }

    async fn handle(&self, request: ServerRequest) -> ServerResponse {
        if self.runtimes.is_shared() {
            return self.handler.handle(request).await;
        }
        let handler = Arc::clone(&self.handler);
        let handling = async move { handler.handle(request).await }.in_current_span();
        match Task::spawn_on(&self.runtimes.program, handling)
            .join()
            .await
        {
            Ended::Done(response) => response,
            Ended::Panicked(panic) => {
                tracing::error!(%panic, "the application's service panicked");
                self.refuse(500, "the service panicked")
            }
            Ended::Aborted => self.refuse(503, "the application is stopping"),
        }
    }
}
