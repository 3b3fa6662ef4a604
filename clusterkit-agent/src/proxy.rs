//! The path of a client's request: to the owner of its key by [`OwnerLayer`], and there to the application.

use std::convert::Infallible;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{CONNECTION, HOST, TE, TRANSFER_ENCODING, UPGRADE};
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
use tower::util::BoxCloneSyncService;
use tower::{Layer, Service as _, service_fn};

use crate::application::{FENCING_TOKEN, HOOK, PARTITION, Run};
use crate::key::Routes;
use crate::partitions::Partitions;
use crate::problem::{Problem, is_grpc};

pub(crate) type Service = BoxCloneSyncService<Request, Response, Infallible>;

/// The cluster port has the application's paths below this one, because it reserves `/v1`, `/health` and others.
const PREFIX: &str = "/app";

/// How long a request waits for the hook `acquired`.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

#[derive(Clone)]
struct Key(Vec<u8>);

struct Proxy {
    partitions: Arc<Partitions>,
    routes: Routes,
    /// Upgraded connections. The layer closes each when its ownership ends.
    tunnels: TaskTracker,
}

/// Serves forwarded requests on the cluster port, and returns the service for `--listen`.
pub(crate) fn start(partitions: &Arc<Partitions>, routes: Routes) -> Service {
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
    let key = |head: &Parts| head.extensions.get().map(|Key(key)| key.clone());
    let to_owner = OwnerLayer::by(&partitions.node, key).layer(to_application);
    let route = move |request: Request, is_forwarded: bool| {
        let (mut head, body) = request.into_parts();
        if let Err(problem) = proxy.prepare(&mut head, is_forwarded) {
            return ready(Ok(problem.respond(is_grpc(&head.headers)))).left_future();
        }
        // The services are always ready.
        let routing = to_owner.clone().call(Request::from_parts(head, body));
        routing.map_ok(|it| it.map(unbox)).right_future()
    };
    let from_node = route.clone();
    let from_node = move |request: Request<StreamedBody>| from_node(request.map(Body::new), true);
    partitions.node.serve_streaming(service_fn(from_node));
    Service::new(service_fn(move |request| route(request, false)))
}

impl Proxy {
    /// Finds the key of a request, and removes the headers that only an agent may set.
    fn prepare(&self, head: &mut Parts, is_forwarded: bool) -> Result<(), Problem> {
        if is_forwarded {
            head.uri = without_prefix(&head.uri)?;
        } else if let Some(ConnectInfo(client)) = head.extensions.get::<ConnectInfo<SocketAddr>>() {
            // Servers trust this header from a loopback address, so its last element must be ours.
            let earlier = head.headers.get_all(FORWARDED_FOR).iter();
            let earlier = earlier.flat_map(|it| [it.as_bytes(), b", "]).flatten();
            let client = client.ip().to_canonical().to_string();
            let chain = Vec::from_iter(earlier.chain(client.as_bytes()).copied());
            head.headers
                .insert(FORWARDED_FOR, chain.try_into().map_err(Problem::invalid)?);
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
        if let Some(key) = self.routes.key(head)? {
            head.extensions.insert(Key(key));
        }
        let target = head.uri.path_and_query().map_or("/", |it| it.as_str());
        head.uri = Uri::try_from([PREFIX, target].concat()).map_err(Problem::invalid)?;
        Ok(())
    }

    /// Passes a request to the application of this node. One with a key runs under `guard` here.
    async fn deliver(&self, request: Request) -> Result<Response, Problem> {
        let (mut head, body) = request.into_parts();
        head.uri = without_prefix(&head.uri)?;
        let client = head.extensions.remove::<OnUpgrade>();
        remove_hop_by_hop(&mut head.headers, client.is_some());
        let run = match head.extensions.get::<OwnedKey>() {
            Some(key) => {
                head.headers.insert(PARTITION, key.partition().0.into());
                head.headers.insert(FENCING_TOKEN, key.epoch().0.into());
                match self.partitions.owner(key.partition(), key.epoch()) {
                    Some(run) => run,
                    None => Box::pin(self.wait_for_owner(*key)).await?,
                }
            }
            None => self.partitions.application.current()?,
        };
        let mut response = run.send(Request::from_parts(head, body)).await?;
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
