//! The example `resp`: pipelines keep their order, an acknowledged increment stays, and a refused
//! one has no effect. A transaction takes effect as a whole or not at all.

use std::collections::BTreeMap;
use std::sync::Mutex;

use async_trait::async_trait;
use clusterkit::net::{BoxStream, Destination, Expect};
use clusterkit_replica::{InMemory, Position, Replica, State, UnixMillis, Write};
use clusterkit_sim::{Process, Program, ProgramError, SimClient, Simulation, Violation};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

use super::{RECOVERY, check, pace};

#[path = "../../../../../clusterkit-examples/src/bin/resp/arguments.rs"]
mod arguments;
#[path = "../../../../../clusterkit-examples/src/bin/resp/command.rs"]
mod command;
#[path = "../../../../../clusterkit-examples/src/bin/resp/connection.rs"]
mod connection;
#[path = "../../../../../clusterkit-examples/src/bin/resp/expiry.rs"]
mod expiry;
#[path = "../../../../../clusterkit-examples/src/bin/resp/glob.rs"]
mod glob;
#[path = "../../../../../clusterkit-examples/src/bin/resp/inline.rs"]
mod inline;
#[path = "../../../../../clusterkit-examples/src/bin/resp/keyspace.rs"]
mod keyspace;
#[path = "../../../../../clusterkit-examples/src/bin/resp/protocol.rs"]
mod protocol;
#[path = "../../../../../clusterkit-examples/src/bin/resp/session.rs"]
mod session;
#[path = "../../../../../clusterkit-examples/src/bin/resp/slots.rs"]
mod slots;
#[path = "../../../../../clusterkit-examples/src/bin/resp/state.rs"]
mod state;
#[path = "../../../../../clusterkit-examples/src/bin/resp/store.rs"]
mod store;
#[path = "../../../../../clusterkit-examples/src/bin/resp/transaction.rs"]
mod transaction;

const PORT: u16 = 6_379;
const PARTITIONS: u32 = 2;
const PIPELINE: u64 = 4;

/// An increment as a transaction, with the commands of version 1. `KEY-tally` has one byte for each
/// such increment, so the first two replies are equal. The other replies are
/// [`TRANSACTION_REPLIES`], unless a part of an earlier transaction has taken effect.
const TRANSACTION: [&str; 10] = [
    "DECRBY KEY -1",
    "APPEND KEY-tally x",
    "SETNX KEY-scratch a",
    "SET KEY-scratch b GET EX 9",
    "PERSIST KEY-scratch",
    "GETEX KEY-scratch PX 500",
    "PTTL KEY-scratch",
    "STRLEN KEY-scratch",
    "GETDEL KEY-scratch",
    "TYPE KEY-scratch",
];
const TRANSACTION_REPLIES: &str = ":1 a :1 b :500 :1 b +none";

/// Transactions that must write nothing.
const FAILING: [&str; 7] = [
    "MULTI", "INCR KEY", "DISCARD", "MULTI", "INCR KEY", "UNKNOWN", "EXEC",
];

/// What the only writer of a counter knows about its value.
#[derive(Clone, Copy, Debug, Default)]
struct Bounds {
    least: u64,
    most: u64,
}

#[derive(Debug, Default)]
struct Counters {
    bounds: Mutex<BTreeMap<String, Bounds>>,
    violation: Mutex<Option<Violation>>,
}

impl Counters {
    /// Sends a pipeline of increments to `host`, and checks the replies. Returns whether one was
    /// acknowledged.
    async fn increment(&self, client: &SimClient, host: &str, key: &str) -> bool {
        let mut bounds = self
            .bounds
            .lock()
            .unwrap()
            .get(key)
            .copied()
            .unwrap_or_default();
        let before = bounds;
        let mut replies = Vec::new();
        let is_transaction = key.contains("multi");
        let requests = if is_transaction {
            let lines = [&FAILING[..], &["MULTI"], &TRANSACTION, &["EXEC"]].concat();
            Vec::from_iter(lines.iter().map(|line| line.replace("KEY", key) + "\r\n"))
        } else {
            vec![format!("*2\r\n$4\r\nINCR\r\n${}\r\n{key}\r\n", key.len())]
        };
        let exchange = async {
            let destination = Destination {
                host,
                port: PORT,
                expect: Expect::Any,
            };
            let (mut stream, _) = client.network().connect(&destination).await.ok()?;
            for _ in 0..PIPELINE {
                bounds.most += 1;
                self.bounds.lock().unwrap().insert(key.to_owned(), bounds);
                // The request is sent in two halves, so that a fault can end the connection between
                // them.
                let request = requests.concat();
                for half in request.as_bytes().chunks(request.len().div_ceil(2)) {
                    stream.write_all(half).await.ok()?;
                }
            }
            let mut stream = BufReader::new(stream);
            for _ in 0..PIPELINE {
                for _ in 1..requests.len() {
                    read_value(&mut stream).await?;
                }
                let mut reply = read_value(&mut stream).await?;
                if let Some(count) = reply.strip_prefix('*') {
                    let mut values = Vec::new();
                    for _ in 0..count.parse().unwrap() {
                        values.push(read_value(&mut stream).await?);
                    }
                    if values[0] != values[1] || values[2..].join(" ") != TRANSACTION_REPLIES {
                        let detail = format!("{key} got {values:?}");
                        let violation =
                            Violation::new("transactions-are-atomic", detail, client.true_time());
                        self.violation.lock().unwrap().get_or_insert(violation);
                    }
                    reply = values.swap_remove(0);
                }
                replies.push(reply);
            }
            Some(())
        };
        let _ = timeout(slots::REPLY_TIMEOUT * 2, exchange).await;
        let mut possible = before.most;
        for reply in &replies {
            let refusals = ["-MOVED", "-CLUSTERDOWN", "-EXECABORT"];
            if refusals.iter().any(|code| reply.starts_with(code)) {
                bounds.most -= 1;
                continue;
            }
            possible += 1;
            if let Some(value) = reply.strip_prefix(':').map(|value| value.parse().unwrap()) {
                if value <= bounds.least || value > possible {
                    let detail = format!("{key} had {before:?}, and then {replies:?}");
                    let violation =
                        Violation::new("counters-are-exact", detail, client.true_time());
                    self.violation.lock().unwrap().get_or_insert(violation);
                }
                bounds.least = value;
            }
        }
        self.bounds.lock().unwrap().insert(key.to_owned(), bounds);
        bounds.least != before.least
    }
}

