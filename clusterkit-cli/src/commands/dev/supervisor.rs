//! Supervises the nodes of `clusterkit dev`, and takes commands from standard input.
//!
//! The application reads its options from the environment; `process` starts and stops it. The
//! cluster's state is only what the nodes report.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clusterkit_base::clock::Stopwatch;
use clusterkit_base::input;
use clusterkit_client::http::{HttpClient, HttpRequest};
use clusterkit_client::secured_http;
use clusterkit_http::Method;
use clusterkit_http::api::v1::StatusDocument;
use clusterkit_http::query::escape;
use console::style;
use futures_util::future::{join_all, select_all};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, Lines, Stdin, Take};
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};

use super::os::StopSignals;
use super::process::{Node, NodeConfig};
use crate::args::DevArgs;
use crate::args::common::USUAL;
use crate::commands::inspect::headline;
use crate::failure::{Answer, Failure};
use crate::output::{note, tell};
use crate::times::stamp;

/// How often the status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const POLL_TIMEOUT: Duration = Duration::from_millis(400);
/// If no node has responded after this time, a hint is printed: the application may not embed a
/// node at all.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a graceful shutdown, after which the node is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// For this long after the start, the status `unavailable` is expected and not printed.
const BOOTSTRAP_GRACE: Duration = Duration::from_secs(5);
/// Node N listens on the base port plus N. The port of its application is higher by this offset.
const APP_PORT_OFFSET: u16 = 50;
/// The maximum number of nodes. With more, the ports of the nodes would collide with the ports of
/// the applications.
const NODES_MAX: u16 = APP_PORT_OFFSET - 1;
/// The limit on standard input. More input than this cannot be commands, and must come from a wrong
/// file or pipe.
const INPUT_MAX_BYTES: u64 = 1 << 20;
const HELP: &str = "k 2: kill node-2   t 2: stop it   s 2: start it   d 2: drain it   a: add a \
                    node   l 2: its log   q: quit";

pub(crate) async fn run(args: DevArgs) -> Result<Answer, Failure> {
    // A signal may arrive while the nodes start.
    let signals = StopSignals::listen()
        .map_err(|error| Failure::Refused(format!("cannot wait for signals: {error}")))?;
    Dev::start(args)?.run(signals).await
}

/// The running nodes.
struct Dev {
    args: DevArgs,
    directory: PathBuf,
    etcd_prefix: Option<String>,
    nodes: Vec<Node>,
    /// The status that was printed last.
    last_status: String,
    since_start: Stopwatch,
    was_healthy: bool,
}

impl Dev {
    fn start(args: DevArgs) -> Result<Self, Failure> {
        let directory = match &args.keep {
            Some(directory) => directory.clone(),
            None => {
                let name = format!("clusterkit-dev-{}-{}", args.port, std::process::id());
                std::env::temp_dir().join(name)
            }
        };
        // Nodes that were added last time belong to the cluster.
        let is_kept = |number: &u16| directory.join(format!("node-{number}")).exists();
        let count = (1..=NODES_MAX).take_while(is_kept).count();
        let count = u16::try_from(count).unwrap_or(NODES_MAX).max(args.nodes);
        for number in 1..=count {
            for port in [args.port + number, args.port + APP_PORT_OFFSET + number] {
                std::net::TcpListener::bind(("127.0.0.1", port)).map_err(|error| {
                    let text = format!(
                        "port {port} cannot be used ({error}): choose other ports with --port"
                    );
                    Failure::Refused(text)
                })?;
            }
        }
        let mut dev = Self {
            etcd_prefix: etcd_prefix(&directory)?,
            directory,
            nodes: Vec::new(),
            last_status: String::new(),
            since_start: Stopwatch::start(),
            was_healthy: false,
            args,
        };
        for _ in 0..count {
            dev.add()?;
        }
        Ok(dev)
    }

    /// Starts one more node.
    fn add(&mut self) -> Result<(), Failure> {
        let number = u16::try_from(self.nodes.len() + 1).unwrap_or(u16::MAX);
        if number > NODES_MAX {
            return Err(Failure::Refused(format!(
                "there are {NODES_MAX} nodes, which is the maximum"
            )));
        }
        let zones = self.args.zones.iter().map(|list| input::list(list));
        let zones = zones.collect::<Result<Vec<_>, _>>();
        let zones = zones
            .map_err(|limit| Failure::Usage(format!("--zones must be {limit}")))?
            .concat();
        let zone = if !zones.is_empty() {
            Some(zones[self.nodes.len() % zones.len()].to_owned())
        } else {
            None
        };
        let first = self.args.nodes;
        let seeds: Vec<String> = (1..=first)
            .map(|seed| format!("127.0.0.1:{}", self.args.port + seed))
            .collect();
        let config = NodeConfig {
            number,
            port: self.args.port + number,
            app_port: self.args.port + APP_PORT_OFFSET + number,
            directory: self.directory.join(format!("node-{number}")),
            log: self.directory.join(format!("node-{number}.log")),
            zone,
            seeds: seeds.join(","),
            expected: first,
            etcd_prefix: self.etcd_prefix.clone(),
        };
        let node = Node::start(config, &self.args.program)?;
        note(format!(
            "{}  http://{}  PORT={}  pid {}",
            style(node.id()).bold(),
            node.address(),
            node.config.app_port,
            node.pid().unwrap_or_default(),
        ));
        self.nodes.push(node);
        Ok(())
    }

