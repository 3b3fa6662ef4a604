//! [`Cluster`]: sends requests to the nodes that the user named, until one answers.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clusterkit_client::http::{HttpClient, HttpError, HttpRequest, HttpResponse};
use clusterkit_client::{Token, secured_http};
use clusterkit_http::Method;
use clusterkit_http::api::compat::{ConsensusStatsDocument, ReadyDocument};
use clusterkit_http::api::v1::{NodeDetailDocument, NodeListDocument, StatusDocument};
use clusterkit_http::api::{MemberDocument, ProblemCode};
use clusterkit_http::headers::OPERATOR;
use clusterkit_http::query::escape;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::args::common::{Common, Format, USUAL};
use crate::clock::{POLL, Stopwatch, human};
use crate::failure::Failure;
use crate::output;

/// The longest time for one request, unless `--timeout` says something else.
const REQUEST_MAX: Duration = Duration::from_secs(10);
/// How often a command that waits tells new numbers.
const TELL_AGAIN: Duration = Duration::from_secs(5);
/// How long a usual address may take to answer.
const FIND_MAX: Duration = Duration::from_secs(2);

/// The nodes that the user named.
pub(crate) struct Cluster {
    nodes: RefCell<Vec<String>>,
    token_file: Option<PathBuf>,
    /// The token, and the client that proves it.
    client: RefCell<(Option<String>, HttpClient)>,
    operator: Option<String>,
    pub(crate) format: Format,
    request_limit: Duration,
    /// How long the command may wait for the cluster.
    pub(crate) patience: Option<Duration>,
}

/// Returns the first usual address at which a node answers.
async fn find(http: &HttpClient) -> Result<String, Failure> {
    for address in USUAL {
        let request = HttpRequest::get("/v1/status").within(FIND_MAX);
        let answer = http.send(address, request).await;
        // Something else may listen there. A node answers with one of these documents, also if it refuses.
        let is_node = answer.is_ok_and(|answer| {
            answer.problem().is_some() || answer.json::<StatusDocument>(address).is_ok()
        });
        if is_node {
            return Ok(String::from(address));
        }
    }
    let text = format!(
        "no node answers at {}. Name one with --connect",
        USUAL.join(" or ")
    );
    Err(Failure::Unreachable(text))
}

fn token_in(path: &Path) -> std::io::Result<String> {
    let token = Token::from_file_content(&std::fs::read(path)?);
    Ok(token.map_err(std::io::Error::other)?.to_string())
}

