//! [`Cluster`]: sends each request to the nodes that the user named, in order, until one with a
//! quorum responds.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use clusterkit_client::http::{HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_client::{BackupClient, Token, secured_http};
use clusterkit_http::Method;
use clusterkit_http::api::compat::{ConsensusStatsDocument, ReadyDocument};
use clusterkit_http::api::v1::{NodeDetailDocument, NodeListDocument, StatusDocument};
use clusterkit_http::api::{MemberDocument, ProblemCode};
use clusterkit_http::headers::{OPERATOR, STALE};
use clusterkit_http::query::escape;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::args::common::{Common, Format, USUAL};
use crate::bounded;
use crate::failure::Failure;
use crate::output;
use crate::times::{POLL, human};

/// The request timeout, unless `--timeout` overrides it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a waiting command prints its progress if only the numbers change.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for probing a default address or a single node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

const TOKEN_FILE_MAX_BYTES: usize = 64 << 10;

/// The nodes that the user named.
pub(crate) struct Cluster {
    nodes: RefCell<Vec<String>>,
    /// Whether the last response came from a node without a quorum.
    is_stale: Cell<bool>,
    has_sent: Cell<bool>,
    token_file: Option<PathBuf>,
    /// The token, and the client that authenticates with it.
    client: RefCell<(Option<String>, HttpClient)>,
    operator: Option<String>,
    pub(crate) format: Format,
    request_timeout: Duration,
    /// How long the command may wait for the cluster.
    pub(crate) wait_timeout: Option<Duration>,
}

/// Returns the first default address at which a node responds.
async fn find(http: &HttpClient) -> Result<String, Failure> {
    for address in USUAL {
        let request = HttpRequest::get("/v1/status").timeout(PROBE_TIMEOUT);
        let response = http.send(address, request).await;
        // Another service may be listening there. A node responds with a status or a problem
        // document, even if it rejects the request.
        let is_node = response.is_ok_and(|response| {
            response.problem().is_some() || response.json::<StatusDocument>(address).is_ok()
        });
        if is_node {
            return Ok(String::from(address));
        }
    }
    let text = format!(
        "no node responds at {}. Name one with --connect",
        USUAL.join(" or ")
    );
    Err(Failure::Unreachable(text))
}

fn token_in(path: &Path) -> std::io::Result<String> {
    let content = bounded::read(std::fs::File::open(path)?, TOKEN_FILE_MAX_BYTES)?;
    let token = Token::from_file_content(&content);
    Ok(token.map_err(std::io::Error::other)?.to_string())
}

/// Reads the token in `path`. A node writes this file at startup, so a missing file is retried
/// while `may_wait`.
async fn read_token(path: &Path, may_wait: impl Fn() -> bool) -> Result<String, Failure> {
    let mut is_announced = false;
    loop {
        match token_in(path) {
            Ok(token) => return Ok(token),
            Err(error) if error.kind() == ErrorKind::NotFound && may_wait() => {
                if !is_announced {
                    output::tell(format_args!("waiting for the file {}", path.display()));
                    is_announced = true;
                }
                sleep(POLL).await;
            }
            Err(error) => {
                let text = format!("cannot read a token from {}: {error}", path.display());
                return Err(Failure::Usage(text));
            }
        }
    }
}

/// Returns a client that authenticates with `token`, or a plain one for an unsecured cluster.
fn client_for(token: Option<&str>) -> Result<HttpClient, Failure> {
    let Some(token) = token else {
        return Ok(HttpClient::default());
    };
    secured_http(token).map_err(|error| Failure::Usage(error.to_string()))
}

/// Maps the failure of a read. A read changes nothing, so an unknown outcome is safe to retry.
fn read_failure(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(text) => Failure::Unreachable(text),
        failure => failure,
    }
}

/// A decoded document and its raw response.
pub(crate) struct Document<T> {
    pub(crate) read: T,
    pub(crate) response: HttpResponse,
}

impl Cluster {
    /// Returns whether requests carry a token, which means that the cluster is secured.
    pub(crate) const fn has_token(&self) -> bool {
        self.token_file.is_some()
    }

