//! The endpoints of a node: [`ClusterApi`] routes each request to its handler.
//!
//! The paths and methods are in `endpoint.rs`, the handlers in `handlers/`, and the documents in
//! `clusterkit_http::api`. A handler reads the view of the node once, so each response shows a
//! single epoch. It makes no decisions about the cluster: it passes changes to the parts of the
//! node.

mod access;
mod dashboard;
mod endpoint;
mod exposition;
mod handlers;
mod node_metrics;
mod origin;
mod params;
mod permissions;
mod problems;
mod rendered;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::future::pending;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clusterkit_base::transport::{PeerHandler, RpcKind};
use clusterkit_base::{clock, input};
use clusterkit_core::adjust::Adjustment;
use clusterkit_core::config::DATA_VALUE_MAX_BYTES;
use clusterkit_core::control::{ControlPlane, Leadership, View};
use clusterkit_core::coordinator::fair_shares;
use clusterkit_core::id::{Epoch, LogIndex, NodeId, RaftId};
use clusterkit_core::placement::NodeShare;
use clusterkit_core::text::canonical_name;
use clusterkit_http::api::objects::OPERATOR_PATH;
use clusterkit_http::api::{LeaderHint, Problem, ProblemCode};
#[cfg(feature = "grpc")]
use clusterkit_http::grpc::{codec, method::Rpc, response};
use clusterkit_http::server::{EXEMPT_BODY_BYTES, Handler, Request, Response};
use clusterkit_http::transport::{self, PEER_PATH, PeerIdentity, is_peer_path};
use clusterkit_http::{Method, headers};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::{Instrument as _, Span};

use self::endpoint::Endpoint;
use self::permissions::Requirement;
use self::rendered::Rendered;
use crate::node::inner::Inner;
use crate::security::access::Access;
use crate::telemetry::durations::DurationHistogram;

/// The bucket bounds for request latency, in seconds.
const REQUEST_BOUNDS: &[f64] = &[0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0];

/// How long in-flight requests may continue after shutdown has begun.
const CLOSING_GRACE: Duration = Duration::from_millis(200);

/// How long the response to a committed change waits for this node to apply the change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// The largest JSON body.
const JSON_BYTES: usize = (1 << 20) + (64 << 10);

/// Maximum number of open gRPC health watches. They need no token, so they must not use up
/// [`ApiLimits::watchers`].
#[cfg(feature = "grpc")]
const HEALTH_WATCHERS_MAX: usize = 256;

/// The limits of [`ClusterApi`].
#[derive(Clone, Debug)]
pub(crate) struct ApiLimits {
    /// Maximum number of open watches, which are streams and long polls. Further requests get 429.
    /// Default 4,096.
    pub(crate) watchers: usize,
    /// Time between two keep-alives on an idle stream. They let both ends notice a dead connection.
    /// Default 5 s.
    pub(crate) keep_alive_interval: Duration,
}

impl Default for ApiLimits {
    fn default() -> Self {
        Self {
            watchers: 4_096,
            keep_alive_interval: Duration::from_secs(5),
        }
    }
}

/// The `endpoint` label of all application paths in metrics.
const APPLICATION_LABEL: &str = "program";

const NOT_JOINED: &str = "this node has not joined a cluster yet";

/// Paths with these prefixes belong to the cluster, including paths that do not exist yet.
const RESERVED: &[&str] = &["/v1/", PEER_PATH];

/// Where the endpoints are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    /// The port of the cluster, which also serves other nodes and the application.
    Cluster,
    /// A server of the application, which has mounted the endpoints for clients and operators.
    #[cfg(feature = "tower")]
    Application,
}

/// Authenticates the request with this head.
type Authenticator = Arc<dyn Fn(&Request) -> Access + Send + Sync>;

