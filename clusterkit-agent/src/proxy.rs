//! The path of a client's request: to the owner of its key by [`OwnerLayer`], and there to the application.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{CONNECTION, COOKIE, HOST, TE, TRANSFER_ENCODING, UPGRADE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version};
use axum::response::Response;
use clusterkit::{OwnedKey, OwnerLayer, StreamedBody};
use futures_util::{FutureExt, TryFutureExt};
use http_body_util::Either;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;
use tower::{Layer, Service as _, service_fn};

use crate::application::{FENCING_TOKEN, HOOK, PARTITION, Run};
use crate::key::Routes;
use crate::partitions::Partitions;
use crate::problem::{Problem, is_grpc};
use crate::server::Handler;

/// The cluster port has the application's paths below this one, because it reserves `/v1`, `/health` and others.
const PREFIX: &str = "/app";

/// How long a request waits for the hook `acquired`.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a request that waits for the application looks at the owner. Longer than the timer of `workers`.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// What the layer and the application need of a request, whose target has [`PREFIX`] in between.
#[derive(Clone)]
struct Routed {
    key: Option<Vec<u8>>,
    target: Uri,
}

/// The client of a connection to `--listen`.
struct Client {
    address: SocketAddr,
    /// The IP address of `address`, formatted once.
    ip: HeaderValue,
}

struct Proxy {
    partitions: Arc<Partitions>,
    routes: Routes,
    /// Upgraded connections. The layer closes each when its ownership ends.
    tunnels: TaskTracker,
}

/// Serves forwarded requests on the cluster port, and returns what makes the handlers for `--listen`.
pub(crate) fn start(
    partitions: &Arc<Partitions>,
    routes: Routes,
) -> impl Fn(SocketAddr) -> Handler + use<> {
    // It lives as long as the process, and a request then copies only a reference.
    let proxy: &'static Proxy = Box::leak(Box::new(Proxy {
        partitions: Arc::clone(partitions),
        routes,
        tunnels: TaskTracker::new(),
    }));
    let to_application = service_fn(move |request: Request| async move {
        let is_grpc = is_grpc(request.headers());
        let delivered = proxy.deliver(request).await;
        Ok::<_, Infallible>(delivered.unwrap_or_else(|it| it.respond(is_grpc)))
    });
    let key = |head: &Parts| head.extensions.get::<Routed>()?.key.clone();
    let layer = OwnerLayer::by(&partitions.node, key);
    let make_handler = move |client: Option<Client>| -> Handler {
        // One for each connection, so that threads do not contend for its reference count.
        let to_owner = layer.layer(to_application);
        Box::new(move |request| {
            let (mut head, body) = request.into_parts();
            if let Err(problem) = proxy.prepare(&mut head, client.as_ref()) {
                return problem.refuse(&head.headers);
            }
            // The services are always ready.
            let routing = to_owner.clone().call(Request::from_parts(head, body));
            routing.map_ok(|it| it.map(unbox)).boxed()
        })
    };
    let from_node = Arc::new(make_handler(None));
    let from_node = move |request: Request<StreamedBody>| from_node(request.map(Body::new));
    partitions.node.serve_streaming(service_fn(from_node));
    move |address| {
        let ip = HeaderValue::try_from(address.ip().to_canonical().to_string());
        let ip = ip.expect("invariant: an IP address has no control characters");
        make_handler(Some(Client { address, ip }))
    }
}

impl Proxy {
    /// Finds the key of a request, and removes the headers that only an agent may set. A request without a `client`
    /// comes from another node.
    fn prepare(&self, head: &mut Parts, client: Option<&Client>) -> Result<(), Problem> {
        match client {
            Some(client) => client.adapt(head)?,
            None => head.uri = without_prefix(&head.uri)?,
        }
        // HTTP/2 has the host in the target.
        if let Some(Ok(host)) = head
            .uri
            .authority()
            .map(|it| HeaderValue::try_from(it.as_str()))
        {
            head.headers.entry(HOST).or_insert(host);
        }
        // CGI and WSGI read `_` as `-`.
        let is_reserved = |name: &&HeaderName| {
            name.as_str().get(2..12) == Some("clusterkit")
                && [PARTITION, FENCING_TOKEN, HOOK]
                    .iter()
                    .any(|it| name.as_str().replace('_', "-") == it.as_str())
        };
        for name in Vec::from_iter(head.headers.keys().filter(is_reserved).cloned()) {
            head.headers.remove(name);
        }
        let key = self.routes.key(head)?;
        let target = head.uri.path_and_query();
        let target = target.cloned().map(Uri::from).unwrap_or_default();
        let prefixed = [
            PREFIX,
            target.path_and_query().map_or("/", |it| it.as_str()),
        ]
        .concat();
        head.uri = Uri::try_from(prefixed).map_err(Problem::invalid)?;
        head.extensions.insert(Routed { key, target });
        Ok(())
    }

