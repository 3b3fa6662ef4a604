//! Integration with `tower` services, such as those of axum and tonic: [`OwnerLayer`] routes each
//! request to the node that owns its key, and [`ClusterKit::serve`] serves requests on the port of
//! the cluster.

mod body;
mod by_owner;
mod classify;
mod forward;
mod key;
mod origin;
mod owner;
#[cfg(feature = "axum")]
mod router;
mod serve;
#[cfg(test)]
mod tests;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::id::PartitionId;
use clusterkit_core::node::Node;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::headers::{FORWARDED, OWNER, RELAY, UNSEEN};
use clusterkit_http::query::unescape;
use clusterkit_http::tower::proxy::Proxy;
use clusterkit_http::tower::rules::FromNode;
use clusterkit_http::tower::{WholeBody, refusal};
use http::header::LOCATION;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, Uri};

use crate::node::ClusterKit;
pub use by_owner::ByOwner;
pub use key::OwnedKey;
use key::Streams;

const PORT_IS_OPEN: &str = "the port of `OwnerLayer::service` is not secured: a client can forge \
                            the forwarding headers there";

/// The maximum body of a request to the service of [`ClusterKit::serve`].
const BODY_MAX_BYTES: usize = 16 << 20;

/// The longest delay before forwarding is retried. Most responses come sooner.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Parsed in advance, because a lookup by a string would parse the header name for each request.
static FORWARDED_NAME: HeaderName = HeaderName::from_static(FORWARDED);
static RELAY_NAME: HeaderName = HeaderName::from_static(RELAY);

type KeyOf = dyn Fn(&Parts) -> Option<Vec<u8>> + Send + Sync;

/// Sends each request to the node that owns its key.
///
/// - On the owner, the request runs under [`ClusterKit::guard`], so a planned change of the owner
///   waits for it. For a `GET` or `HEAD`, which may be a long poll, the change waits for at most 1
///   s. The request is then sent again to the next owner, which must respond within
///   `handover_deadline`. When the ownership has ended, the handler is dropped, and the client gets
///   status 504. The handler finds the ownership as [`OwnedKey`] in the extensions of the request.
/// - A response of unknown length or an upgraded connection ends with the ownership: see
///   [`OwnedKey::releasing`].
/// - Any other node acts as a reverse proxy. It forwards the request, and streams bodies and
///   upgraded connections, including WebSockets over HTTP/2, in both directions. It waits for the
///   response as long as it can reach the owner. If the owner changes meanwhile, a request that was
///   not sent yet goes to the new owner, and a request that was already sent gets status 504 unless
///   its response begins within 1 s. The same happens to a request whose forwarding node has been
///   cut off from the cluster for three leases. While the link to the owner is broken, requests go
///   through a third node.
/// - A request that was forwarded to the wrong node gets status 421 with the address of the owner
///   in the header `x-clusterkit-owner`, and a gRPC request the status `UNAVAILABLE` with this
///   header. The forwarding node then retries, for up to 5 s.
/// - Status 429 or 503 from the inner service promises that the request had no effect, so clients
///   retry it. The layer adds the header `x-clusterkit-no-effect`, so that clients can tell this
///   response from the same status sent by a proxy.
/// - The node that the client has reached appends an element to the header `Forwarded`, even if it
///   is the owner.
/// - A request without a key runs where it arrives, without an [`OwnedKey`].
///
/// On the cluster port, the layer works under axum's `nest`. On the application's own port, see
/// `keep_prefix` (feature `axum`).
///
/// # Examples
/// A counter for each name, on one port with the cluster. Any node accepts any request.
/// ```
/// use std::collections::HashMap;
/// use std::sync::{Arc, Mutex};
///
/// use axum::extract::{Extension, Path, State};
/// use axum::routing::post;
/// use clusterkit::routing::{OwnedKey, OwnerLayer};
/// use clusterkit::{ClusterKit, Options};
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
    redirects: bool,
    /// Whether the owner serves forwarded requests with the router of the application's own port.
    keeps_prefix: bool,
    /// Whether a panic unwinds in this build.
    unwinds: bool,
    proxy: Proxy,
    streams: Arc<Streams>,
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
    /// Returns a layer whose key is a part of the path, decoded as axum's `Path` does it. Parts are
    /// counted from 0: with 1, the key of `/carts/ann` and of `/carts/ann/items/7` is `ann`. So
    /// everything about one cart has one owner.
    pub fn by_segment(node: &ClusterKit, index: usize) -> Self {
        Self::by(node, move |request| {
            let mut segments = request.uri.path().strip_prefix('/')?.split('/');
            let segment = segments.nth(index).filter(|segment| !segment.is_empty())?;
            Some(unescape(segment))
        })
    }

    /// Returns a layer that finds the key of a request with `key`. The path and the query in
    /// [`Parts`] are still escaped: decode them, or one key can have two owners.
    pub fn by(
        node: &ClusterKit,
        key: impl Fn(&Parts) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        let network = Arc::clone(&node.inner.settings.environment.network);
        let streams = Streams::of(&node.inner.ownership);
        Self {
            node: node.clone(),
            key: Arc::new(key),
            service: None,
            redirects: false,
            keeps_prefix: false,
            unwinds: cfg!(panic = "unwind"),
            proxy: Proxy::new(network, streams.slots.clone()).multiplexed(),
            streams,
        }
    }

    /// Forwards requests to the address that each node announces with
    /// [`Options::service`](crate::Options::service) under `name`: for applications with a port of
    /// their own. By default, requests go to the port of the cluster. gRPC requests are forwarded
    /// only there: with a separate port, a node that is not the owner responds with `UNAVAILABLE`
    /// and names the owner. A secured cluster does not encrypt these requests.
    #[must_use]
    pub fn service(mut self, name: &str) -> Self {
        self.service = Some(Arc::from(name));
        self.keeps_prefix = true;
        if self.node.inner.security.credentials.is_some() {
            self.node.inner.notices.warn(PORT_IS_OPEN);
        }
        let network = Arc::clone(&self.node.inner.settings.open_network);
        self.proxy = Proxy::new(network, self.streams.slots.clone());
        self
    }

    /// Responds with status 307 and the owner's address instead of forwarding: for clients that can
    /// reach every node. The address is that of [`service`](Self::service), or else the cluster
    /// port. Upgrades and gRPC calls are not redirected, because their clients do not follow.
    #[must_use]
    pub const fn redirect(mut self) -> Self {
        self.redirects = true;
        self
    }

    /// Forwards a request from the application's own port with the prefix that axum's `nest` has
    /// removed. Use this if the application serves the same router on the cluster port. By default,
    /// the cluster port gets the path that this layer sees. [`service`](Self::service) implies this
    /// setting.
    #[cfg(feature = "axum")]
    #[must_use]
    pub const fn keep_prefix(mut self) -> Self {
        self.keeps_prefix = true;
        self
    }

    /// Returns whether another node has forwarded `head`.
    #[must_use]
    pub fn is_forwarded(&self, head: &Parts) -> bool {
        // Nodes do not authenticate to the port of a service.
        head.headers.contains_key(&FORWARDED_NAME)
            && (self.service.is_some() || origin::is_from_member(&self.node.inner.security, head))
    }

    /// Returns whether the service that gets forwarded requests takes at most [`BODY_MAX_BYTES`].
    fn limits_bodies(&self) -> bool {
        self.service.is_none() && self.streams.limits_bodies.load(Ordering::Relaxed)
    }

    /// Returns the id and the address of the owner of `partition`. That can be this node, when it
    /// has become the owner since the request arrived.
    fn owner(&self, partition: PartitionId) -> Option<(String, String)> {
        let owner = self.node.primary(partition)?;
        Some((owner.id.to_string(), self.address_of(&owner)?.to_owned()))
    }

    /// Returns the address at which `node` serves forwarded requests.
    fn address_of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        match &self.service {
            Some(name) => node.service(name),
            None => Some(&node.address),
        }
    }

    /// Returns a redirect to the owner of `partition`, if that is another node.
    fn redirection(&self, partition: PartitionId, head: &Parts) -> Option<Response<WholeBody>> {
        let (id, address) = self.owner(partition)?;
        if id == self.node.node_id().as_str() {
            return None;
        }
        let scheme = match (&self.service, &self.node.inner.security.credentials) {
            // The client keeps the scheme with which it has reached this service.
            (Some(_), _) => "",
            (None, Some(_)) => "https:",
            (None, None) => "http:",
        };
        let target = head.uri.path_and_query()?;
        // Convert from bytes, because the target need not be ASCII.
        let location = format!("{scheme}//{address}{target}").into_bytes();
        let location = HeaderValue::try_from(location).ok()?;
        // Our clients follow the header with the owner, and read the epoch in the error document.
        let mut response = self.misdirected(partition, false);
        *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
        response.headers_mut().insert(LOCATION, location);
        Some(response)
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
        let mut response = refusal(is_grpc, &Problem::new(code, message).with_epoch(epoch));
        response.extensions_mut().insert(FromNode);
        response
    }
}