/// Serves all endpoints of a node.
pub(crate) struct ClusterApi {
    node: Arc<Inner>,
    port: Port,
    /// Handles the requests of other nodes. It also does so before this node has joined, because
    /// the leader calls a joining node at the address that the node announced.
    peers: Arc<dyn PeerHandler>,
    authenticate: Authenticator,
    limits: ApiLimits,
    watchers: Arc<Semaphore>,
    requests: AtomicU64,
    errors: AtomicU64,
    durations: DurationHistogram,
    rendered: Arc<Rendered>,
    /// Whether the gRPC services for clients are served: `clusterkit.v1.Cluster`, health and
    /// reflection. Otherwise their paths belong to the application.
    #[cfg(feature = "grpc")]
    serves_grpc: bool,
    #[cfg(feature = "grpc")]
    health_watchers: Arc<Semaphore>,
    /// How many replicas each node should hold in the topology with this epoch.
    shares: Mutex<(Epoch, Shares)>,
}

type Shares = Arc<BTreeMap<RaftId, NodeShare>>;

impl fmt::Debug for ClusterApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterApi")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// The control plane of a formed cluster, and its current view.
struct Formed {
    control: Arc<dyn ControlPlane>,
    view: Arc<View>,
}

type RouteResult = Result<Response, Problem>;

impl ClusterApi {
    pub(crate) fn new(
        node: &Arc<Inner>,
        port: Port,
        peers: Arc<dyn PeerHandler>,
        limits: ApiLimits,
    ) -> Self {
        let authenticating = Arc::clone(node);
        let help = "Time from the end of a request to its response";
        Self {
            node: Arc::clone(node),
            port,
            peers,
            authenticate: Arc::new(move |head| authenticating.access_of(head)),
            watchers: Arc::new(Semaphore::new(limits.watchers)),
            limits,
            requests: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            durations: DurationHistogram::new("request_duration", help, REQUEST_BOUNDS),
            rendered: Arc::default(),
            #[cfg(feature = "grpc")]
            serves_grpc: port == Port::Cluster && node.settings.reception.grpc,
            #[cfg(feature = "grpc")]
            health_watchers: Arc::new(Semaphore::new(HEALTH_WATCHERS_MAX)),
            shares: Mutex::default(),
        }
    }

