//! Serves clients. A [`Connection`] works in rounds: it takes the requests that have arrived, runs those of all
//! partitions at the same time, and replies in the order of the requests.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::net::{BoxStream, Listener, Network};
use clusterkit_replica::{InMemory, PartitionId, Replica};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use resp_rs::cluster::hash_slot;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::command::{Spec, is};
use super::protocol::{REQUEST_MAX_BYTES, Reply, Requests};
use super::slots::{self, REPLY_TIMEOUT};
use super::state::{Strings, integer};
use super::store::{Failure, Group, Store};

const CONNECTIONS_MAX: usize = 4_096;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The size of a read, and the output from which a connection writes before its round has ended.
const IO_BYTES: usize = 16 << 10;

/// Many clients send a whole pipeline before they read a reply. A connection buffers this much of it.
const READ_AHEAD_BYTES: usize = 32 << 20;

/// Accepts clients. Dropping the future closes their connections.
pub(super) async fn serve(
    node: Replica<InMemory<Strings>>,
    network: Arc<dyn Network>,
    listener: Box<dyn Listener>,
) -> Infallible {
    // The node needs files too.
    let limit = network
        .open_file_limit()
        .map_or(CONNECTIONS_MAX, |files| CONNECTIONS_MAX.min(files / 4));
    let (store, mut connections) = (Arc::new(Store::new(node)), JoinSet::new());
    loop {
        let accepted = async { listener.accept().await?.greet.await }.await;
        let Ok((mut stream, _)) = accepted else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        if connections.len() >= limit {
            drop(
                stream
                    .write_all(b"-ERR max number of clients reached\r\n")
                    .await,
            );
            continue;
        }
        let (reader, writer) = tokio::io::split(stream);
        let connection = Connection {
            store: Arc::clone(&store),
            network: Arc::clone(&network),
            reader,
            writer,
            requests: Requests::default(),
            output: Vec::new(),
            is_resp3: false,
            used: BTreeSet::new(),
            refused: BTreeMap::new(),
            consumed: 0,
        };
        connections.spawn(connection.run());
    }
}

struct Connection {
    store: Arc<Store>,
    network: Arc<dyn Network>,
    reader: ReadHalf<BoxStream>,
    writer: WriteHalf<BoxStream>,
    requests: Requests,
    output: Vec<u8>,
    is_resp3: bool,
    /// The partitions of the commands since the last `WAIT`.
    used: BTreeSet<PartitionId>,
    /// Refusals, each with the amount of input that had arrived by then. A refusal applies to all of that input, or the
    /// client's retry would overwrite a later write of its pipeline.
    refused: BTreeMap<PartitionId, (Failure, u64)>,
    /// The size of all requests so far.
    consumed: u64,
}

/// A request that waits for its turn to be answered.
enum Pending {
    Keyed(PartitionId, u16),
    Keyless(&'static Spec, Vec<Bytes>),
    Failed(Reply),
}

impl Connection {
    async fn run(mut self) -> io::Result<()> {
        let partition_count = self.store.cluster().topology().partition_count();
        loop {
            let (mut pending, mut groups) = (Vec::new(), BTreeMap::new());
            let parsed = self.take_round(partition_count, &mut pending, &mut groups);
            let is_idle = pending.is_empty();
            self.run_round(pending, groups).await?;
            if let Err(error) = parsed {
                self.send(Reply::error(format!("Protocol error: {error}")))
                    .await?;
                self.flush().await?;
                self.writer.shutdown().await?;
                // Closing with unread input would reset the connection before the client has read the error.
                return timeout(
                    REPLY_TIMEOUT,
                    tokio::io::copy(&mut self.reader, &mut tokio::io::sink()),
                )
                .await?
                .map(drop);
            }
            if (is_idle || self.requests.buffered() == 0)
                && !read(&mut self.reader, &mut self.requests).await
            {
                return Ok(());
            }
        }
    }

