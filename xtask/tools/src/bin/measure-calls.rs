//! A node with typed calls, and the load generator for that node and for Valkey, for
//! `cargo xtask bench`.
//!
//! With `--store memory|redb --profile lan`, as the harness starts it, this program is the node.
//! With `ours|valkey set|get CALLERS MILLIS ADDRESS...` it is one client with `CALLERS` concurrent
//! callers, and prints their results. Both systems get the same batching: the commands that have
//! queued for a primary of Valkey are one pipeline, with one `WAIT 2 0` after writes. In place of
//! `ours`, `sqlite` calls the service of `clusterkit new --sqlite`, and `sqlite insert` writes a
//! new key each time.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytes::{Bytes, BytesMut};
use clusterkit_client::Client;
use clusterkit_client::typed::{TypedCommand, TypedQuery};
use clusterkit_replica::typed::{TypedAnswer, answer};
use clusterkit_replica::{InMemory, Options, Replica, State, Write};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const VALUE: &[u8] = &[b'v'; 100];
const KEYS: usize = 10_000;

/// A caller measures the latency of one out of this many calls.
const TIMED_EVERY: u64 = 8;

#[derive(Serialize, Deserialize)]
struct Set(Bytes, Bytes);

impl TypedCommand for Set {
    const NAME: &str = "set";
    type Answer = ();

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

#[derive(Serialize, Deserialize)]
struct Get(Bytes);

impl TypedQuery for Get {
    const NAME: &str = "get";
    type Answer = Option<Bytes>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.0)
    }
}

#[derive(Serialize, Deserialize)]
struct PutRow {
    key: String,
    value: String,
}

impl TypedCommand for PutRow {
    const NAME: &str = "put";
    type Answer = ();

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.key)
    }
}

#[derive(Serialize, Deserialize)]
struct GetRow {
    key: String,
}

impl TypedQuery for GetRow {
    const NAME: &str = "get";
    type Answer = Option<String>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.key)
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Map(HashMap<Bytes, Bytes>);

impl State for Map {
    type Op = Set;
    type Answer = TypedAnswer;

    fn apply(&mut self, write: Write<Set>) -> TypedAnswer {
        answer(write.op, |Set(key, value)| drop(self.0.insert(key, value)))
    }
}

fn main() -> anyhow::Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    if let ["--store", store, "--profile", "lan"] =
        Vec::from_iter(args.iter().map(String::as_str))[..]
    {
        return tokio::runtime::Runtime::new()?.block_on(serve(store));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(load(&args))
}

async fn serve(store: &str) -> anyhow::Result<()> {
    let builder = Replica::builder(Options::from_env()?, InMemory::<Map>::default());
    let builder = builder.calls(|calls| {
        let calls = calls.command(|set: Set| set);
        calls.query(|map, Get(key)| map.0.get(&key).cloned())
    });
    let node = match store {
        "memory" => builder.start_in_memory().await?,
        _ => builder.start().await?,
    };
    Ok(node.run_until_signal().await?)
}

type Command = (Bytes, oneshot::Sender<()>);

enum System {
    Ours(Client),
    /// The client of the SQLite service, with the number of the next new key if the load inserts
    /// rows.
    Sqlite(Client, Option<AtomicU64>),
    /// The queue of each primary.
    Valkey(Vec<mpsc::UnboundedSender<Command>>),
}

impl System {
    async fn call(&self, is_write: bool, number: usize, key: &Bytes) -> anyhow::Result<()> {
        match self {
            Self::Ours(client) if is_write => client.write(&Set(key.clone(), VALUE.into())).await?,
            Self::Ours(client) => {
                let value = client.read(&Get(key.clone())).await?;
                ensure!(value.as_deref() == Some(VALUE), "a wrong value");
            }
            Self::Sqlite(client, next) => {
                let next = next
                    .as_ref()
                    .map(|next| next.fetch_add(1, Ordering::Relaxed));
                let key = match next {
                    // The multiplication spreads the inserted keys over the whole table.
                    Some(number) => format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
                    None => str::from_utf8(key)?.into(),
                };
                let value = str::from_utf8(VALUE)?;
                if is_write {
                    let value = value.into();
                    client.write(&PutRow { key, value }).await?;
                } else {
                    let found = client.read(&GetRow { key }).await?;
                    ensure!(found.as_deref() == Some(value), "a wrong value");
                }
            }
            Self::Valkey(primaries) => {
                let (done, waiting) = oneshot::channel();
                // Consecutive keys of a caller go to different primaries, as they do with a hash.
                primaries[number / 7 % primaries.len()].send((key.clone(), done))?;
                waiting
                    .await
                    .context("the connection to Valkey has failed")?;
            }
        }
        Ok(())
    }
}