    async fn run(mut self, mut signals: StopSignals) -> Result<Answer, Failure> {
        let mut input = Some(BufReader::new(tokio::io::stdin().take(INPUT_MAX_BYTES)).lines());
        let mut polls = interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = signals.next() => break,
                line = next_line(&mut input) => match line {
                    Some(line) if matches!(line.trim(), "q" | "quit") => break,
                    Some(line) => {
                        if let Err(failure) = self.execute(&line).await {
                            tell(failure);
                        }
                    }
                    // Standard input has ended, as it does without a terminal. The cluster keeps
                    // running until a signal arrives.
                    None => input = None,
                },
                () = poll_due(&mut polls, &mut self.nodes) => {
                    self.poll().await;
                    if !self.was_healthy && self.nodes.iter().all(|node| node.pid().is_none()) {
                        let logs = self.directory.display();
                        let text = format!("every node has exited. Their logs are in {logs}");
                        return Err(Failure::Refused(text));
                    }
                }
            }
        }
        self.stop(signals).await
    }

    /// Executes one line of input.
    async fn execute(&mut self, line: &str) -> Result<(), Failure> {
        let mut words = line.split_whitespace();
        let word = words.next().unwrap_or_default();
        let number = words.next();
        if word.is_empty() {
            return Ok(());
        }
        if word == "a" {
            return self.add();
        }
        let number = number.map(|text| text.trim_start_matches("node-").parse::<usize>());
        let node = match number {
            Some(Ok(number @ 1..)) => self.nodes.get_mut(number - 1),
            _ => None,
        };
        let Some(node) = node else {
            let needs_node = ["k", "t", "s", "d", "l"].contains(&word);
            tell(match number {
                Some(Ok(number)) => format!("there is no node-{number}"),
                _ if needs_node => format!("`{word}` needs the number of a node: {word} 2"),
                _ => String::from(HELP),
            });
            return Ok(());
        };
        match word {
            "k" => node.kill().await,
            "t" => {
                node.terminate();
                match timeout(SHUTDOWN_TIMEOUT, node.wait_for_exit()).await {
                    Ok(()) => note(format!("{} has stopped", node.id())),
                    Err(_) => node.kill().await,
                }
            }
            "s" => node.restart(&self.args.program)?,
            "l" => note(node.last_lines(20)),
            "d" => {
                let path = format!("/v1/nodes/{}/drain", escape(&node.id()));
                self.request(Method::Post, &path, REQUEST_TIMEOUT)
                    .await
                    .map(|_| ())?;
                let node = format!("node-{}", number.map_or(0, Result::unwrap_or_default));
                note(format!(
                    "{node} is draining; to undo it:  clusterkit drain {node} --cancel"
                ));
            }
            _ => tell(HELP),
        }
        Ok(())
    }

    /// Prints what has changed since the last poll.
    async fn poll(&mut self) {
        for node in &mut self.nodes {
            // Check for the exit first, so that the traceback of a process that has exited is
            // complete.
            let exit = node.take_exit().await;
            node.print_tracebacks();
            if let Some(ended) = exit {
                note(format!(
                    "{} exited unexpectedly: {ended}. Its last lines:\n{}",
                    node.id(),
                    node.last_lines(8)
                ));
            }
        }
        let Ok(status) = self.request(Method::Get, "/v1/status", POLL_TIMEOUT).await else {
            if self.last_status.is_empty() && self.since_start.elapsed() > UNRESPONSIVE_AFTER {
                self.last_status = String::from("silent");
                note("No node responds yet. `l 1` shows the log of node-1.");
            }
            return;
        };
        let Ok(status) = serde_json::from_slice::<StatusDocument>(&status) else {
            return;
        };
        let key = format!("{}{}", status.state, status.text);
        // Nodes that have just started do not know each other yet.
        let begins = !self.was_healthy && self.since_start.elapsed() < BOOTSTRAP_GRACE;
        if key == self.last_status || begins && status.state == "unavailable" {
            return;
        }
        self.last_status = key;
        note(headline(&status));
        if status.state == "healthy" && !self.was_healthy {
            self.was_healthy = true;
            let took = self.since_start.elapsed().as_millis();
            note(format!("  after {}.{} s", took / 1_000, took % 1_000 / 100));
            match self.request(Method::Get, "/ui/", REQUEST_TIMEOUT).await {
                Ok(_) => {
                    let address = self.nodes[0].address();
                    note(format!("  dashboard  http://{address}/ui/"));
                }
                Err(Failure::Unreachable(_) | Failure::Unknown(_)) => {}
                Err(_) => note(
                    "  no dashboard: it needs the crate `clusterkit` with its feature `dashboard`",
                ),
            }
            if !USUAL.contains(&self.nodes[0].address().as_str()) {
                let all: Vec<String> = self.nodes.iter().map(Node::address).collect();
                let connect = all.join(",");
                note(format!(
                    "  other terminals need  export CLUSTERKIT_CONNECT={connect}"
                ));
            }
            tell(HELP);
        }
    }

    /// Sends a request to the running nodes in turn, until one responds.
    async fn request(
        &self,
        method: Method,
        path: &str,
        limit: Duration,
    ) -> Result<Vec<u8>, Failure> {
        let mut failed = Failure::Unreachable(String::from("no node is running"));
        for node in self.nodes.iter().filter(|node| node.pid().is_some()) {
            let sent = client(&node.config.directory);
            let sent = sent
                .send(
                    &node.address(),
                    HttpRequest::new(method, path).timeout(limit),
                )
                .await;
            match sent.and_then(|response| response.require_success(&node.address())) {
                Ok(response) => return Ok(response.into_body().to_vec()),
                // Another node must not repeat what this one may have done.
                Err(error) if method != Method::Get && !error.is_retryable() => {
                    return Err(error.into());
                }
                Err(error) => failed = error.into(),
            }
        }
        Err(failed)
    }

    async fn stop(mut self, mut signals: StopSignals) -> Result<Answer, Failure> {
        note("stopping");
        self.nodes.iter_mut().for_each(Node::terminate);
        let ends = join_all(self.nodes.iter_mut().map(Node::wait_for_exit));
        let is_over = tokio::select! {
            ended = timeout(SHUTDOWN_TIMEOUT, ends) => ended.is_ok(),
            () = signals.next() => false,
        };
        if !is_over {
            for node in &mut self.nodes {
                node.kill().await;
            }
        }
        self.nodes.iter_mut().for_each(Node::print_tracebacks);
        if self.args.keep.is_none() {
            remove(&self.directory)?;
            if let Some(prefix) = &self.etcd_prefix {
                note(format!(
                    "the cluster's keys stay in etcd; to delete them:  etcdctl del --prefix \
                     {prefix}"
                ));
            }
        }
        Ok(Answer::Yes)
    }
}

