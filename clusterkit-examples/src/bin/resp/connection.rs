//! Serves clients. A [`Connection`] works in rounds: it takes the requests that have arrived, runs
//! those of all partitions at the same time, and replies in the order of the requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::net::{BoxStream, Listener, Network};
use clusterkit_http::limit::ProcessLimit;
use clusterkit_replica::{InMemory, PartitionId, Position, Replica};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use resp_rs::cluster::hash_slot;
use tokio::io::{AsyncWriteExt as _, WriteHalf};
use tokio::task::{JoinSet, unconstrained};
use tokio::time::{sleep, timeout};

use super::command::{Spec, is};
use super::keyspace;
use super::protocol::{IO_BYTES, REQUEST_MAX_BYTES, Reply, Requests};
use super::session::{Action, PasswordCheck, Session};
use super::slots::{self, Prober, REPLY_TIMEOUT, Route};
use super::state::{Command, Strings, integer};
use super::store::{Failure, Store, Writes};
use super::transaction::Transaction;

const CONNECTIONS_MAX: usize = 4_096;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The longest `WAIT`. A follower that does not respond has left the in-sync replica set long
/// before.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// The largest request before authentication. Unauthenticated clients must not exhaust the memory,
/// but must be able to send a password.
const UNAUTHENTICATED_MAX_BYTES: usize = 16 << 10;

