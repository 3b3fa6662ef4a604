//! A replicated cache whose entries expire. It shows how a state machine uses time without reading a clock.
//!
//! `curl -X PUT 'localhost:8080/cache/price?seconds=60' -d 12.50` keeps the value for a minute, and
//! `curl localhost:8080/cache/price` returns it. Any node accepts a request, and forwards it to the owner of the key.

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::extract::{self, Path, Query};
use axum::http::StatusCode;
use axum::routing::put;
use clusterkit_replica::{
    Error, Fresh, InMemory, Options, OwnedKey, OwnerLayer, Replica, State, UnixMillis, Write,
};
use serde::{Deserialize, Serialize};

/// The entries of one partition.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Cache {
    /// The expiry time and the value of each key.
    entries: BTreeMap<String, (UnixMillis, String)>,
    /// The keys in the order of their expiry.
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
        // Every replica sees the same `write.time`, so all of them evict the same entries. A local clock would make
        // them diverge.
        let now = write.time;
        self.evict_expired(now);

        let put = write.op;
        let expires_at = UnixMillis(now.0.saturating_add(put.lives_ms));
        let previous = self
            .entries
            .insert(put.key.clone(), (expires_at, put.value));
        if let Some((previous_expiry, _)) = previous {
            self.ends.remove(&(previous_expiry, put.key.clone()));
        }
        self.ends.insert((expires_at, put.key));
    }
}

impl Cache {
    fn evict_expired(&mut self, now: UnixMillis) {
        while let Some((expires_at, key)) = self.ends.pop_first() {
            if expires_at > now {
                self.ends.insert((expires_at, key));
                break;
            }
            self.entries.remove(&key);
        }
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
    node: extract::State<Node>,
    owned: OwnedKey,
    Path(key): Path<String>,
) -> Result<Result<String, StatusCode>, Error> {
    // Only writes evict, so a read skips entries that have expired since. It changes nothing, so it may use the clock.
    let now = node.cluster().wall();
    let find = |cache: &Cache| {
        let (expires_at, value) = cache.entries.get(&key)?;
        (*expires_at > now).then(|| value.clone())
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