/// Sends whatever has queued as one pipeline, and checks the replies.
async fn pipeline(
    mut socket: TcpStream,
    is_write: bool,
    mut queue: mpsc::UnboundedReceiver<Command>,
) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    let mut input = BytesMut::new();
    let (before, after, reply) = if is_write {
        (
            &b"*3\r\n$3\r\nSET\r\n$9\r\n"[..],
            [b"\r\n$100\r\n", VALUE, b"\r\n"].concat(),
            b"+OK\r\n".to_vec(),
        )
    } else {
        (
            &b"*2\r\n$3\r\nGET\r\n$9\r\n"[..],
            b"\r\n".to_vec(),
            [b"$100\r\n", VALUE, b"\r\n"].concat(),
        )
    };
    while queue.recv_many(&mut batch, 4_096).await > 0 {
        let mut output = Vec::new();
        let mut expected = reply.repeat(batch.len());
        for part in batch.iter().flat_map(|(key, _)| [before, key, &after]) {
            output.extend_from_slice(part);
        }
        if is_write {
            output.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n2\r\n$1\r\n0\r\n");
            expected.extend_from_slice(b":2\r\n");
        }
        socket.write_all(&output).await?;
        while input.len() < expected.len() {
            input.reserve(1 << 16);
            ensure!(socket.read_buf(&mut input).await? > 0, "closed");
        }
        ensure!(input.split_to(expected.len()) == expected, "a wrong reply");
        for (_, caller) in batch.drain(..) {
            let _ = caller.send(());
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}

#[allow(clippy::print_stdout, reason = "xtask reads the result")]
async fn load(args: &[String]) -> anyhow::Result<()> {
    let [system, access, callers, millis, addresses @ ..] = args else {
        bail!("the arguments must be ours|sqlite|valkey set|insert|get CALLERS MILLIS ADDRESS...");
    };
    let is_write = access != "get";
    let callers = callers.parse::<usize>()?;
    let lasts = Duration::from_millis(millis.parse()?);
    let mut pipelines = JoinSet::new();
    let system = Arc::new(if system == "ours" {
        System::Ours(Client::connect(addresses).await?)
    } else if system == "sqlite" {
        // Each process has its own keys.
        let first = AtomicU64::new(u64::from(std::process::id()) << 32);
        let client = Client::builder(addresses).call_deadline(Duration::from_secs(30));
        System::Sqlite(
            client.connect().await?,
            (access == "insert").then_some(first),
        )
    } else {
        let mut queues = Vec::new();
        for address in addresses {
            let (queue, queued) = mpsc::unbounded_channel();
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            pipelines.spawn(pipeline(socket, is_write, queued));
            queues.push(queue);
        }
        System::Valkey(queues)
    });
    let keys: Arc<[Bytes]> = (0..KEYS)
        .map(|number| format!("k{number:08}").into())
        .collect();
    let start = now();
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let keys = Arc::clone(&keys);
        let system = Arc::clone(&system);
        tasks.spawn(async move {
            let own = keys.iter().enumerate().skip(caller).step_by(callers);
            // If the duration is zero, each key is written once.
            let own = own.clone().cycle().take(if lasts.is_zero() {
                own.count()
            } else {
                usize::MAX
            });
            let mut count = 0_u64;
            let mut latencies = Vec::new();
            for (number, key) in own {
                let begun = if count.is_multiple_of(TIMED_EVERY) {
                    Some(now())
                } else {
                    None
                };
                if !lasts.is_zero() && begun.is_some_and(|begun| begun > start + lasts) {
                    break;
                }
                system.call(is_write, number, key).await?;
                latencies.extend(begun.map(|begun| begun.elapsed()));
                count += 1;
            }
            anyhow::Ok((count, latencies))
        });
    }
    let mut count = 0;
    let mut latencies = Vec::new();
    for done in tasks.join_all().await {
        let (own_count, own_latencies) = done?;
        count += own_count;
        latencies.extend(own_latencies);
    }
    let seconds = start.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let p99 = latencies
        .get(latencies.len() * 99 / 100)
        .context("no call was made")?;
    println!("{count} {seconds} {}", p99.as_secs_f64());
    Ok(())
}

#[allow(clippy::disallowed_methods, reason = "this program measures time")]
fn now() -> Instant {
    Instant::now()
}