/// Accepts clients. Dropping the future closes their connections.
pub(super) async fn serve(
    node: Replica<InMemory<Strings>>,
    network: Arc<dyn Network>,
    listener: Box<dyn Listener>,
    password: Option<PasswordCheck>,
) -> ! {
    // The node itself needs file descriptors too.
    let limit = CONNECTIONS_MAX.min(network.open_file_limit().unwrap_or(usize::MAX) / 4);
    let store = Arc::new(Store::new(node));
    let prober = Arc::new(Prober::new(network));
    let mut connections = JoinSet::new();
    loop {
        let accepted = async { listener.accept().await?.handshake.await }.await;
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
            session: Session::new(password.clone()),
            output: Vec::new(),
            is_resp3: false,
            writes: Writes::new(),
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
    session: Session,
    output: Vec<u8>,
    is_resp3: bool,
    writes: Writes,
    /// The last rejection by each partition, with the amount of input that had arrived by then. The
    /// rejection applies to all of that input. Otherwise the client's retry would overwrite a later
    /// write of its pipeline.
    refused: BTreeMap<PartitionId, (Failure, u64)>,
}

#[derive(Default)]
struct Round {
    pending: Vec<Pending>,
    groups: BTreeMap<PartitionId, Vec<Command>>,
}

impl Round {
    fn add(&mut self, route: Route, commands: impl IntoIterator<Item = Command>) {
        let group = self.groups.entry(route.partition).or_default();
        group.extend(commands);
    }
}

/// A request that waits for its turn to be answered.
enum Pending {
    Keyed(Route),
    /// A transaction. The replies from the partition fill the `None` entries.
    Transaction(Route, Vec<Option<Reply>>),
    Keyless(&'static Spec, Vec<Bytes>),
    Keyspace(&'static Spec, Vec<Bytes>),
    Ready(Reply),
}

/// The reason why a round takes no more requests.
enum RoundEnd {
    NoInput,
    Full,
    /// The connection closes after this reply.
    Close(Reply),
}

impl Connection {
    async fn run(mut self) -> io::Result<()> {
        let last_reply = loop {
            let mut round = Round::default();
            let end = self.fill(&mut round);
            let left = self.requests.buffered();
            self.run_round(round).await?;
            let has_input = match end {
                RoundEnd::NoInput => self.requests.buffered() > left,
                RoundEnd::Full => true,
                RoundEnd::Close(reply) => break reply,
            };
            if !has_input && !self.requests.read().await {
                return Ok(());
            }
        };
        self.send(last_reply).await?;
        self.flush().await?;
        self.writer.shutdown().await?;
        // Closing with unread input would reset the connection before the client has read that
        // reply.
        let mut sink = tokio::io::sink();
        let draining = tokio::io::copy(&mut self.requests.reader, &mut sink);
        timeout(REPLY_TIMEOUT, draining).await?.map(drop)
    }

    /// Adds the next requests to `round`.
    fn fill(&mut self, round: &mut Round) -> RoundEnd {
        let end = self.requests.consumed + REQUEST_MAX_BYTES as u64;
        while self.requests.consumed < end {
            let start = self.requests.consumed;
            let max_bytes = if self.session.is_authenticated() {
                REQUEST_MAX_BYTES
            } else {
                UNAUTHENTICATED_MAX_BYTES
            };
            let words = match self.requests.take(max_bytes) {
                Ok(Some(words)) if words.is_empty() => continue,
                Ok(Some(words)) => words,
                Ok(None) => return RoundEnd::NoInput,
                Err(error) => {
                    return RoundEnd::Close(Reply::error(format!("Protocol error: {error}")));
                }
            };
            let bytes = self.requests.consumed - start;
            let pending = match self.session.accept(&self.store, words, bytes) {
                Action::Reply(reply) => Pending::Ready(reply),
                Action::Keyed(route, command) => self.refusal(route, start).unwrap_or_else(|| {
                    round.add(route, [command]);
                    Pending::Keyed(route)
                }),
                Action::Commit(Transaction {
                    route,
                    commands,
                    replies,
                    ..
                }) => match route {
                    Some(route) => self.refusal(route, start).unwrap_or_else(|| {
                        round.add(route, commands);
                        Pending::Transaction(route, replies)
                    }),
                    None => Pending::Ready(Reply::Array(replies.into_iter().flatten().collect())),
                },
                Action::Keyless(spec, words) => Pending::Keyless(spec, words),
                Action::Keyspace(spec, words) => {
                    // A keyspace command runs after the groups of the round, so the round ends
                    // here: the groups must not contain later commands.
                    round.pending.push(Pending::Keyspace(spec, words));
                    break;
                }
                Action::Quit => return RoundEnd::Close(Reply::OK),
            };
            round.pending.push(pending);
        }
        RoundEnd::Full
    }

    /// Returns the earlier refusal that applies to the request at the offset `start`.
    fn refusal(&self, route: Route, start: u64) -> Option<Pending> {
        let (failure, until) = self.refused.get(&route.partition)?;
        if start < *until {
            Some(Pending::Ready(failure.reply(route.slot)))
        } else {
            None
        }
    }

    async fn run_round(&mut self, round: Round) -> io::Result<()> {
        let store = &self.store;
        let running = round.groups.into_iter().map(|(partition, group)| {
            let executing = store.execute(partition, group);
            executing.map(move |outcome| (partition, outcome))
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
            let mut next_reply = |Route { slot, partition }| {
                let index = outcomes.partition_point(|(other, _)| *other < partition);
                match &mut outcomes[index].1 {
                    Ok(executed) => {
                        if executed.position != Position::START {
                            self.writes.insert(partition, executed.position);
                        }
                        Ok(executed
                            .replies
                            .next()
                            .expect("invariant: each command has a reply"))
                    }
                    Err(failure) => Err(failure.reply(slot)),
                }
            };
            let reply = match request {
                Pending::Keyed(route) => next_reply(route),
                Pending::Transaction(route, replies) => replies
                    .into_iter()
                    .map(|reply| reply.map_or_else(|| next_reply(route), Ok))
                    .collect::<Result<_, _>>()
                    .map(Reply::Array),
                Pending::Keyless(spec, words) => Ok(self.keyless(spec, &words[1..]).await),
                Pending::Keyspace(spec, words) => {
                    Box::pin(keyspace::execute(
                        &self.store,
                        &mut self.writes,
                        spec,
                        &words[1..],
                    ))
                    .await
                }
                Pending::Ready(reply) => Ok(reply),
            };
            self.send(reply.unwrap_or_else(|error| error)).await?;
        }
        self.flush().await
    }

    async fn keyless(&mut self, spec: &Spec, arguments: &[Bytes]) -> Reply {
        let cluster = self.store.cluster();
        match (spec.name, arguments) {
            ("wait", [replicas, timeout]) => {
                let waiting = Box::pin(self.wait(replicas, timeout));
                waiting.await.unwrap_or_else(|error| error)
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

    async fn wait(&mut self, replicas: &[u8], timeout: &[u8]) -> Result<Reply, Reply> {
        let count = usize::try_from(integer(replicas)?).unwrap_or(0);
        let timeout = match u64::try_from(integer(timeout)?) {
            Ok(millis @ 1..) => Duration::from_millis(millis).min(WAIT_MAX),
            _ => WAIT_MAX,
        };
        Ok(Reply::count(
            self.store.wait(&mut self.writes, count, timeout).await,
        ))
    }

    async fn send(&mut self, reply: Reply) -> io::Result<()> {
        let mut next = Some(reply);
        let mut later = Vec::new();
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
            never = self.requests.read_ahead(), if self.session.is_authenticated() => never,
        }
        self.output.clear();
        self.output.shrink_to(2 * IO_BYTES);
        Ok(())
    }
}
