//! Typed calls: commands and queries that are declared once, and called by key from a client or
//! from any node.
//!
//! An SDK is a crate with these declarations. The nodes serve them with
//! `clusterkit_replica::typed`. The manual's page "Typed calls" has both sides.
//!
//! ```no_run
//! use clusterkit_client::Client;
//! use clusterkit_client::typed::TypedCommand;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Deposit {
//!     account: String,
//!     cents: u64,
//! }
//!
//! impl TypedCommand for Deposit {
//!     const NAME: &str = "deposit";
//!     type Answer = u64; // the new balance
//!
//!     fn key(&self) -> Option<impl AsRef<[u8]>> {
//!         Some(&self.account)
//!     }
//! }
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(["127.0.0.1:28001"]).await?;
//! let balance = client.write(&Deposit { account: "ada".into(), cents: 500 }).await?;
//! # Ok(())
//! # }
//! ```
//!
//! A command is applied once, however often the client retries it. A query is linearizable, unless
//! it has a [`max_age`](TypedCall::max_age). The concurrent calls of a client share one connection
//! to each node.

mod call;
mod connection;
mod error;
mod lanes;
mod send;
mod sender;
mod slots;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::call::TypedCall;
pub use self::error::TypedCallError;
pub(crate) use self::sender::Sender;

/// A change of the data, and the type of its answer.
pub trait TypedCommand: Serialize + DeserializeOwned + Send + 'static {
    /// Names the command on the wire, in its JSON route and in metrics, so it must never change. It
    /// has 1 to 64 ASCII letters, digits, `-`, `_` and `.`.
    const NAME: &str;

    /// What the caller gets.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Returns the key whose partition applies the command. The default is `None`: the caller then
    /// chooses a [partition](TypedCall::partition).
    fn key(&self) -> Option<impl AsRef<[u8]>> {
        None::<&[u8]>
    }
}

/// A read of the data, and the type of its answer.
pub trait TypedQuery: Serialize + DeserializeOwned + Send + 'static {
    /// See [`TypedCommand::NAME`]. Commands and queries share one namespace.
    const NAME: &str;

    /// What the caller gets.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// Returns the key whose partition answers the query. The default is `None`: the caller then
    /// chooses a [partition](TypedCall::partition), or [reads all](TypedCall::read_all).
    fn key(&self) -> Option<impl AsRef<[u8]>> {
        None::<&[u8]>
    }
}
