//! Serves clients. A [`Connection`] works in rounds: it takes the requests that have arrived, runs those of all
//! partitions at the same time, and replies in the order of the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::net::{BoxStream, Listener, Network};
use clusterkit_http::limit::ProcessLimit;
use clusterkit_replica::{InMemory, PartitionId, Replica};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use resp_rs::cluster::hash_slot;
use tokio::io::{AsyncWriteExt as _, WriteHalf};
use tokio::task::{JoinSet, unconstrained};
use tokio::time::{sleep, timeout};

use super::command::{Spec, is};
use super::protocol::{IO_BYTES, REQUEST_MAX_BYTES, Reply, Requests};
use super::slots::{self, Prober, REPLY_TIMEOUT};
use super::state::{Strings, integer};
use super::store::{Failure, Group, Store};

const CONNECTIONS_MAX: usize = 4_096;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts clients. Dropping the future closes their connections.
pub(super) async fn serve(
    node: Replica<InMemory<Strings>>,
    network: Arc<dyn Network>,
    listener: Box<dyn Listener>,
) -> Infallible {
    // The node needs files too.
    let limit = CONNECTIONS_MAX.min(network.open_file_limit().unwrap_or(usize::MAX) / 4);
    let (store, prober) = (Arc::new(Store::new(node)), Arc::new(Prober::new(network)));
    let mut connections = JoinSet::new();
    loop {
        let accepted = async { listener.accept().await?.greet.await }.await;
        let Ok((mut stream, _)) = accepted else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() >= limit {
            ProcessLimit::CONNECTIONS.report(format_args!(
                "refusing Valkey clients at the limit of {limit} connections"
            ));
            let refusal = b"-ERR max number of clients reached\r\n";
            drop(stream.write_all(refusal).await);
            continue;
        }
        let (reader, writer) = tokio::io::split(stream);
        let connection = Connection {
            store: Arc::clone(&store),
            prober: Arc::clone(&prober),
            writer,
            requests: Requests::new(reader),
            output: Vec::new(),
            is_resp3: false,
            used: BTreeSet::new(),
            refused: BTreeMap::new(),
        };
        connections.spawn(connection.run());
    }
}

struct Connection {
    store: Arc<Store>,
    prober: Arc<Prober>,
    writer: WriteHalf<BoxStream>,
    requests: Requests,
    output: Vec<u8>,
    is_resp3: bool,
    /// The partitions of the commands since the last `WAIT`.
    used: BTreeSet<PartitionId>,
    /// Refusals, each with the amount of input that had arrived by then. A refusal applies to all of that input, or the
    /// client's retry would overwrite a later write of its pipeline.
    refused: BTreeMap<PartitionId, (Failure, u64)>,
}

#[derive(Default)]
struct Round {
    pending: Vec<Pending>,
    groups: BTreeMap<PartitionId, Group>,
}

/// A request that waits for its turn to be answered.
enum Pending {
    Keyed(PartitionId, u16),
    Keyless(&'static Spec, Vec<Bytes>),
    Failed(Reply),
}

impl Connection {
    async fn run(mut self) -> io::Result<()> {
        let error = loop {
            let mut round = Round::default();
            let is_full = self.fill(&mut round);
            let left = self.requests.buffered();
            self.run_round(round).await?;
            let has_input = match is_full {
                Ok(is_full) => is_full || self.requests.buffered() > left,
                Err(error) => break Reply::error(format!("Protocol error: {error}")),
            };
            if !has_input && !self.requests.read().await {
                return Ok(());
            }
        };
        self.send(error).await?;
        self.flush().await?;
        self.writer.shutdown().await?;
        // Closing with unread input would reset the connection before the client has read the error.
        let mut sink = tokio::io::sink();
        let draining = tokio::io::copy(&mut self.requests.reader, &mut sink);
        timeout(REPLY_TIMEOUT, draining).await?.map(drop)
    }

    /// Adds the next requests to `round`. Returns whether it is full.
    fn fill(&mut self, round: &mut Round) -> Result<bool, String> {
        let end = self.requests.consumed + REQUEST_MAX_BYTES as u64;
        while self.requests.consumed < end {
            let start = self.requests.consumed;
            let Some(words) = self.requests.take()? else {
                return Ok(false);
            };
            let routed = self.route(words, start, round);
            round.pending.push(routed.unwrap_or_else(Pending::Failed));
        }
        Ok(true)
    }

    /// Adds the request that began at the offset `start` to the group of its partition, if it has one.
    fn route(&self, words: Vec<Bytes>, start: u64, round: &mut Round) -> Result<Pending, Reply> {
        let spec = Spec::find(&words)?;
        let Some(slot) = spec.slot(&words[1..])? else {
            return Ok(Pending::Keyless(spec, words));
        };
        let command = spec.parse(&words[1..])?;
        let partition = self.store.cluster().partition(&words[1]);
        if let Some((failure, until)) = self.refused.get(&partition)
            && start < *until
        {
            return Err(failure.reply(slot));
        }
        let group = round.groups.entry(partition).or_default();
        group.commands.push(command);
        group.bytes += self.requests.consumed - start;
        Ok(Pending::Keyed(partition, slot))
    }

