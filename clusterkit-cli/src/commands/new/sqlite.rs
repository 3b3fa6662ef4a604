//! Sharded, replicated SQLite, with the command `put` and the query `get`. Send JSON to any node:
//! `POST /v1/calls/put`.
//!
//! `clusterkit dev` runs it as a local cluster. The calls use the port of the cluster, so secure
//! the cluster before others can reach it.

use clusterkit_replica::typed::{TypedAnswer, TypedCommand, TypedQuery};
use clusterkit_replica::{Options, Replica, StoreError, Write};
use clusterkit_sqlite::rusqlite::{Connection, OptionalExtension, Result};
use clusterkit_sqlite::{Schema, Sqlite, answer, query};
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
struct Put {
    key: String,
    value: String,
}

impl TypedCommand for Put {
    const NAME: &str = "put";
    type Answer = ();

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.key)
    }
}

#[derive(Serialize, Deserialize)]
struct Get {
    key: String,
}

impl TypedQuery for Get {
    const NAME: &str = "get";
    type Answer = Option<String>;

    fn key(&self) -> Option<impl AsRef<[u8]>> {
        Some(&self.key)
    }
}

/// Operations are stored: add variants, but do not change them or their commands.
#[derive(Clone, Serialize, Deserialize)]
enum Op {
    Put(Put),
}

struct Items;

impl Schema for Items {
    /// Append to this list, and never edit it.
    const MIGRATIONS: &[&str] = &["CREATE TABLE items (
        key TEXT PRIMARY KEY,
        value TEXT NOT NULL CHECK (length(value) <= 100000)
    ) WITHOUT ROWID"];
    const ROUTING_KEYS: &[(&str, Option<&str>)] = &[("items", Some("key"))];
    type Op = Op;

    /// Runs on every replica, in a transaction. An error rolls it back, and goes to the caller.
    fn apply(sql: &Connection, write: Write<Op>) -> Result<TypedAnswer> {
        match write.op {
            Op::Put(put) => answer(put, |Put { key, value }| {
                let replace = "REPLACE INTO items (key, value) VALUES (?, ?)";
                sql.prepare_cached(replace)?.execute([key, value]).map(drop)
            }),
        }
    }
}

fn get(sql: &Connection, Get { key }: Get) -> Result<Option<String>> {
    let mut select = sql.prepare_cached("SELECT value FROM items WHERE key = ?")?;
    select.query_row([key], |row| row.get(0)).optional()
}

async fn start(options: Options) -> Result<Replica<Sqlite<Items>>, StoreError> {
    let store = Sqlite::open(&options)?;
    let builder = Replica::builder(options, store);
    let builder = builder.calls(|calls| calls.command(Op::Put).query_with(query(get)));
    Ok(builder.start().await?)
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(run_node().await)
}

async fn run_node() -> Result<(), StoreError> {
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    // With more descriptors, more databases stay open.
    clusterkit::net::raise_open_file_limit();
    let node = start(Options::from_env()?).await?;
    Ok(node.run_until_signal().await?)
}

#[cfg(test)]
#[tokio::test(flavor = "multi_thread")]
async fn an_item_survives_the_loss_of_its_primary() -> Result<(), StoreError> {
    use clusterkit::options::Profile;

    let start = |_, options: Options| start(options.partitions(4).profile(Profile::Lan));
    let mut cluster = clusterkit::testing::TestCluster::start_application(3, start).await?;
    let client = clusterkit::client::Client::builder(cluster.running().map(|node| node.address()));
    let client = client.call_deadline(std::time::Duration::from_secs(30));
    let client = client.connect().await?;

    let key = String::from("user:1");
    let value = String::from("Ada");
    client
        .write(&Put {
            key: key.clone(),
            value,
        })
        .await?;
    cluster.kill_primary(key.as_bytes()).await;
    assert_eq!(client.read(&Get { key }).await?.as_deref(), Some("Ada"));
    cluster.shutdown().await;
    Ok(())
}
