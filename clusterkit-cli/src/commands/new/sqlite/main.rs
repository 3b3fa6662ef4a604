//! Sharded, replicated SQLite. Any node accepts `PUT`, `GET` and `DELETE /items/{key}`.
//!
//! `schema.rs` has the tables and the SQL, and `store.rs` connects them with ClusterKit. `clusterkit dev` runs the service as
//! a local cluster, and `cargo test` runs the tests at the end of this file.

mod schema;
mod store;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::{Method, StatusCode};
use axum::routing::get;
use clusterkit_replica::idempotency::IdempotencyKey;
use clusterkit_replica::{Error, Fresh, Options, OwnedKey, OwnerLayer, Replica, StoreError};
use tokio::net::TcpListener;

use self::schema::Op;
use self::store::{Shard, Sqlite};

type Node = Replica<Sqlite>;

async fn change(
    node: State<Node>,
    owned: OwnedKey,
    id: Option<IdempotencyKey>,
    method: Method,
    Path(key): Path<String>,
    value: String,
) -> axum::response::Result<()> {
    let op = match method {
        Method::DELETE => Op::Delete { key },
        _ => Op::Put { key, value },
    };
    match node.write_once(owned.partition(), id, op).await?.answer {
        Some(violation) => Err((StatusCode::UNPROCESSABLE_ENTITY, violation).into()),
        None => Ok(()),
    }
}

async fn show(node: State<Node>, Path(key): Path<String>) -> axum::response::Result<String> {
    Ok(find(&node, key).await?.ok_or(StatusCode::NOT_FOUND)?)
}

async fn find(node: &Node, key: String) -> Result<Option<String>, Error> {
    let partition = node.partition(key.as_bytes());
    let query = move |shard: &Shard| shard.query(|sql| schema::get(sql, &key));
    node.read_blocking(partition, Fresh::Latest, query)
        .await?
        .map_err(Error::Store)
}

fn routes(node: &Node) -> Router {
    Router::new()
        .route("/items/{key}", get(show).put(change).delete(change))
        // Forwards each request to the primary of its key: the segment after `/items/`.
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone())
}

/// Starts a node that serves the routes on the cluster port, where other nodes forward requests to.
async fn start(options: Options) -> Result<Node, StoreError> {
    // The files and the WAL belong together, so they share the data directory.
    let store = Sqlite::new(options.validate()?.directory().path().join("sqlite"));
    let node = Replica::builder(options, store).start().await?;
    node.cluster().serve(routes(&node));
    Ok(node)
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(run_node().await)
}

async fn run_node() -> Result<(), StoreError> {
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt().with_writer(log.writer()).init();
    // SQLite keeps three files open for each partition.
    clusterkit::net::raise_open_file_limit();
    let options = Options::from_env()?;
    // Users get a port of their own, because the cluster port also has the operator's endpoints. Listen on 0.0.0.0 to
    // accept them from other machines.
    let port = std::env::var("PORT").unwrap_or_else(|_| String::from("3000"));
    let address = format!("127.0.0.1:{}", port.trim());
    let users = TcpListener::bind(&address).await;
    let users = users.map_err(|error| format!("cannot listen on {address} (PORT): {error}"))?;
    // Closes the connections of clients that have vanished.
    clusterkit::net::keep_alive(&users)?;
    let node = start(options).await?;
    let cluster = node.cluster().clone();
    let stopped = async move { cluster.left().await };
    let server = axum::serve(users, routes(&node)).with_graceful_shutdown(stopped);
    tokio::try_join!(node.run_until_signal(), server.into_future())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use clusterkit::testing::{HookDefect, check_hooks};
    use clusterkit_replica::{PartitionId, Position, Store, UnixMillis, Write, check_store};
    use rusqlite::Connection;
    use rusqlite::types::Value;

    use super::*;

    fn put(key: &str, value: &str) -> Op {
        Op::Put {
            key: key.into(),
            value: value.into(),
        }
    }

    /// Returns all rows of all tables, also those that a snapshot has forgotten.
    fn dump(sql: &Connection) -> rusqlite::Result<Vec<String>> {
        let mut tables = sql
            .prepare("SELECT name FROM sqlite_schema WHERE type = 'table' AND name != 'applied'")?;
        let mut lines = Vec::new();
        for table in tables.query_map([], |row| row.get::<_, String>(0))? {
            let table = table?;
            let mut select = sql.prepare(&format!("SELECT * FROM \"{table}\""))?;
            let (columns, mut rows) = (select.column_count(), select.query([])?);
            while let Some(row) = rows.next()? {
                let values = Vec::from_iter((0..columns).map(|column| row.get::<_, Value>(column)));
                lines.push(format!("{table}: {values:?}"));
            }
        }
        lines.sort();
        Ok(lines)
    }

    /// Give it a sample of each new operation.
    #[test]
    fn the_store_keeps_the_rules() -> Result<(), StoreError> {
        let too_long = "x".repeat(100_001);
        let samples = [
            put("b", "1"),
            put("a", "2"),
            put("a", &too_long),
            put("c", "3"),
            Op::Delete { key: "b".into() },
        ];
        let directory = tempfile::tempdir()?;
        let open = |name: &str| Ok(Sqlite::new(directory.path().join(name)));
        Ok(check_store(open, &samples, |shard| {
            shard.query(dump).unwrap()
        })?)
    }

    #[test]
    fn deleted_rows_leave_a_full_disk() -> Result<(), StoreError> {
        let directory = tempfile::tempdir()?;
        let store = Sqlite::new(directory.path().into());
        for op in [
            put("a", &"x".repeat(90_000)),
            Op::Delete { key: "a".into() },
        ] {
            store.apply(
                PartitionId(0),
                Write::new(Position::default(), UnixMillis(0), op),
            );
        }
        store.reclaim_space()?;
        for file in directory.path().read_dir()? {
            assert!(file?.metadata()?.len() < 30_000);
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_sql_error_halts_only_its_partition() -> Result<(), StoreError> {
        let directory = tempfile::tempdir()?;
        let options = Options::new("node-1", "127.0.0.1:0").partitions(2);
        let node = start(options.data_dir(directory.path())).await?;
        let (sick, sound) = (PartitionId(0), PartitionId(1));
        node.write(sick, put("a", "{}")).await?;
        let file = Connection::open(directory.path().join("sqlite/0.db"))?;
        file.execute_batch("CREATE INDEX colours ON items (json_extract(value, '$.colour'))")?;
        assert!(node.write(sick, put("b", "no JSON")).await.is_err());
        let refused = node.write(sick, put("c", "{}")).await.unwrap_err();
        assert!(refused.to_string().contains("malformed JSON"), "{refused}");
        node.write(sound, put("d", "no JSON")).await?;
        node.shutdown().await;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_write_is_lost_while_nodes_come_and_go() -> Result<(), HookDefect> {
        let write = async |node: &Node, key: &str, value: &str| {
            node.write(node.partition(key.as_bytes()), put(key, value))
                .await?;
            Ok(())
        };
        let read = async |node: &Node, key: &str| Ok(find(node, key.into()).await?);
        check_hooks(|_, options| start(options), write, read).await
    }
}