    async fn run_round(&mut self, round: Round) -> io::Result<()> {
        let store = &self.store;
        let running = round.groups.into_iter().map(|(partition, group)| {
            let executing = store.execute(partition, group);
            executing.map(move |outcome| (partition, outcome.map(Vec::into_iter)))
        });
        let mut outcomes = join_all(running).await;
        for (partition, outcome) in &outcomes {
            if let Err(failure @ (Failure::Moved(_) | Failure::Unavailable(_))) = outcome {
                unconstrained(self.requests.read_ahead()).now_or_never();
                let until = self.requests.consumed + self.requests.buffered() as u64;
                self.refused.insert(*partition, (failure.clone(), until));
            }
        }
        for request in round.pending {
            let reply = match request {
                Pending::Keyed(partition, slot) => {
                    self.used.insert(partition);
                    let index = outcomes.partition_point(|(other, _)| *other < partition);
                    match &mut outcomes[index].1 {
                        Ok(replies) => replies.next().expect("invariant: each command has a reply"),
                        Err(failure) => failure.reply(slot),
                    }
                }
                Pending::Keyless(spec, words) => self.keyless(spec, &words[1..]).await,
                Pending::Failed(reply) => reply,
            };
            self.send(reply).await?;
        }
        self.flush().await
    }

    async fn keyless(&mut self, spec: &Spec, arguments: &[Bytes]) -> Reply {
        let cluster = self.store.cluster();
        match (spec.name, arguments) {
            // Every in-sync replica has each acknowledged write, so there is nothing to wait for.
            ("wait", [replicas, timeout]) => {
                let (topology, mut used) = (cluster.topology(), std::mem::take(&mut self.used));
                if used.is_empty() {
                    used.extend(topology.partitions());
                }
                let followers = used
                    .into_iter()
                    .map(|partition| topology.in_sync(partition).skip(1).count());
                let invalid = integer(replicas).and_then(|_| integer(timeout)).err();
                invalid.unwrap_or_else(|| Reply::count(followers.min().unwrap_or(0)))
            }
            ("ping", []) => Reply::Status("PONG"),
            ("ping", [message]) => Reply::Bulk(message.clone()),
            ("hello", [version, ..]) if version != "2" && version != "3" => {
                Reply::Error("NOPROTO unsupported protocol version".into())
            }
            ("hello", [_, option, ..]) if arguments.len() != 3 || !is(option, "setname") => {
                spec.unsupported(option)
            }
            ("hello", _) => {
                if let Some(version) = arguments.first() {
                    self.is_resp3 = version == "3";
                }
                let version = env!("CARGO_PKG_VERSION");
                let facts = format!("server resp version {version} mode cluster role master proto");
                let proto = Reply::Integer(if self.is_resp3 { 3 } else { 2 });
                Reply::Map(facts.split(' ').map(Reply::text).chain([proto]).collect())
            }
            ("info", _) => Reply::text("# Cluster\r\ncluster_enabled:1\r\n"),
            ("readonly", _) => Reply::OK,
            ("client", [what, ..]) if is(what, "setinfo") || is(what, "setname") => Reply::OK,
            ("command", []) => Spec::describe_all(),
            ("cluster", [what]) if is(what, "slots") => {
                Box::pin(self.prober.await_primaries(cluster)).await;
                slots::describe_slots(&cluster.topology())
            }
            ("cluster", [what]) if is(what, "nodes") => slots::describe_nodes(&cluster.topology()),
            ("cluster", [what]) if is(what, "info") => slots::describe_state(&cluster.topology()),
            ("cluster", [what, key]) if is(what, "keyslot") => {
                Reply::Integer(hash_slot(key).into())
            }
            ("client" | "cluster" | "command", [what, ..]) => spec.unsupported(what),
            _ => spec.wrong_arity(),
        }
    }

    async fn send(&mut self, reply: Reply) -> io::Result<()> {
        let (mut next, mut later) = (Some(reply), Vec::new());
        while let Some(reply) = next {
            let elements = reply.encode(self.is_resp3, &mut self.output);
            later.extend(elements.into_iter().rev());
            if self.output.len() >= IO_BYTES {
                self.flush().await?;
            }
            next = later.pop();
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        tokio::select! {
            biased;
            written = self.writer.write_all(&self.output) => written?,
            never = self.requests.read_ahead() => match never {},
        }
        self.output.clear();
        self.output.shrink_to(2 * IO_BYTES);
        Ok(())
    }
}