    /// Creates the handle from the global options. If `waits` is set, `--timeout` applies to the
    /// whole command, otherwise to each request.
    pub(crate) async fn new(common: &Common, waits: bool) -> Result<Self, Failure> {
        let waited = Stopwatch::start();
        let may_wait = || waits && common.timeout.is_none_or(|limit| waited.elapsed() < limit);
        let token = match &common.token_file {
            Some(path) => Some(read_token(path, may_wait).await?),
            None => None,
        };
        let http = client_for(token.as_deref())?;
        let mut nodes = common.connect.concat();
        while nodes.is_empty() {
            match find(&http).await {
                Ok(node) => nodes.push(node),
                Err(_) if may_wait() => sleep(POLL).await,
                Err(failure) => return Err(failure),
            }
        }
        Ok(Self {
            nodes: RefCell::new(nodes),
            is_stale: Cell::new(false),
            has_sent: Cell::new(false),
            token_file: common.token_file.clone(),
            client: RefCell::new((token, http)),
            operator: common.operator.clone(),
            format: common.format,
            request_timeout: common.timeout.filter(|_| !waits).unwrap_or(REQUEST_TIMEOUT),
            wait_timeout: common.timeout,
        })
    }

    /// Adds the other members as fallbacks, because `node` is about to stop responding.
    pub(crate) async fn add_fallbacks_for(&self, node: &str) -> Result<(), Failure> {
        let found: Document<NodeListDocument> = self.get("/v1/nodes").await?;
        let others = found.read.nodes.into_iter().map(|entry| entry.node);
        let others =
            others.filter(|member| member.id.as_str() != node && member.status.as_str() != "down");
        self.nodes
            .borrow_mut()
            .extend(others.map(|member| member.address));
        Ok(())
    }

    /// Returns the ids of the members, or an empty list if the node does not know them.
    pub(crate) async fn member_ids(&self) -> Vec<String> {
        let found = self.get::<NodeListDocument>("/v1/nodes").await;
        let members = found.into_iter().flat_map(|found| found.read.nodes);
        members.map(|member| member.node.id.to_string()).collect()
    }

    /// Sends all further requests to the node with the most up-to-date Raft log. All named nodes
    /// must respond.
    pub(crate) async fn select_most_up_to_date(&self) -> Result<(), Failure> {
        let http = self.http();
        let nodes = self.nodes.borrow().clone();
        let mut newest = None;
        for node in nodes {
            let request = HttpRequest::get("/consensus/stats").timeout(self.request_timeout);
            let response = http.send(&node, request).await;
            let response = response.and_then(|response| response.require_success(&node));
            let log: ConsensusStatsDocument =
                response.map_err(|error| self.explain(error))?.json(&node)?;
            newest = newest.max(Some((log.last_log_term, log.last_log_index, node)));
        }
        let newest = newest.into_iter().map(|(_, _, node)| node);
        *self.nodes.borrow_mut() = newest.collect();
        Ok(())
    }

    /// Returns the first node whose external control plane works, and the name of that control
    /// plane.
    pub(crate) async fn node_without_outage(&self) -> Option<(String, String)> {
        let http = self.http();
        let nodes = self.nodes.borrow().clone();
        for node in nodes {
            let request = HttpRequest::get("/v1/status").timeout(self.request_timeout);
            let status = http.json::<StatusDocument>(&node, request).await;
            if let Ok(plane) = status.map(|status| status.control_plane)
                && !plane.is_raft()
                && plane.outage.is_none()
            {
                return Some((node, plane.name));
            }
        }
        None
    }

    /// Returns a client for backups. `--timeout` limits its retries.
    pub(crate) fn backups(&self) -> BackupClient {
        let mut client = BackupClient::new(self.nodes.borrow().iter()).http(self.http());
        if let Some(operator) = &self.operator {
            client = client.by(operator);
        }
        match self.wait_timeout {
            Some(timeout) => client.retry_timeout(timeout),
            None => client,
        }
    }

    fn http(&self) -> HttpClient {
        self.client.borrow().1.clone()
    }

    /// Reads the token again, because a node writes a new one into its data directory each time it
    /// starts.
    fn reload_token(&self) {
        let read = self.token_file.as_deref().map(token_in);
        let Some(Ok(token)) = read else { return };
        let mut client = self.client.borrow_mut();
        if client.0.as_ref() != Some(&token)
            && let Ok(http) = client_for(Some(&token))
        {
            *client = (Some(token), http);
        }
    }

