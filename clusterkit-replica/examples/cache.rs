//! A replicated cache whose entries expire. It shows how a state machine uses timers without
//! reading a clock.
//!
//! `curl -X PUT '127.0.0.1:28001/cache/price?seconds=60' -d
//! 12.50` keeps the value for a minute, and `curl 127.0.0.1:28001/cache/price` returns it. Any node
//! accepts a request, and forwards it to the owner of the key.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::{self, Path, Query};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::timers::Timers;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, UnixMillis, Write,
};
use serde::{Deserialize, Serialize};

/// The entries of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cache {
    values: BTreeMap<String, String>,
    expiries: Timers<String>,
}

#[derive(Serialize, Deserialize)]
enum Op {
    Put {
        key: String,
        value: String,
        seconds: u64,
    },
    Evict(String),
}

impl State for Cache {
    type Op = Op;
    type Answer = ();

    fn apply(&mut self, write: Write<Op>) {
        match write.op {
            Op::Put {
                key,
                value,
                seconds,
            } => {
                // Every replica sees the same `write.time`. A local clock would make them diverge.
                let expiry = write.time.0.saturating_add(seconds.saturating_mul(1_000));
                self.expiries.set(key.clone(), UnixMillis(expiry));
                self.values.insert(key, value);
            }
            Op::Evict(key) => {
                self.expiries.cancel(&key);
                self.values.remove(&key);
            }
        }
    }

    fn next_timer(&self) -> Option<(UnixMillis, Op)> {
        let (expiry, key) = self.expiries.first()?;
        Some((expiry, Op::Evict(key.clone())))
    }
}

type Node = Replica<InMemory<Cache>>;

#[derive(Deserialize)]
struct Lifetime {
    seconds: u64,
}

async fn write(
    node: extract::State<Node>,
    owned: OwnedKey,
    Path(key): Path<String>,
    Query(Lifetime { seconds }): Query<Lifetime>,
    value: String,
) -> Result<(), Error> {
    let put = Op::Put {
        key,
        value,
        seconds,
    };
    node.write(owned.partition(), put).await?;
    Ok(())
}

async fn read(
    node: extract::State<Node>,
    owned: OwnedKey,
    Path(key): Path<String>,
) -> Result<Result<String, StatusCode>, Error> {
    let find = |cache: &Cache| cache.values.get(&key).cloned();
    let found = node.read(owned.partition(), Fresh::Latest, find).await?;
    Ok(found.ok_or(StatusCode::NOT_FOUND))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let node = Replica::start(Options::from_env()?, InMemory::<Cache>::default()).await?;
    let app = Router::new()
        .route("/cache/{key}", put(write).get(read))
        .layer(OwnerLayer::by_segment(node.cluster(), 1))
        .with_state(node.clone());
    node.cluster().serve(app);
    node.run_until_signal().await?;
    Ok(())
}