/// Returns an etcd key prefix that belongs to the data in `directory`, if the environment names an
/// etcd but no prefix. With the default prefix, the nodes would join the cluster of an earlier run,
/// or a production cluster.
fn etcd_prefix(directory: &Path) -> Result<Option<String>, Failure> {
    let is_set = |name: &str| {
        std::env::var_os(name).is_some_and(|value| input::is_set(name.as_ref(), &value))
    };
    if !is_set("CLUSTERKIT_ETCD") || is_set("CLUSTERKIT_ETCD_PREFIX") {
        return Ok(None);
    }
    let file = directory.join("etcd-prefix");
    let prefix = match std::fs::read_to_string(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let prefix = format!("/clusterkit/dev-{}-{}/", stamp(), std::process::id());
            std::fs::create_dir_all(directory)
                .and_then(|()| std::fs::write(&file, &prefix))
                .map(|()| prefix)
        }
        kept => kept,
    };
    let prefix = prefix
        .map_err(|error| Failure::Refused(format!("cannot use {}: {error}", file.display())))?;
    Ok(Some(prefix.trim().to_owned()))
}

/// Returns a client for the node with this data directory. A secured node has written a token for
/// operators there.
fn client(directory: &Path) -> HttpClient {
    let token = std::fs::read_to_string(directory.join("operator"));
    let secured = token.ok().and_then(|token| secured_http(token.trim()).ok());
    secured.unwrap_or_default()
}

fn remove(directory: &Path) -> Result<(), Failure> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            let text = format!("cannot delete {}: {error}", directory.display());
            Err(Failure::Refused(text))
        }
        _ => Ok(()),
    }
}

/// Waits for the next tick, or until one of `nodes`, which are never empty, has exited on its own.
async fn poll_due(polls: &mut Interval, nodes: &mut [Node]) {
    tokio::select! {
        _ = polls.tick() => {}
        _ = select_all(nodes.iter_mut().map(|node| Box::pin(node.exited()))) => {}
    }
}

async fn next_line(input: &mut Option<Lines<BufReader<Take<Stdin>>>>) -> Option<String> {
    match input {
        Some(lines) => {
            let line = lines.next_line().await.ok().flatten();
            if line.is_none() && lines.get_ref().get_ref().limit() == 0 {
                tell(format_args!(
                    "ignoring the input after {INPUT_MAX_BYTES} bytes, which is its limit"
                ));
            }
            line
        }
        None => std::future::pending().await,
    }
}
