//! Routes a client's request: [`OwnerLayer`] forwards it to the owner of its key, whose agent
//! passes it to the application.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{ConnectInfo, Request};
use axum::http::header::{COOKIE, HOST, UPGRADE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, Version};
use axum::response::Response;
use clusterkit::internal::OPERATOR_PATH;
use clusterkit::internal::{is_grpc, rules};
use clusterkit::net::Caller;
use clusterkit::routing::{OwnedKey, OwnerLayer, StreamedBody};
use futures_util::{FutureExt, TryFutureExt};
use http_body_util::{BodyExt, Either};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::copy_bidirectional;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;
use tower::{Layer, Service as _, ServiceExt as _, service_fn};

use crate::api::receipts::{RESPONSE_KEY, response_key};
use crate::api::state::IDEMPOTENCY_KEY;
use crate::application::{FENCING_TOKEN, PARTITION, Run};
use crate::args::Args;
use crate::key::Routes;
use crate::partitions::Partitions;
use crate::problem::Problem;
use crate::server::Handler;
use crate::sticky::{Sticky, set_cookie};

/// The prefix of the application's paths on the cluster port, which reserves `/v1`, `/health` and
/// other paths for itself.
const PREFIX: &str = "/app";

/// How long a request waits for the hook `acquired`.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The key of a request, for the layer, and its original target, for the application. While the
/// request is routed, its target begins with [`PREFIX`].
#[derive(Clone)]
struct Routed {
    key: Option<Vec<u8>>,
    target: Uri,
}

/// The sender of a request that no node has forwarded.
struct Client {
    address: SocketAddr,
    /// The IP address of `address`, formatted once.
    ip: HeaderValue,
}

struct Proxy {
    partitions: Arc<Partitions>,
    routes: Routes,
    sticky: Option<Sticky>,
    response_timeout: Option<Duration>,
    /// Whether `--listen` is a loopback address.
    is_on_loopback: bool,
    layer: OwnerLayer,
    /// Upgraded connections. The layer closes each when its ownership ends.
    tunnels: TaskTracker,
}

/// Serves forwarded requests and the `operator` routes on the cluster port. Returns a function that
/// creates the handler for each connection to `--listen`.
pub(crate) fn start(
    partitions: &Arc<Partitions>,
    args: &Args,
    listen: SocketAddr,
    operator: Router,
) -> impl Fn(SocketAddr) -> Handler + use<> {
    let key = |head: &Parts| head.extensions.get::<Routed>()?.key.clone();
    // The proxy is leaked because it lives as long as the process. A request then copies only a
    // reference.
    let proxy: &'static Proxy = Box::leak(Box::new(Proxy {
        partitions: Arc::clone(partitions),
        routes: args.routes(),
        sticky: args.sticky.clone(),
        response_timeout: args.response_timeout,
        is_on_loopback: listen.ip().is_loopback(),
        layer: OwnerLayer::by(&partitions.node, key),
        tunnels: TaskTracker::new(),
    }));
    let to_application = service_fn(move |request: Request| async move {
        let is_grpc = is_grpc(request.headers());
        let delivered = proxy.deliver(request).await;
        Ok::<_, !>(delivered.unwrap_or_else(|problem| problem.respond(is_grpc)))
    });
    let make_handler = move |client: Option<Client>| -> Handler {
        // Each connection gets its own service, so that threads do not contend for a shared
        // reference count.
        let to_owner = proxy.layer.layer(to_application);
        Box::new(move |request| {
            let (mut head, body) = request.into_parts();
            let cookie = match proxy.prepare(&mut head, client.as_ref()) {
                Ok(cookie) => cookie,
                Err(problem) => return problem.refuse(&head.headers),
            };
            // The services are always ready.
            let routing = to_owner.clone().call(Request::from_parts(head, body));
            Box::pin(routing.map_ok(|mut response| {
                if let Some(cookie) = cookie {
                    set_cookie(response.headers_mut(), cookie);
                }
                response.map(unbox)
            }))
        })
    };
    let from_node = Arc::new(make_handler(None));
    let from_node = move |request: Request<StreamedBody>| {
        if request.uri().path().starts_with(OPERATOR_PATH) {
            return operator.clone().oneshot(request.map(Body::new)).boxed();
        }
        from_node(request.map(Body::new))
    };
    partitions.node.serve_streaming(service_fn(from_node));
    move |address| make_handler(Some(Client::new(address)))
}

impl Proxy {
    /// Finds the key of a request. A request without a `client` has arrived on the cluster port.
    /// Returns the cookie that the response must set.
    fn prepare(
        &self,
        head: &mut Parts,
        client: Option<&Client>,
    ) -> Result<Option<HeaderValue>, Problem> {
        if client.is_some()
            && self.is_on_loopback
            && let Some(reason) = self.partitions.node.foreign_origin(&head.headers)
        {
            return Err(Problem::forbidden(reason));
        }
        rules::clean_request(&mut head.headers);
        if let Some(client) = client {
            client.adapt(head)?;
        } else {
            head.uri = without_prefix(&head.uri)?;
            if !self.layer.is_forwarded(head)
                && let Some(caller) = head.extensions.get::<Caller>()
            {
                Client::new(caller.address).adapt(head)?;
            }
        }
        // HTTP/2 has the host in the target.
        if let Some(Ok(host)) = head
            .uri
            .authority()
            .map(|authority| HeaderValue::try_from(authority.as_str()))
        {
            head.headers.entry(HOST).or_insert(host);
        }
        if let Some(sticky) = &self.sticky {
            sticky.keep_first(head);
        }
        let (cookie, key) = match (self.routes.key(head), &self.sticky) {
            (Err(_), Some(sticky)) if self.routes.lacks_key(head) => {
                (Some(sticky.assign(head)), self.routes.key(head)?)
            }
            (key, _) => (None, key?),
        };
        let target = head.uri.path_and_query();
        let target = target.cloned().map(Uri::from).unwrap_or_default();
        let prefixed = [
            PREFIX,
            target.path_and_query().map_or("/", |path| path.as_str()),
        ]
        .concat();
        head.uri = Uri::try_from(prefixed).map_err(Problem::invalid)?;
        head.extensions.insert(Routed { key, target });
        Ok(cookie)
    }

