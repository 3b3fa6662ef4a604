//! Sharded, replicated SQLite: a [`Store`](clusterkit_replica::Store) with one database for each
//! partition.
//!
//! An application implements [`Schema`] with its migrations and its commands. Every replica of a
//! partition runs the same commands in the same order, each in a transaction of its own. The
//! manual's page "SQLite" has the guarantees and the limits.
//!
//! ```
//! use clusterkit_replica::typed::{TypedAnswer, TypedCommand};
//! use clusterkit_replica::{Options, Replica, StoreError, Write};
//! use clusterkit_sqlite::rusqlite::{Connection, Result};
//! use clusterkit_sqlite::{Schema, Sqlite, answer};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Clone, Serialize, Deserialize)]
//! struct Visit(String);
//!
//! impl TypedCommand for Visit {
//!     const NAME: &str = "visit";
//!     type Answer = u64;
//!
//!     fn key(&self) -> Option<impl AsRef<[u8]>> {
//!         Some(&self.0)
//!     }
//! }
//!
//! struct Visits;
//!
//! impl Schema for Visits {
//!     const MIGRATIONS: &[&str] = &["CREATE TABLE visits (page TEXT PRIMARY KEY, count INTEGER)"];
//!     type Op = Visit;
//!
//!     fn apply(sql: &Connection, write: Write<Visit>) -> Result<TypedAnswer> {
//!         let count = "INSERT INTO visits VALUES (?, 1) ON CONFLICT DO UPDATE SET count = count + 1 RETURNING count";
//!         answer(write.op, |Visit(page)| sql.query_row(count, [page], |row| row.get(0)))
//!     }
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), StoreError> {
//!     let dir = tempfile::tempdir()?;
//!     let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path()).partitions(4);
//!     let store = Sqlite::<Visits>::open(&options)?;
//!     let builder = Replica::builder(options, store).calls(|calls| calls.command(|visit: Visit| visit));
//!     let node = builder.start().await?;
//!     let client = node.cluster().client().connect().await?;
//!     assert_eq!(client.write(&Visit("home".into())).await?, 1);
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! There are no transactions and no joins across partitions.

// Each module uses only modules from the groups above it.

// What keeps replicas equal: the rules for the application's SQL, and the time and randomness that
// this SQL sees.
mod functions;
mod indexed_times;
mod sandbox;

// One partition.
mod database;
mod migrations;
mod pages;
mod restore;
mod snapshot;

// All partitions of a node.
mod files;
mod schema;
mod store;

pub use rusqlite;

pub use self::schema::{Schema, answer, reject};
pub use self::store::{Shard, Sqlite, query};
