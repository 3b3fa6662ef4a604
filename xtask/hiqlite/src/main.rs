//! `measure-hiqlite DIR ADDRESSES MILLIS` runs three nodes of hiqlite, which call fsync before they
//! acknowledge. `ADDRESSES` is a list of six addresses, separated by commas.
//!
//! The load runs in the process of the leader, which saves a round trip. For 1 and for 64 callers,
//! the program prints the inserts and then the consistent reads per second. The table and the rows
//! are the same as in `measure-calls sqlite`.

use std::error::Error;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hiqlite::{Client, Node, NodeConfig, Param};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const TABLE: &str = "CREATE TABLE items (key TEXT PRIMARY KEY, value TEXT NOT NULL CHECK \
    (length(value) <= 100000)) WITHOUT ROWID";

/// The number of rows.
static INSERTED: AtomicU64 = AtomicU64::new(0);

#[tokio::main]
async fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [directory, addresses, millis, follower @ ..] = &args[..] else {
        return Err("the arguments must be DIR ADDRESSES MILLIS".into());
    };
    if let [id] = follower {
        let _node = start(id.parse()?, directory, addresses).await?;
        // A follower exits when the leader's process does, which closes its standard input.
        tokio::io::stdin().read_to_end(&mut Vec::new()).await?;
        return Ok(());
    }
    let mut followers = Vec::new();
    for id in ["2", "3"] {
        let mut follower = Command::new(std::env::current_exe()?);
        follower.args(&args).arg(id).stdin(Stdio::piped());
        followers.push(follower.kill_on_drop(true).spawn()?);
    }
    let node = start(1, directory, addresses).await?;
    node.wait_until_healthy_db().await;
    while node
        .metrics_db()
        .await?
        .membership_config
        .voter_ids()
        .count()
        < 3
    {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    node.execute(TABLE, Vec::new()).await?;
    let lasts = Duration::from_millis(millis.parse()?);
    for callers in [1, 64] {
        for is_write in [true, false] {
            println!("{}", load(&node, is_write, callers, lasts).await?);
        }
    }
    Ok(node.is_leader_db().await.ok_or("the leader has changed")?)
}

async fn start(node_id: u64, directory: &str, addresses: &str) -> Result<Client> {
    let addresses = Vec::from_iter(addresses.split(','));
    let nodes = (1..)
        .zip(addresses.as_chunks::<2>().0)
        .map(|(id, pair)| Node {
            id,
            addr_raft: pair[0].into(),
            addr_api: pair[1].into(),
        });
    let config = NodeConfig {
        node_id,
        nodes: nodes.collect(),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: format!("{directory}/{node_id}").into(),
        wal_sync: "immediate".try_into()?,
        secret_raft: "a benchmark on loopback".into(),
        secret_api: "a benchmark on loopback".into(),
        log_statements: false,
        health_check_delay: Duration::ZERO,
        ..NodeConfig::default()
    };
    Ok(hiqlite::start_node(config).await?)
}

/// Returns the calls per second.
async fn load(node: &Client, is_write: bool, callers: u64, lasts: Duration) -> Result<f64> {
    let key = |number: u64| {
        Param::Text(format!(
            "{:016x}",
            number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
        ))
    };
    let begun = now();
    let mut tasks = JoinSet::<Result<u64>>::new();
    for caller in 0..callers {
        let node = node.clone();
        tasks.spawn(async move {
            let mut count = 0;
            while begun.elapsed() < lasts {
                if is_write {
                    let row = vec![
                        key(INSERTED.fetch_add(1, Ordering::Relaxed)),
                        Param::Text("v".repeat(100)),
                    ];
                    node.execute("REPLACE INTO items (key, value) VALUES ($1, $2)", row)
                        .await?;
                } else {
                    let wanted = vec![key(
                        (count * callers + caller) % INSERTED.load(Ordering::Relaxed)
                    )];
                    let found = node
                        .query_consistent("SELECT value FROM items WHERE key = $1", wanted)
                        .await?;
                    found.first().ok_or("a row is missing")?;
                }
                count += 1;
            }
            Ok(count)
        });
    }
    let count = tasks.join_all().await.into_iter().sum::<Result<u64>>()?;
    Ok(count as f64 / begun.elapsed().as_secs_f64())
}

#[allow(clippy::disallowed_methods, reason = "this program measures time")]
fn now() -> Instant {
    Instant::now()
}