    /// Reads the document at `path`.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<Document<T>, Failure> {
        self.decode(self.send(Method::Get, path, |request| request).await?)
    }

    /// Sends all further requests to the first node.
    pub(crate) fn select_first(&self) {
        self.nodes.borrow_mut().truncate(1);
    }

    /// Returns whether no connection to the first node can be made. A node that responds with an
    /// error still runs.
    pub(crate) async fn is_gone(&self) -> bool {
        let node = self.nodes.borrow().first().cloned().unwrap_or_default();
        let request = HttpRequest::get("/v1/live").timeout(self.request_timeout);
        matches!(
            self.http().send(&node, request).await,
            Err(HttpError::Unreachable { .. })
        )
    }

    /// Checks the readiness of the first node at `path`. Readiness is per node, so there is no
    /// fallback.
    pub(crate) async fn ready(&self, path: &str) -> Result<Document<ReadyDocument>, Failure> {
        let node = self.nodes.borrow().first().cloned().unwrap_or_default();
        let request = HttpRequest::get(path).timeout(self.request_timeout);
        let response = self.http().send(&node, request).await;
        response
            .map_err(|error| read_failure(self.explain(error)))
            .and_then(|response| self.decode(response))
    }

    /// Fetches `node`'s own view of itself. Returns `None` if the request fails or times out.
    pub(crate) async fn node_detail(&self, node: &MemberDocument) -> Option<NodeDetailDocument> {
        let path = format!("/v1/nodes/{}", escape(node.id.as_str()));
        let request = HttpRequest::get(path).timeout(PROBE_TIMEOUT.min(self.request_timeout));
        let response = self.http().send(&node.address, request).await.ok()?;
        response
            .require_success(&node.address)
            .ok()?
            .json(&node.address)
            .ok()
    }

    /// Polls `fetch` until `left` returns `None` for the document, and returns that document.
    pub(crate) async fn wait_until<T>(
        &self,
        fetch: impl AsyncFn() -> Result<Document<T>, Failure>,
        left: impl Fn(&T) -> Option<String>,
    ) -> Result<Document<T>, Failure> {
        let seen = RefCell::new(None);
        self.wait_while(async || {
            let found = fetch().await?;
            let left = left(&found.read);
            seen.replace(Some(found));
            Ok(left)
        })
        .await?;
        seen.take()
            .ok_or_else(|| Failure::Refused(String::from("the resource no longer exists")))
    }

    /// Polls until `left` returns `None` or its resource no longer exists. Prints the remaining
    /// work when it changes, but only periodically if just the numbers in it change.
    pub(crate) async fn wait_while(
        &self,
        left: impl AsyncFn() -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let waited = Stopwatch::start();
        let mut printed = String::new();
        let mut printed_at = Stopwatch::start();
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        loop {
            let left = match left().await {
                Ok(None) | Err(Failure::Missing(_)) => return Ok(()),
                // A cluster that is starting does not respond yet.
                Ok(Some(left)) | Err(Failure::Unreachable(left)) => left,
                Err(failure) => return Err(failure),
            };
            if self
                .wait_timeout
                .is_some_and(|timeout| waited.elapsed() >= timeout)
            {
                let after = human(waited.elapsed());
                let text =
                    format!("timed out after {after}; the work continues in the cluster: {left}");
                return Err(Failure::Unfinished(text));
            }
            let is_time = printed_at.elapsed() >= PROGRESS_INTERVAL;
            if left != printed && (is_time || words(&left) != words(&printed)) {
                output::tell(format_args!("  {}", output::escaped_lines(&left)));
                printed = left;
                printed_at = Stopwatch::start();
            }
            sleep(POLL).await;
        }
    }

    /// Sends a change, and returns the response.
    pub(crate) async fn change<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<Document<T>, Failure> {
        let with_body = |request: HttpRequest| match body {
            Some(body) => request.json_body(body),
            None => request,
        };
        self.decode(self.send(method, path, with_body).await?)
    }

    /// Prints a notice if the last response came from a node without a quorum.
    pub(crate) fn tell_if_stale(&self) {
        if self.is_stale.get() && self.format != Format::Json {
            output::tell("No quorum. This is the node's last known state.");
        }
    }

    /// Sends further requests to `node` first.
    fn prefer(&self, node: &str) {
        let mut nodes = self.nodes.borrow_mut();
        let index = nodes.iter().position(|other| other == node);
        nodes.rotate_left(index.unwrap_or_default());
    }

    /// Prefers the first node with a quorum. A node without one may use up the whole timeout, and
    /// leave the outcome of a change unknown.
    async fn prefer_quorum(&self) {
        let http = self.http();
        let nodes = self.nodes.borrow().clone();
        for node in nodes.iter().filter(|_| nodes.len() > 1) {
            let request = HttpRequest::get("/v1/status").timeout(PROBE_TIMEOUT);
            let response = http.send(node, request).await;
            if response.is_ok_and(|response| response.header(STALE).is_none()) {
                return self.prefer(node);
            }
        }
    }

    /// Sends a request to each node in turn, until one responds. A read uses the response of a node
    /// without a quorum only if no other node responds. `build` adds headers and the body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        build: impl Fn(HttpRequest) -> HttpRequest,
    ) -> Result<HttpResponse, Failure> {
        if !self.has_sent.replace(true) || method != Method::Get {
            self.prefer_quorum().await;
        }
        let mut failed = None;
        let mut stale = None;
        let http = self.http();
        let nodes = self.nodes.borrow().clone();
        for node in &nodes {
            let mut request = build(HttpRequest::new(method, path).timeout(self.request_timeout));
            if let Some(operator) = &self.operator {
                request = request.header(OPERATOR, operator);
            }
            let sent = http.send(node, request).await;
            let is_stale = method == Method::Get
                && sent
                    .as_ref()
                    .is_ok_and(|response| response.header(STALE).is_some());
            self.is_stale.set(false);
            match sent.and_then(|response| response.require_success(node)) {
                // Even the absence of a key may be outdated.
                result if is_stale && !result.as_ref().is_err_and(HttpError::is_retryable) => {
                    stale.get_or_insert(result);
                }
                Ok(response) => {
                    self.prefer(node);
                    return Ok(response);
                }
                // After an unknown outcome, only a read may be retried.
                Err(error)
                    if error.is_retryable()
                        || method == Method::Get && error.is_outcome_unknown() =>
                {
                    failed = Some(error);
                }
                Err(error) => return Err(self.explain(error)),
            }
        }
        if let Some(result) = stale {
            self.is_stale.set(true);
            return result.map_err(|error| self.explain(error));
        }
        self.reload_token();
        Err(match failed.map(|error| self.explain(error)) {
            Some(failure) if method == Method::Get => read_failure(failure),
            Some(failure) => failure,
            None => Failure::Usage(String::from("--connect names no node")),
        })
    }

    /// Opens a stream of events. Returns `None` if the cluster lacks the events after the cursor.
    pub(crate) async fn events(
        &self,
        path: &str,
    ) -> Result<Option<clusterkit_client::http::ServerEvents>, Failure> {
        let silence = Duration::from_secs(30);
        let mut failed = Failure::Usage(String::from("--connect names no node"));
        let nodes = self.nodes.borrow().clone();
        for node in &nodes {
            let request = HttpRequest::get(path).timeout(self.request_timeout);
            match self.http().events(node, request, silence).await {
                Ok(events) => return Ok(Some(events)),
                Err(error)
                    if error
                        .problem()
                        .is_some_and(|problem| problem.code == ProblemCode::CursorExpired) =>
                {
                    return Ok(None);
                }
                Err(error) => failed = self.explain(error),
            }
        }
        Err(read_failure(failed))
    }

    pub(crate) fn decode<T: DeserializeOwned>(
        &self,
        response: HttpResponse,
    ) -> Result<Document<T>, Failure> {
        let read = response.json("the node")?;
        Ok(Document { read, response })
    }

    pub(crate) fn explain(&self, error: HttpError) -> Failure {
        let code = error.problem().map(|problem| problem.code);
        let is_auth_error = matches!(
            code,
            Some(ProblemCode::Forbidden | ProblemCode::Unauthorized)
        );
        match Failure::from(error) {
            Failure::Unreachable(text) if code.is_none() => {
                Failure::Unreachable(format!("{text}. Name other nodes with --connect"))
            }
            Failure::Refused(text) if is_auth_error && self.token_file.is_none() => {
                Failure::Refused(format!(
                    "{text}. Pass a token with --token-file; the file `operator` in the data \
                     directory of a node has one"
                ))
            }
            failure => failure,
        }
    }

    /// Prints the response unchanged with `--format json`, otherwise the text that `write` renders
    /// from it.
    pub(crate) fn show<T>(&self, document: &Document<T>, write: impl FnOnce(&T) -> String) {
        match self.format {
            Format::Json => output::say_json(String::from_utf8_lossy(document.response.body())),
            Format::Table | Format::Wide => output::say(write(&document.read)),
        }
    }
}