/// Restores the prefix that a router has removed for a nested service, because the owner's router
/// will remove it again. Other changes of the request target are kept, because a middleware may
/// have changed the body to match them.
fn restore_prefix(head: &mut Parts, received: Option<Uri>) {
    let path = head.uri.path();
    let has_prefix = |original: &Uri| {
        original.path() != path && (path == "/" || original.path().ends_with(path))
    };
    let Some(received) = received.filter(has_prefix) else {
        return;
    };
    let query = head.uri.query().map(|query| format!("?{query}"));
    let target = format!("{}{}", received.path(), query.unwrap_or_default());
    let mut parts = head.uri.clone().into_parts();
    parts.path_and_query = target.parse().ok().or(parts.path_and_query);
    if let Ok(uri) = Uri::from_parts(parts) {
        head.uri = uri;
    }
}

/// Returns the target with which a request has reached an axum router.
#[cfg(feature = "axum")]
fn original_uri(head: &Parts) -> Option<Uri> {
    let original = head.extensions.get::<axum::extract::OriginalUri>();
    original.map(|original| original.0.clone())
}

#[cfg(not(feature = "axum"))]
const fn original_uri(_: &Parts) -> Option<Uri> {
    None
}

/// Returns the address of the client of an axum server that provides it.
#[cfg(feature = "axum")]
fn client_address(head: &Parts) -> Option<IpAddr> {
    let info = (head.extensions).get::<axum::extract::ConnectInfo<std::net::SocketAddr>>();
    info.map(|info| info.0.ip())
}

#[cfg(not(feature = "axum"))]
const fn client_address(_: &Parts) -> Option<IpAddr> {
    None
}