    /// Passes a request to the application of this node. One with a key runs under `guard` here.
    async fn deliver(&self, request: Request) -> Result<Response, Problem> {
        let (mut head, body) = request.into_parts();
        let routed = head.extensions.remove::<Routed>();
        head.uri = routed.expect("invariant: `prepare` has seen it").target;
        let client = head.extensions.remove::<OnUpgrade>();
        remove_hop_by_hop(&mut head.headers, client.is_some());
        let key = head.extensions.get::<OwnedKey>().copied();
        let run = match key {
            Some(key) => {
                head.headers.insert(PARTITION, key.partition().0.into());
                head.headers.insert(FENCING_TOKEN, key.epoch().0.into());
                match self.partitions.owner(key.partition(), key.epoch()) {
                    Some(run) => run,
                    None => Box::pin(self.wait_for_owner(key)).await?,
                }
            }
            None => self.partitions.application.current()?,
        };
        let mut response = tokio::select! {
            biased;
            response = run.send(Request::from_parts(head, body)) => response?,
            Some(problem) = self.superseded(key) => return Err(problem),
        };
        let is_upgraded = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        remove_hop_by_hop(response.headers_mut(), is_upgraded);
        *response.version_mut() = Version::default();
        if let Some(client) = client.filter(|_| is_upgraded) {
            let application = hyper::upgrade::on(&mut response);
            self.tunnels.spawn(async move {
                let (client, application) = tokio::try_join!(client, application).ok()?;
                let (mut client, mut application) =
                    (TokioIo::new(client), TokioIo::new(application));
                copy_bidirectional(&mut client, &mut application).await.ok()
            });
        }
        Ok(response)
    }

    /// Waits until another node is the primary of `key`, so that a response would be refused.
    async fn superseded(&self, key: Option<OwnedKey>) -> Option<Problem> {
        let partition = key?.partition();
        loop {
            sleep(OWNER_CHECK_INTERVAL).await;
            if !self.partitions.node.topology().is_primary(partition) {
                return Some(Problem::unknown(format!(
                    "this node lost partition {partition} before its application responded"
                )));
            }
        }
    }

    /// Waits until the application has acquired the partition of `key`.
    async fn wait_for_owner(&self, key: OwnedKey) -> Result<Arc<Run>, Problem> {
        let partition = key.partition();
        let give_up = async {
            self.partitions.application.current()?;
            tokio::select! {
                () = key.releasing() => {}
                () = sleep(ACQUIRE_TIMEOUT) => {}
            }
            Err(Problem::unavailable(format!(
                "the application has not acquired partition {partition}"
            )))
        };
        tokio::select! {
            biased;
            run = self.partitions.acquired(partition, key.epoch()) => Ok(run),
            failed = give_up => failed,
        }
    }
}

impl Client {
    /// Names this client in its request, and makes that fit for HTTP/1.1.
    fn adapt(&self, head: &mut Parts) -> Result<(), Problem> {
        head.extensions.insert(ConnectInfo(self.address));
        // Servers trust this header from a loopback address, so its last element must be ours.
        if head.headers.append(FORWARDED_FOR, self.ip.clone()) {
            join_lines(&mut head.headers, FORWARDED_FOR, b", ")?;
        }
        // HTTP/1.1 allows only one line (RFC 9113, section 8.2.3).
        if head.version == Version::HTTP_2 && head.headers.contains_key(COOKIE) {
            join_lines(&mut head.headers, COOKIE, b"; ")?;
        }
        Ok(())
    }
}

fn join_lines(headers: &mut HeaderMap, name: HeaderName, separator: &[u8]) -> Result<(), Problem> {
    let lines = headers.get_all(&name).iter().map(HeaderValue::as_bytes);
    let joined = Vec::from_iter(lines).join(separator);
    headers.insert(name, joined.try_into().map_err(Problem::invalid)?);
    Ok(())
}

fn unbox(
    body: Either<Body, impl HttpBody<Data = Bytes, Error = Infallible> + Send + 'static>,
) -> Body {
    match body {
        Either::Left(body) => body,
        Either::Right(whole) => Body::new(whole),
    }
}

fn without_prefix(uri: &Uri) -> Result<Uri, Problem> {
    let target = uri
        .path_and_query()
        .and_then(|it| it.as_str().strip_prefix(PREFIX));
    let target = target
        .filter(|it| it.starts_with('/'))
        .and_then(|it| it.parse().ok());
    let message = "this is the port of the cluster: the application is at --listen, which is the service `app`";
    target.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", message))
}

/// Removes the headers that concern one connection (RFC 9110, section 7.6.1).
fn remove_hop_by_hop(headers: &mut HeaderMap, keeps_upgrade: bool) {
    static ALWAYS: [HeaderName; 5] = [
        CONNECTION,
        TE,
        TRANSFER_ENCODING,
        UPGRADE,
        HeaderName::from_static("keep-alive"),
    ];
    // Most messages have none, and one pass costs less than a lookup for each name.
    let mut names = Vec::from_iter(headers.keys().filter(|it| ALWAYS.contains(it)).cloned());
    if names.is_empty() {
        return;
    }
    let upgrade = headers.get(UPGRADE).filter(|_| keeps_upgrade).cloned();
    let named = headers.get_all(CONNECTION).iter();
    let named = named.flat_map(|it| it.as_bytes().split(|byte| *byte == b','));
    let named = named.filter(|it| !it.eq_ignore_ascii_case(b"keep-alive"));
    let named = named.filter_map(|it| HeaderName::from_bytes(it.trim_ascii()).ok());
    // A client must not shed what proxies have recorded about it.
    names.extend(named.filter(|it| !it.as_str().contains("forwarded")));
    for name in names {
        headers.remove(name);
    }
    if let Some(upgrade) = upgrade {
        headers.insert(UPGRADE, upgrade);
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cookies_of_http2_become_one_line() {
        let client = Client {
            address: ([127, 0, 0, 1], 1).into(),
            ip: HeaderValue::from_static("127.0.0.1"),
        };
        let request = Request::get("/").version(Version::HTTP_2);
        let request = request.header(COOKIE, "a=1").header(COOKIE, "b=2");
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        client.adapt(&mut head).unwrap();
        assert_eq!(Vec::from_iter(head.headers.get_all(COOKIE)), ["a=1; b=2"]);
    }
}