    /// Passes a request to the application of this node. A request with a key is already running
    /// under `guard` at this point.
    async fn deliver(&self, request: Request) -> Result<Response, Problem> {
        let (mut head, body) = request.into_parts();
        let routed = head.extensions.remove::<Routed>();
        let routed = routed.expect("invariant: `prepare` has seen it");
        head.uri = routed.target;
        let client = head.extensions.remove::<OnUpgrade>();
        let client = client.filter(|_| head.headers.contains_key(UPGRADE));
        let is_chunked = rules::is_chunked(&head.headers, &body) && !is_grpc(&head.headers);
        rules::prepare_hop(&mut head.headers, client.is_some(), is_chunked);
        rules::clean_foreign_request(&mut head.headers);
        if self.partitions.objects.is_some() && head.headers.contains_key(IDEMPOTENCY_KEY) {
            head.headers
                .insert(RESPONSE_KEY, response_key(routed.key.as_deref()));
        }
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
        let request = Request::from_parts(head, body);
        let mut response = match self.response_timeout {
            Some(limit) => Box::pin(send_within(&run, request, limit)).await?,
            None => run.send(request).await?,
        };
        rules::clean_foreign_response(&mut response);
        *response.version_mut() = Version::default();
        // Drop the reason phrase, because a forwarding node would not relay it either.
        response
            .extensions_mut()
            .remove::<hyper::ext::ReasonPhrase>();
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let unasked = || {
                Problem::unknown("the application has accepted an upgrade that was not requested")
            };
            let client = client.ok_or_else(unasked)?;
            let application = hyper::upgrade::on(&mut response);
            self.tunnels.spawn(async move {
                let (client, application) = tokio::try_join!(client, application).ok()?;
                let mut client = TokioIo::new(client);
                let mut application = TokioIo::new(application);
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
                "the application has not acquired partition {partition}: its hook `acquired`, or \
                 a `release` before that, has not succeeded yet"
            )))
        };
        tokio::select! {
            biased;
            run = self.partitions.acquired(partition, key.epoch()) => Ok(run),
            failed = give_up => failed,
        }
    }
}

/// Sends `request`, and waits for the head of the response until `limit` after the end of the
/// request.
async fn send_within(run: &Run, request: Request, limit: Duration) -> Result<Response, Problem> {
    // The connection drops the body when it has sent all of it.
    let (uploading, uploaded) = oneshot::channel::<!>();
    let keep_sender = move |error| {
        let _ = &uploading;
        error
    };
    tokio::select! {
        biased;
        response = run.send(request.map(|body| Body::new(body.map_err(keep_sender)))) => response,
        () = uploaded.then(|_| sleep(limit)) => Err(Problem::unknown(format!(
            "the application has not responded within --response-timeout {limit:?}"
        ))),
    }
}

impl Client {
    fn new(address: SocketAddr) -> Self {
        let ip = HeaderValue::try_from(address.ip().to_canonical().to_string());
        let ip = ip.expect("invariant: an IP address has no control characters");
        Self { address, ip }
    }

    /// Adds this client's address to its request, and makes the request valid for HTTP/1.1.
    fn adapt(&self, head: &mut Parts) -> Result<(), Problem> {
        head.extensions.insert(ConnectInfo(self.address));
        // Servers trust this header from a loopback address, so its last element must be ours.
        if head.headers.append(FORWARDED_FOR, self.ip.clone()) {
            join_lines(&mut head.headers, FORWARDED_FOR, b", ")?;
        }
        // HTTP/2 splits the cookies, and HTTP/1.1 allows only one line (RFC 9113, section 8.2.3).
        if head.headers.get_all(COOKIE).iter().nth(1).is_some() {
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

fn unbox(body: Either<Body, impl HttpBody<Data = Bytes, Error = !> + Send + 'static>) -> Body {
    match body {
        Either::Left(body) => body,
        Either::Right(whole) => Body::new(whole),
    }
}

fn without_prefix(uri: &Uri) -> Result<Uri, Problem> {
    let target = uri
        .path_and_query()
        .and_then(|target| target.as_str().strip_prefix(PREFIX));
    let target = target
        .filter(|target| target.starts_with('/'))
        .and_then(|target| target.parse().ok());
    let message = "this is the port of the cluster: the application is at --listen, which is the \
                   service `app`";
    target.ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, "not_found", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cookies_of_http2_become_one_line() {
        let client = Client::new(([127, 0, 0, 1], 1).into());
        let request = Request::get("/").version(Version::HTTP_2);
        let request = request.header(COOKIE, "a=1").header(COOKIE, "b=2");
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        client.adapt(&mut head).unwrap();
        assert_eq!(Vec::from_iter(head.headers.get_all(COOKIE)), ["a=1; b=2"]);
    }
}