    /// Adds the next requests to `pending`, and their commands to `groups`.
    fn take_round(
        &mut self,
        partition_count: u32,
        pending: &mut Vec<Pending>,
        groups: &mut BTreeMap<PartitionId, Group>,
    ) -> Result<(), String> {
        let (end, mut buffered) = (
            self.consumed + REQUEST_MAX_BYTES as u64,
            self.requests.buffered(),
        );
        while self.consumed < end
            && let Some(words) = self.requests.take()?
        {
            let bytes = buffered - self.requests.buffered();
            let routed = Spec::find(&words).and_then(|spec| {
                let Some(slot) = spec.slot(&words[1..])? else {
                    return Ok(Pending::Keyless(spec, words));
                };
                let (command, partition) = (
                    spec.parse(&words[1..])?,
                    slots::partition_of(slot, partition_count),
                );
                if let Some((failure, until)) = self.refused.get(&partition)
                    && self.consumed < *until
                {
                    return Err(failure.reply(slot));
                }
                let group = groups.entry(partition).or_default();
                group.commands.push(command);
                group.bytes += bytes;
                Ok(Pending::Keyed(partition, slot))
            });
            pending.push(routed.unwrap_or_else(Pending::Failed));
            (self.consumed, buffered) = (self.consumed + bytes as u64, buffered - bytes);
        }
        Ok(())
    }

    async fn run_round(
        &mut self,
        pending: Vec<Pending>,
        groups: BTreeMap<PartitionId, Group>,
    ) -> io::Result<()> {
        let store = &self.store;
        let running = groups.into_iter().map(|(partition, group)| {
            store
                .execute(partition, group)
                .map(move |outcome| (partition, outcome.map(Vec::into_iter)))
        });
        let mut outcomes = join_all(running).await;
        for (partition, outcome) in &outcomes {
            if let Err(failure @ (Failure::Moved(_) | Failure::Unavailable(_))) = outcome {
                tokio::task::unconstrained(read_ahead(&mut self.reader, &mut self.requests))
                    .now_or_never();
                let until = self.consumed + self.requests.buffered() as u64;
                self.refused.insert(*partition, (failure.clone(), until));
            }
        }
        for request in pending {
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
                let invalid = integer(replicas).and(integer(timeout)).err();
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
                self.is_resp3 = arguments
                    .first()
                    .map_or(self.is_resp3, |version| version == "3");
                let facts = [
                    ["server", "clusterkit"],
                    ["version", env!("CARGO_PKG_VERSION")],
                    ["mode", "cluster"],
                    ["role", "master"],
                ];
                let version = [
                    Reply::text("proto"),
                    Reply::Integer(if self.is_resp3 { 3 } else { 2 }),
                ];
                Reply::Map(
                    facts
                        .as_flattened()
                        .iter()
                        .map(Reply::text)
                        .chain(version)
                        .collect(),
                )
            }
            ("info", _) => Reply::text("# Cluster\r\ncluster_enabled:1\r\n"),
            ("readonly", _) => Reply::OK,
            ("client", [what, ..]) if is(what, "setinfo") || is(what, "setname") => Reply::OK,
            ("command", []) => Spec::describe_all(),
            ("cluster", [what]) if is(what, "slots") => {
                Box::pin(slots::await_primaries(cluster, &*self.network)).await;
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
            later.extend(
                reply
                    .encode(self.is_resp3, &mut self.output)
                    .into_iter()
                    .rev(),
            );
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
            never = read_ahead(&mut self.reader, &mut self.requests) => match never {},
        }
        self.output.clear();
        Ok(())
    }
}

/// Waits for input. Returns false if none will come.
async fn read(reader: &mut ReadHalf<BoxStream>, requests: &mut Requests) -> bool {
    requests.arrived.reserve(IO_BYTES);
    reader
        .read_buf(&mut requests.arrived)
        .await
        .is_ok_and(|bytes| bytes > 0)
}

async fn read_ahead(reader: &mut ReadHalf<BoxStream>, requests: &mut Requests) -> Infallible {
    while requests.buffered() < READ_AHEAD_BYTES && read(reader, requests).await {}
    std::future::pending().await
}