    /// Returns the number of requests served.
    fn request_count(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns the number of responses with status 400 or above.
    fn error_count(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    /// Returns the number of open watches.
    fn watcher_count(&self) -> usize {
        self.limits.watchers - self.watchers.available_permits()
    }

    /// Returns whether only other nodes use `path`.
    fn is_for_nodes(path: &str) -> bool {
        is_peer_path(path) || matches!(Endpoint::resolve(path), Ok(Some(Endpoint::Join)))
    }

    /// Like [`Endpoint::resolve`], but also finds the gRPC methods that this node serves.
    fn endpoint(&self, path: &str) -> Result<Option<Endpoint>, Problem> {
        #[cfg(feature = "grpc")]
        if let Some(rpc) = Rpc::resolve(path, self.serves_grpc) {
            return Ok(Some(Endpoint::Grpc(rpc)));
        }
        Endpoint::resolve(path)
    }

    /// Returns the application's handler if `path` is not the cluster's.
    fn application(&self, path: &str) -> Option<Arc<dyn Handler>> {
        // Checked first, because most requests are messages between nodes.
        if RESERVED.iter().any(|prefix| path.starts_with(prefix)) {
            return None;
        }
        if self.port != Port::Cluster || !matches!(self.endpoint(path), Ok(None)) {
            return None;
        }
        let program = self.node.program.load();
        #[cfg(feature = "tower")]
        if program.is_none() {
            return Some(Arc::<clusterkit_http::tower::Unserved>::default());
        }
        program.as_deref().map(Arc::clone)
    }

    /// Authorises a request, and returns its maximum body size.
    fn admit(&self, head: &Request) -> Result<usize, Problem> {
        self.check_origin(head)?;
        let endpoint = self.endpoint(head.path())?;
        // An unauthenticated caller must not learn whether a path exists.
        self.check_access(head, endpoint.as_ref())?;
        Ok(match endpoint {
            // Unauthenticated callers must not exhaust the body budget, from which small bodies are
            // exempt.
            Some(endpoint) if Requirement::of(&endpoint, head.method()) == Requirement::Public => {
                EXEMPT_BODY_BYTES
            }
            Some(Endpoint::Peer(kind)) if head.method() == Method::Post => {
                self.admit_peer(head, kind)?
            }
            #[cfg(feature = "grpc")]
            Some(Endpoint::Grpc(Rpc::Peer(kind))) if head.method() == Method::Post => {
                self.admit_peer(head, kind)?
            }
            Some(Endpoint::Data(_)) => DATA_VALUE_MAX_BYTES,
            Some(Endpoint::Call(_)) => clusterkit_http::calls::INPUT_MAX_BYTES,
            _ => JSON_BYTES,
        })
    }

    /// Checks the headers of a peer request, and returns its maximum body size.
    fn admit_peer(&self, head: &Request, kind: RpcKind) -> Result<usize, Problem> {
        let identity = PeerIdentity {
            cluster: self.node.local.cluster(),
            raft_id: self.node.local.raft_id(),
        };
        identity.admit(head, kind)
    }

    async fn route(&self, request: &Request) -> RouteResult {
        let Some(endpoint) = self.endpoint(request.path())? else {
            if let Some(redirect) = dashboard::redirect_root(request.path()) {
                return Ok(redirect);
            }
            let message = format!("there is no path {}", request.path());
            return Err(Problem::new(ProblemCode::NotFound, message));
        };
        if !endpoint.allowed().contains(&request.method()) {
            return Ok(self.method_not_allowed(request, &endpoint));
        }
        let is_new = request.path().starts_with("/v1/");
        let known = endpoint.parameters(request.method());
        if let Some(known) = known.or_else(|| is_new.then(|| endpoint.alias_parameters())) {
            params::check(request, known)?;
        }
        let has_data = matches!(
            endpoint,
            Endpoint::Data(_) | Endpoint::DataList | Endpoint::AllData | Endpoint::Call(_)
        );
        if has_data {
            self.refuse_in_second_cluster()?;
        }
        match endpoint {
            Endpoint::Health => Ok(Self::health()),
            Endpoint::Ready => self.ready(request),
            Endpoint::HealthDetailed => Ok(self.health_detailed()),
            Endpoint::Metrics => Ok(self.metrics(request)),
            Endpoint::Cluster => self.cluster(request),
            Endpoint::Partitions => self.partitions(),
            Endpoint::PartitionStats => self.partition_stats(),
            Endpoint::PartitionKey => self.partition_key(request),
            Endpoint::Nodes => self.nodes(request),
            Endpoint::Leader => Ok(self.leader(request)),
            Endpoint::ConsensusStats => self.consensus_stats(),
            Endpoint::Join => self.join(request).await,
            Endpoint::Topology => self.topology(request),
            Endpoint::Status => self.status(),
            Endpoint::Ui(file) => Ok(file.response(request)),
            Endpoint::Watch => self.watch(request).await,
            Endpoint::Events => self.events(request).await,
            Endpoint::Members => self.members(),
            Endpoint::Locate => self.locate(request),
            Endpoint::Node(id) if request.method() == Method::Post => {
                self.change_node(request, &self.member_id(id)).await
            }
            Endpoint::Node(id) => self.node(&self.member_id(id)),
            Endpoint::Drain(id) => self.drain(request, &self.member_id(id)).await,
            Endpoint::Handover(id) => self.handover(request, &self.member_id(id)).await,
            Endpoint::RestartIntent(id) => self.restart_intent(request, &self.member_id(id)).await,
            Endpoint::Remove(id) => self.remove(request, &self.member_id(id)).await,
            Endpoint::Recovery => self.recovery(request).await,
            Endpoint::Rebalance => self.rebalance(request).await,
            Endpoint::Explain => self.explain(request).await,
            Endpoint::Plans => self.plans().await,
            Endpoint::Load => self.load(request, false).await,
            Endpoint::LoadKeys => self.load(request, true).await,
            Endpoint::LoadPlan => self.load_plan().await,
            Endpoint::Balancing => self.balancing(request).await,
            Endpoint::Move => self.move_partition(request).await,
            Endpoint::Config => self.config(request).await,
            Endpoint::Operations => self.operations(request),
            Endpoint::Operation(id) => self.operation(request, &id).await,
            Endpoint::Settled => Ok(self.settled()),
            Endpoint::MayStop => self.may_stop(request).await,
            Endpoint::Acknowledge => self.adjust_cluster(request, &Adjustment::Acknowledge).await,
            Endpoint::ResetTime => self.adjust_cluster(request, &Adjustment::ResetTime).await,
            Endpoint::RestoreEpochs => self.raise_epochs(request).await,
            Endpoint::BackupDone => {
                self.adjust_cluster(request, &Adjustment::RecordBackup)
                    .await
            }
            Endpoint::Prestop => self.prestop(request).await,
            Endpoint::Pauses => self.pauses().await,
            Endpoint::Pause(work) => self.pause(request, work).await,
            Endpoint::DataList => self.data_list(request).await,
            Endpoint::Data(key) => self.data(request, key).await,
            Endpoint::Calls => self.list_calls(request),
            Endpoint::Call(name) => self.call_json(request, name).await,
            Endpoint::Manifest => self.manifest().await,
            Endpoint::AllData => self.all_data().await,
            Endpoint::Snapshot(partition) => self.snapshot(request, partition).await,
            Endpoint::CheckSnapshot(partition) => self.check_snapshot(request, partition).await,
            Endpoint::Verify(partition) => self.verify(request, partition).await,
            Endpoint::Authority => self.authority(),
            Endpoint::RotateAuthority => self.rotate_authority(request).await,
            Endpoint::Tokens => self.tokens(request).await,
            Endpoint::Token(name) => self.revoke(request, &name).await,
            Endpoint::Peer(kind) => transport::receive(&*self.peers, request, kind).await,
            Endpoint::Death => self.death(request),
            #[cfg(feature = "grpc")]
            Endpoint::Grpc(rpc) => self.call(request, rpc).await,
        }
    }

    /// Returns the id of the member that `typed` refers to. Both `typed` and the member's id may
    /// have quotes around them.
    fn member_id(&self, typed: NodeId) -> NodeId {
        let Ok(Formed { view, .. }) = self.formed() else {
            return typed;
        };
        let ids = view.topology.nodes().iter().map(|node| &node.id);
        let alike = ids.filter(|id| canonical_name(id.as_str()) == input::clean(typed.as_str()));
        let exact_first = alike.min_by_key(|id| **id != typed).cloned();
        exact_first.unwrap_or(typed)
    }

    /// Returns the control plane and its current view. Fails while this node has no cluster.
    fn formed(&self) -> Result<Formed, Problem> {
        let refused = |what: &str| Problem::new(ProblemCode::NotReady, what);
        let control = self.node.served_control().ok_or_else(|| {
            let waits_for = self.node.waits_for();
            refused(waits_for.as_deref().unwrap_or(NOT_JOINED))
        })?;
        let view = control.view();
        if view.state.cluster().is_none() {
            return Err(refused(
                "this node has not received the cluster's state yet",
            ));
        }
        Ok(Formed { control, view })
    }

    fn refuse_in_second_cluster(&self) -> Result<(), Problem> {
        if !self.node.local.is_in_second_cluster() {
            return Ok(());
        }
        let message = "this node is in a second cluster, and the data is in the first one: run \
                       `clusterkit status`";
        Err(Problem::new(ProblemCode::NotReady, message))
    }

    /// Returns how many replicas each node should hold. The result is cached per topology, because
    /// computing it needs the same input as a whole placement plan.
    fn shares(&self, view: &View) -> Shares {
        let epoch = view.topology.epoch();
        let mut known = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if known.0 != epoch {
            *known = (epoch, Arc::new(fair_shares(&view.state)));
        }
        Arc::clone(&known.1)
    }

    /// Returns the leader in `view`, as `/v1/status` reports it: no leader while this node has no
    /// quorum.
    fn leadership(&self, view: &View) -> Leadership {
        let known = view.leadership;
        if self.node.ownership.has_lease() {
            known
        } else {
            Leadership {
                leader: None,
                is_leader: false,
                ..known
            }
        }
    }

    /// Waits until this node has applied the committed entry `index`, so that a client can read its
    /// own write. Returns after [`APPLY_TIMEOUT`] at the latest.
    async fn wait_applied(&self, control: &dyn ControlPlane, index: LogIndex) -> Arc<View> {
        let deadline = clock::deadline(APPLY_TIMEOUT);
        let mut view = control.view();
        while view.applied < index {
            match timeout_at(deadline, control.changed(view.version)).await {
                Ok(newer) => view = newer,
                Err(_) => break,
            }
        }
        view
    }

    /// Adds the leader and the epoch that this node knows to `problem`, if it does not have them
    /// and the caller has read permission.
    fn with_hints(&self, head: &Request, problem: Problem) -> Problem {
        let refuses = [ProblemCode::Unauthorized, ProblemCode::Forbidden].contains(&problem.code);
        if refuses || !self.reader(head).may_read() {
            // An unauthorised caller learns nothing about the cluster.
            return problem;
        }
        let Some(control) = self.node.served_control() else {
            return problem;
        };
        let view = control.view();
        let is_lost = problem.code == ProblemCode::NoLeader;
        let known = || leader_hint(&view).filter(|_| !is_lost);
        let leader = problem.leader.clone().or_else(known);
        let epoch = match problem.epoch {
            Epoch(0) => view.topology.epoch(),
            epoch => epoch,
        };
        problem.with_leader(leader).with_epoch(epoch)
    }

    fn problem_response(&self, head: &Request, problem: Problem) -> Response {
        let problem = self.with_hints(head, problem);
        #[cfg(feature = "grpc")]
        if head.method() == Method::Post
            && codec::is_supported(head.header("content-type"))
            && Rpc::resolve(head.path(), self.serves_grpc).is_some()
        {
            return response::error(&problem);
        }
        Response::problem(&problem)
    }

    fn method_not_allowed(&self, request: &Request, endpoint: &Endpoint) -> Response {
        let allowed: Vec<&str> = endpoint.allowed().iter().map(|m| m.as_str()).collect();
        let allowed = allowed.join(", ");
        let message = format!(
            "{} does not take {}, it takes {allowed}",
            request.path(),
            request.method()
        );
        let problem = Problem::new(ProblemCode::MethodNotAllowed, message);
        self.problem_response(request, problem)
            .header("allow", allowed)
    }

    /// Counts the response to a request whose handling began at `begun_at`, and records its
    /// duration.
    fn record(&self, endpoint: &str, status: u16, begun_at: Instant) {
        self.count(status);
        let class = match status {
            ..300 => "2xx",
            300..400 => "3xx",
            400..500 => "4xx",
            500.. => "5xx",
        };
        let labels = [("endpoint", endpoint), ("status", class)];
        self.durations.record(&labels, begun_at.elapsed());
    }

    /// Counts a response. A failed gRPC call counts with the HTTP status of its problem.
    fn count(&self, status: u16) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        if status >= 400 {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns where a request that needs the leader may succeed: the last leader that this node knew.
fn leader_hint(view: &View) -> Option<LeaderHint> {
    let leader = view.state.node(view.leadership.leader?)?;
    Some(LeaderHint::new(leader.id.clone(), &*leader.address))
}

/// Waits until [`CLOSING_GRACE`] after shutdown has begun, and returns the error for `request`.
/// This node no longer receives Raft entries, so a request that waits for one would only delay the
/// shutdown.
///
/// Peer requests do not wait for Raft entries, so they may run until the server's own shutdown
/// timeout.
async fn abort_on_shutdown(request: &Request, only_reads: bool) -> Problem {
    if is_peer_path(request.path()) {
        return pending().await;
    }
    request.closing().closed().await;
    tokio::time::sleep(CLOSING_GRACE).await;
    if only_reads {
        Problem::new(ProblemCode::ShuttingDown, "this node is shutting down")
    } else {
        Problem::new(
            ProblemCode::OutcomeUnknown,
            "this node is shutting down: the change may or may not have been applied",
        )
    }
}

#[async_trait]
impl Handler for ClusterApi {
    fn accept(&self, head: &Request) -> Result<usize, Box<Response>> {
        if self.port != Port::Cluster && Self::is_for_nodes(head.path()) {
            let problem = Problem::new(ProblemCode::NotFound, "nodes use the port of the cluster");
            return Err(Box::new(Response::problem(&problem)));
        }
        let application = self.application(head.path());
        // A forwarding node presents its own certificate, which grants far more permissions than
        // its client has.
        if application.is_none()
            && head.header(headers::FORWARDED).is_some()
            && matches!(head.caller().proof, clusterkit_base::net::Proof::Key(_))
        {
            let message = "the cluster's paths take no requests that a node has forwarded";
            let problem = Problem::new(ProblemCode::Forbidden, message);
            self.count(problem.status());
            return Err(Box::new(Response::problem(&problem)));
        }
        let admitted = match &application {
            // Objects need the same role as the backup that contains them.
            Some(_) if head.path().starts_with(OPERATOR_PATH) => self
                .check_origin(head)
                .and_then(|()| self.check_access(head, Some(&Endpoint::Manifest)))
                .map(|()| 0),
            Some(_) => self
                .check_access(head, None)
                .and_then(|()| self.refuse_in_second_cluster())
                .map(|()| 0),
            None => self.admit(head),
        };
        let limit = self.check_guard(head).and(admitted).map_err(|problem| {
            self.count(problem.status());
            Box::new(self.problem_response(head, problem))
        })?;
        application.map_or(Ok(limit), |application| application.accept(head))
    }

    fn streams_body(&self, head: &Request) -> bool {
        #[cfg(feature = "grpc")]
        if let Some(rpc) = Rpc::resolve(head.path(), self.serves_grpc) {
            return matches!(rpc, Rpc::Reflection | Rpc::ReflectionV1Alpha);
        }
        let application = self.application(head.path());
        application.is_some_and(|application| application.streams_body(head))
    }

    async fn handle(&self, mut request: Request) -> Response {
        let begun_at = clock::now();
        if let Some(application) = self.application(request.path()) {
            let span = tracing::info_span!("request", endpoint = APPLICATION_LABEL);
            request.continue_trace(&span);
            // A plain connection has no credentials that could be revoked.
            let handling = if request.caller().proof == clusterkit_base::net::Proof::Plain {
                application.handle(request)
            } else {
                self.name_caller(&mut request);
                Box::pin(self.handle_while_authorised(&*application, request))
            };
            let response = handling.instrument(span).await;
            self.record(APPLICATION_LABEL, response.status(), begun_at);
            return response;
        }
        let found = self.endpoint(request.path());
        let only_reads =
            matches!(&found, Ok(Some(endpoint)) if endpoint.only_reads(request.method()));
        // Peers know each other already, and unauthenticated callers need not learn node ids.
        let is_named = matches!(&found, Ok(Some(endpoint))
            if matches!(Requirement::of(endpoint, request.method()), Requirement::Client(_)));
        let endpoint = match found {
            Ok(Some(endpoint)) => endpoint.name(),
            _ => "none",
        };
        // Peer messages are too frequent to trace, and no client waits for them.
        let span = if is_peer_path(request.path()) {
            Span::none()
        } else {
            tracing::info_span!("request", endpoint)
        };
        request.continue_trace(&span);
        let result = async {
            tokio::select! {
                biased;
                result = self.route(&request) => result,
                problem = abort_on_shutdown(&request, only_reads) => Err(problem),
            }
        };
        // The box keeps the future of an application's request small.
        let result = Box::pin(result).instrument(span).await;
        let (status, response) = match result {
            Ok(response) => (response.status(), response),
            Err(problem) => (problem.status(), self.problem_response(&request, problem)),
        };
        self.record(endpoint, status, begun_at);
        if !is_named {
            return response;
        }
        let response = response.header(headers::NODE, self.node.local.spec.id.as_str());
        if self.node.ownership.has_lease() {
            response
        } else {
            response.header(headers::STALE, "1")
        }
    }

    fn takes_link(&self, head: &Request) -> bool {
        transport::takes_link(head)
    }

    fn refuse(&self, status: u16, message: &str) -> Response {
        self.count(status);
        Response::problem(&Problem::of_status(status, message))
    }

    fn refuse_body(&self, head: &Request, status: u16, message: &str) -> Response {
        self.count(status);
        self.problem_response(head, Problem::of_status(status, message))
    }
}
