//! Serves [typed calls](clusterkit::client::typed): commands and queries that a client, or any
//! node, calls by key. See the manual's page "Typed calls and HTTP routes".
//!
//! A command becomes an operation of a state, and a query becomes a read of that state. So the
//! stored data does not depend on the calls.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use clusterkit_replica::typed::{TypedAnswer, TypedCommand, answer};
//! use clusterkit_replica::{InMemory, Options, Replica, State, Write};
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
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
//! #[derive(Clone, Default, Serialize, Deserialize)]
//! struct Visits(BTreeMap<String, u64>);
//!
//! #[derive(Serialize, Deserialize)]
//! enum Op {
//!     Visit(Visit),
//! }
//!
//! impl State for Visits {
//!     type Op = Op;
//!     type Answer = TypedAnswer;
//!
//!     fn apply(&mut self, write: Write<Op>) -> TypedAnswer {
//!         match write.op {
//!             Op::Visit(visit) => answer(visit, |Visit(page)| {
//!                 let count = self.0.entry(page).or_default();
//!                 *count += 1;
//!                 *count
//!             }),
//!         }
//!     }
//! }
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let options = Options::new("node-1", "127.0.0.1:0").data_dir(dir.path());
//!     let builder = Replica::builder(options, InMemory::<Visits>::default());
//!     let node = builder.calls(|calls| calls.command(Op::Visit)).start().await?;
//!     let client = node.cluster().client().connect().await?;
//!     assert_eq!(client.write(&Visit("home".into())).await?, 1);
//!     node.shutdown().await;
//!     Ok(())
//! }
//! ```

mod commands;
mod handler;
mod json;
mod json_input;
mod pace;
mod queries;
mod registry;
mod server;
mod service;
pub(crate) mod tunnel;

pub use clusterkit::client::typed::{TypedCallError, TypedCommand, TypedQuery};

pub(crate) use self::handler::Handler;
pub use self::registry::{CallRegistry, QueryContext};
pub(crate) use self::service::Service;
pub use crate::store::answer::{Rejection, TypedAnswer, answer, try_answer};