/// Reads one line of a reply, or the content of a bulk string.
async fn read_value(stream: &mut BufReader<BoxStream>) -> Option<String> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    if line.starts_with('$') && line != "$-1\r\n" {
        line.clear();
        stream.read_line(&mut line).await.ok()?;
    }
    line.strip_suffix("\r\n").map(str::to_owned)
}

fn any_host(client: &mut SimClient) -> String {
    let seeds = client.seeds().to_vec();
    client
        .rng()
        .pick(&seeds)
        .unwrap()
        .rsplit_once(':')
        .unwrap()
        .0
        .to_owned()
}

#[async_trait]
impl Program for Counters {
    async fn node(&self, process: Process) -> Result<(), ProgramError> {
        let listener = process.network().bind("", PORT).await?;
        let options = process
            .options()
            .partitions(PARTITIONS)
            .replication_factor(3);
        let options = options
            .key_hasher(&slots::SlotHasher)
            .service(slots::SERVICE, process.address(PORT));
        let node = Replica::start(options, InMemory::default()).await?;
        process.started(node.cluster());
        let stopping = async {
            process.stopped().await;
            node.shutdown().await;
        };
        tokio::select! {
            () = stopping => Ok(()),
            never = connection::serve(node.clone(), process.network(), listener, None) => never,
        }
    }

    async fn client(&self, mut client: SimClient) {
        let mut pace = pace(&mut client, 2);
        let mut host = any_host(&mut client);
        let mut failures = 0;
        while !client.is_closing() {
            pace.tick().await;
            // Two connections with keys of one slot can share an operation. Unknown outcomes widen
            // the bounds, so the client changes its keys after some failures.
            let keys = ["plain", "multi"]
                .map(|name| format!("{{{}}}{name}{}", client.number(), failures / 16));
            let [first, second] = keys
                .each_ref()
                .map(|key| self.increment(&client, &host, key));
            if tokio::join!(first, second) != (true, true) {
                failures += 1;
                host = any_host(&mut client);
            }
        }
    }

    async fn verify(&self, mut client: SimClient) -> Result<(), Violation> {
        if client.may_have_lost_data() {
            client
                .observer()
                .skipped(format_args!("counters: the faults have destroyed data"));
            return Ok(());
        }
        let keys = Vec::from_iter(self.bounds.lock().unwrap().keys().cloned());
        let mut pace = pace(&mut client, 1);
        let mut host = any_host(&mut client);
        assert!(!keys.is_empty());
        for key in keys {
            let deadline = client.true_time() + RECOVERY;
            while !self.increment(&client, &host, &key).await {
                if client.true_time() > deadline {
                    return Err(Violation::new("writes-resume", key, deadline));
                }
                pace.tick().await;
                host = any_host(&mut client);
            }
        }
        self.violation.lock().unwrap().take().map_or(Ok(()), Err)
    }
}

#[test]
fn pipelined_increments_and_transactions_are_exact_under_faults() {
    check(Simulation::new(|_| Counters::default()), 2);
}

#[test]
fn a_read_does_not_decide_alone_that_a_key_has_expired() {
    let parse = |line: &'static str| {
        let words = Vec::from_iter(line.split(' ').map(bytes::Bytes::from));
        vec![
            command::Spec::find(&words)
                .and_then(|spec| arguments::parse(spec, &words[1..]))
                .ok()
                .unwrap(),
        ]
    };
    let mut strings = state::Strings::default();
    strings.apply(Write::new(
        Position::START,
        UnixMillis(0),
        parse("SET k v PX 10"),
    ));
    assert!(strings.read(&parse("GET k"), UnixMillis(9)).is_some());
    assert!(strings.read(&parse("GET k"), UnixMillis(10)).is_none());
    let (time, purge) = strings.next_timer().unwrap();
    strings.apply(Write::new(Position::START, time, purge));
    assert!(strings.read(&parse("GET k"), time).is_some() && strings.next_timer().is_none());
}