/// Reads the token in `path`. A node writes its file when it starts, so this waits for it while `is_early`.
async fn read_token(path: &Path, is_early: impl Fn() -> bool) -> Result<String, Failure> {
    let mut is_told = false;
    loop {
        match token_in(path) {
            Ok(token) => return Ok(token),
            Err(error) if error.kind() == ErrorKind::NotFound && is_early() => {
                if !is_told {
                    output::tell(format_args!("waiting for the file {}", path.display()));
                    is_told = true;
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

/// Returns a client for a cluster that knows `token`, or for one without keys.
fn holder_of(token: Option<&str>) -> Result<HttpClient, Failure> {
    let Some(token) = token else {
        return Ok(HttpClient::default());
    };
    secured_http(token).map_err(|error| Failure::Usage(error.to_string()))
}

/// Returns how a question failed. It changes nothing, so it may be asked again.
fn question(failure: Failure) -> Failure {
    match failure {
        Failure::Unknown(text) => Failure::Unreachable(text),
        failure => failure,
    }
}

/// A document, and the bytes from which it was read.
pub(crate) struct Document<T> {
    pub(crate) read: T,
    pub(crate) answer: HttpResponse,
}

impl Cluster {
    /// Returns whether requests have a token: then the cluster is secured.
    pub(crate) const fn has_token(&self) -> bool {
        self.token_file.is_some()
    }

    /// With `waits`, the time that the user gives limits the whole command, otherwise each answer.
    pub(crate) async fn new(common: &Common, waits: bool) -> Result<Self, Failure> {
        let waited = Stopwatch::start();
        let is_early = || waits && common.timeout.is_none_or(|limit| waited.elapsed() < limit);
        let token = match &common.token_file {
            Some(path) => Some(read_token(path, is_early).await?),
            None => None,
        };
        let http = holder_of(token.as_deref())?;
        let mut nodes = common.connect.concat();
        while nodes.is_empty() {
            match find(&http).await {
                Ok(node) => nodes.push(node),
                Err(_) if is_early() => sleep(POLL).await,
                Err(failure) => return Err(failure),
            }
        }
        Ok(Self {
            nodes: RefCell::new(nodes),
            token_file: common.token_file.clone(),
            client: RefCell::new((token, http)),
            operator: common.operator.clone(),
            format: common.format,
            request_limit: common.timeout.filter(|_| !waits).unwrap_or(REQUEST_MAX),
            patience: common.timeout,
        })
    }

    /// Also asks the other members from now on, because `node` will soon not answer any more.
    pub(crate) async fn ask_others_than(&self, node: &str) -> Result<(), Failure> {
        let found: Document<NodeListDocument> = self.get("/v1/nodes").await?;
        let others = found.read.nodes.into_iter().map(|it| it.node);
        let others = others.filter(|it| it.id.as_str() != node && it.status.as_str() != "down");
        self.nodes.borrow_mut().extend(others.map(|it| it.address));
        Ok(())
    }

    /// Asks only the node whose log is the newest from now on. All named nodes must answer.
    pub(crate) async fn ask_only_the_newest(&self) -> Result<(), Failure> {
        let (http, nodes) = (self.http(), self.nodes.borrow().clone());
        let mut newest = None;
        for node in nodes {
            let request = HttpRequest::get("/consensus/stats").within(self.request_limit);
            let answer = http.send(&node, request).await;
            let answer = answer.and_then(|answer| answer.require_success(&node));
            let log: ConsensusStatsDocument = answer.map_err(|it| self.explain(it))?.json(&node)?;
            newest = newest.max(Some((log.last_log_term, log.last_log_index, node)));
        }
        let newest = newest.into_iter().map(|(_, _, node)| node);
        *self.nodes.borrow_mut() = newest.collect();
        Ok(())
    }

    fn http(&self) -> HttpClient {
        self.client.borrow().1.clone()
    }

    /// Reads the token again, because a node writes a new one into its data directory each time it starts.
    fn renew(&self) {
        let read = self.token_file.as_deref().map(token_in);
        let Some(Ok(token)) = read else { return };
        let mut client = self.client.borrow_mut();
        if client.0.as_ref() != Some(&token)
            && let Ok(http) = holder_of(Some(&token))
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

    /// Asks the first node whether it is ready. No other node can answer for it.
    pub(crate) async fn ready(&self) -> Result<Document<ReadyDocument>, Failure> {
        let node = self.nodes.borrow().first().cloned().unwrap_or_default();
        let request = HttpRequest::get("/v1/ready").within(self.request_limit);
        let answer = self.http().send(&node, request).await;
        answer
            .map_err(|error| question(self.explain(error)))
            .and_then(|answer| self.decode(answer))
    }

    /// Asks `node` what it knows of itself. `None` if it does not answer soon.
    pub(crate) async fn ask_itself(&self, node: &MemberDocument) -> Option<NodeDetailDocument> {
        let path = format!("/v1/nodes/{}", escape(node.id.as_str()));
        let request = HttpRequest::get(path).within(FIND_MAX.min(self.request_limit));
        let answer = self.http().send(&node.address, request).await.ok()?;
        answer
            .require_success(&node.address)
            .ok()?
            .json(&node.address)
            .ok()
    }

    /// Looks again and again until `left` returns `None` for what it sees, and returns that.
    pub(crate) async fn wait_until<T>(
        &self,
        look: impl AsyncFn() -> Result<Document<T>, Failure>,
        left: impl Fn(&T) -> Option<String>,
    ) -> Result<Document<T>, Failure> {
        let seen = RefCell::new(None);
        self.wait_while(async || {
            let found = look().await?;
            let left = left(&found.read);
            seen.replace(Some(found));
            Ok(left)
        })
        .await?;
        seen.take()
            .ok_or_else(|| Failure::Refused(String::from("the cluster does not know it any more")))
    }

    /// Waits until `left` returns `None` or asks for something that does not exist any more. Tells what is left when that
    /// changes, and from time to time if only its numbers do.
    pub(crate) async fn wait_while(
        &self,
        left: impl AsyncFn() -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let waited = Stopwatch::start();
        let (mut told, mut told_at) = (String::new(), Stopwatch::start());
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        loop {
            let left = match left().await {
                Ok(None) | Err(Failure::Missing(_)) => return Ok(()),
                // A cluster that starts does not answer yet.
                Ok(Some(left)) | Err(Failure::Unreachable(left)) => left,
                Err(failure) => return Err(failure),
            };
            if self.patience.is_some_and(|it| waited.elapsed() >= it) {
                let after = human(waited.elapsed());
                let text = format!("not finished after {after}, and the cluster goes on: {left}");
                return Err(Failure::Unfinished(text));
            }
            let is_time = told_at.elapsed() >= TELL_AGAIN;
            if left != told && (is_time || words(&left) != words(&told)) {
                output::tell(format_args!("  {}", output::escaped_lines(&left)));
                (told, told_at) = (left, Stopwatch::start());
            }
            sleep(POLL).await;
        }
    }

    /// Makes a change, and returns the answer.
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

    /// Sends a request to one node after the other, until one answers it. `build` adds headers and the body.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        build: impl Fn(HttpRequest) -> HttpRequest,
    ) -> Result<HttpResponse, Failure> {
        let mut failed: Option<HttpError> = None;
        let (http, nodes) = (self.http(), self.nodes.borrow().clone());
        for node in &nodes {
            let mut request = build(HttpRequest::new(method, path).within(self.request_limit));
            if let Some(operator) = &self.operator {
                request = request.header(OPERATOR, operator);
            }
            let sent = http.send(node, request).await;
            match sent.and_then(|answer| answer.require_success(node)) {
                Ok(answer) => return Ok(answer),
                // Only a question may be asked twice.
                Err(error)
                    if error.is_retryable()
                        || method == Method::Get && error.is_outcome_unknown() =>
                {
                    failed = Some(error);
                }
                Err(error) => return Err(self.explain(error)),
            }
        }
        self.renew();
        Err(match failed.map(|error| self.explain(error)) {
            Some(failure) if method == Method::Get => question(failure),
            Some(failure) => failure,
            None => Failure::Usage(String::from("--connect names no node")),
        })
    }

    /// Opens a stream of events.
    pub(crate) async fn events(
        &self,
        path: &str,
    ) -> Result<clusterkit_client::http::ServerEvents, Failure> {
        let silence = Duration::from_secs(30);
        let mut failed = Failure::Usage(String::from("--connect names no node"));
        let nodes = self.nodes.borrow().clone();
        for node in &nodes {
            let request = HttpRequest::get(path).within(self.request_limit);
            match self.http().events(node, request, silence).await {
                Ok(events) => return Ok(events),
                Err(error) => failed = self.explain(error),
            }
        }
        Err(question(failed))
    }

    pub(crate) fn decode<T: DeserializeOwned>(
        &self,
        answer: HttpResponse,
    ) -> Result<Document<T>, Failure> {
        let read = answer.json("the node")?;
        Ok(Document { read, answer })
    }

    fn explain(&self, error: HttpError) -> Failure {
        let code = error.problem().map(|problem| problem.code);
        let is_stranger = matches!(
            code,
            Some(ProblemCode::Forbidden | ProblemCode::Unauthorized)
        );
        match Failure::from(error) {
            Failure::Unreachable(text) if code.is_none() => {
                Failure::Unreachable(format!("{text}. Name other nodes with --connect"))
            }
            Failure::Refused(text) if is_stranger && self.token_file.is_none() => {
                Failure::Refused(format!(
                    "{text}. Give a token with --token-file; the file `operator` in the data directory of a node has one"
                ))
            }
            failure => failure,
        }
    }

    /// Prints the answer unchanged if the user wants JSON, otherwise the text that `write` makes of it.
    pub(crate) fn show<T>(&self, document: &Document<T>, write: impl FnOnce(&T) -> String) {
        match self.format {
            Format::Json => output::say(String::from_utf8_lossy(document.answer.body())),
            Format::Table | Format::Wide => output::say(write(&document.read)),
        }
    }
}
