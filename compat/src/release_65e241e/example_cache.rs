//! A cache whose entries expire, on the disks of several nodes.
//!
//! `curl -X PUT 'localhost:8080/cache/price?seconds=60' -d 12.50` keeps the value for a minute; `curl localhost:8080/cache/price`
//! returns it. Every node answers every request.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::extract::{Path, Query, State as Service};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, UnixMillis, Write,
};
use serde::{Deserialize, Serialize};

/// The entries of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cache {
    /// The end of each entry, and its value.
    entries: BTreeMap<String, (UnixMillis, String)>,
    ends: BTreeSet<(UnixMillis, String)>,
}

#[derive(Serialize, Deserialize)]
struct Put {
    key: String,
    value: String,
    lives_ms: u64,
}

impl State for Cache {
    type Op = Put;
    type Answer = ();

    fn apply(&mut self, write: Write<Put>) {
        let (now, put) = (write.time, write.op);
        // Each write removes what has expired. All copies remove the same, because all take the time of the write.
        while let Some((end, key)) = self.ends.pop_first() {
            if end > now {
                self.ends.insert((end, key));
                break;
            }
            self.entries.remove(&key);
        }
        let end = UnixMillis(now.0.saturating_add(put.lives_ms));
        let old = self.entries.insert(put.key.clone(), (end, put.value));
        if let Some((old, _)) = old {
            self.ends.remove(&(old, put.key.clone()));
        }
        self.ends.insert((end, put.key));
    }
}

type Node = Replica<InMemory<Cache>>;

#[derive(Deserialize)]
struct Lifetime {
    seconds: u64,
}

async fn write(
    node: Service<Node>,
    owned: OwnedKey,
    Path(key): Path<String>,
    Query(Lifetime { seconds }): Query<Lifetime>,
    value: String,
) -> Result<(), Error> {
    let lives_ms = seconds.saturating_mul(1_000);
    let put = Put {
        key,
        value,
        lives_ms,
    };
    node.write(owned.partition(), put).await?;
    Ok(())
}

async fn read(
    node: Service<Node>,
    owned: OwnedKey,
    Path(key): Path<String>,
) -> Result<Result<String, StatusCode>, Error> {
    let now = node.cluster().wall();
    let find = |cache: &Cache| {
        let found = cache.entries.get(&key).filter(|(end, _)| *end > now);
        found.map(|(_, value)| value.clone())
    };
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
