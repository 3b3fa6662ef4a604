//! A key-value service whose data is in an object store: highly available without replication
//! between nodes.
//!
//! Every partition has its own SlateDB database in the store, which the owner of the partition
//! keeps open. On a graceful shutdown, the owner closes the database before another node opens it.
//! After a failure, another node opens it once the lease has expired, and finds every acknowledged
//! write: a write is acknowledged when the store has it.
//!
//! An owner that was paused or partitioned may wake up after another node has taken over. It is
//! fenced in three ways:
//! - `OwnerLayer` sends a response only if this node is still the owner after the request was
//!   handled.
//! - SlateDB counts how often a database was opened: the *writer epoch*. Only the process with the
//!   latest writer epoch can write. So a late write of a previous owner cannot replace a newer
//!   write.
//! - A previous owner cannot reopen the database and fence the new one: see `Bucket::open`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Extension, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::put;
use clusterkit::id::{Epoch, PartitionId};
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit::{ClusterKit, Options, Owned};
use slatedb::admin::AdminBuilder;
use slatedb::config::{DurabilityLevel, EpochClaim, ReadOptions};
use slatedb::object_store::{self, ObjectStore};
use slatedb::{Db, Settings};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// Each open database polls the store about once a second, so there are fewer partitions than
/// usual.
const PARTITIONS: u32 = 16;

/// How long SlateDB batches writes before it sends them to the store. In S3, each request costs
/// money.
const FLUSH_INTERVAL: Duration = Duration::from_millis(10);

/// How long a request waits until the new owner has opened the database.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The backoff before a node tries again to become the owner of a partition.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The database of one partition on this node: the epoch of the last ownership, and the database
/// until it is closed.
type Slot = watch::Sender<(Epoch, Option<Db>)>;

#[derive(Clone)]
struct Bucket {
    node: ClusterKit,
    store: Arc<dyn ObjectStore>,
    /// Where the databases are in the store.
    root: object_store::path::Path,
    slots: Arc<[Slot]>,
}

impl Bucket {
    /// Keeps the database of `partition` open whenever this node owns the partition.
    async fn run_partition(self, partition: PartitionId) {
        loop {
            let seen = self.node.topology().epoch();
            let serving = |owned| self.serve(owned);
            if let Ok(Err(error)) = self.node.run_while_owned(partition, serving).await {
                tracing::warn!(%partition, %error, "database failed; reopening it");
            }
            // The database is still open if `serve` was dropped because this node has lost the
            // partition.
            self.close(partition).await;
            // Another node may be the owner now, until the topology changes.
            let _ = tokio::time::timeout(RETRY_BACKOFF, self.node.changed(seen)).await;
        }
    }

    /// Keeps the database open until another node wants to take over, or this node stops. The
    /// cluster waits until this function has returned. Only then can another node be the owner.
    async fn serve(&self, owned: Owned) -> Result<(), Error> {
        let slot = &self.slots[owned.partition().index()];
        let opened = self.open(&owned).await;
        slot.send_replace((owned.epoch(), opened.as_ref().ok().cloned()));
        let mut status = opened?.subscribe();
        let failed = status.wait_for(|status| status.close_reason.is_some());
        let released = async {
            owned.releasing().await;
            slot.closed().await; // No request uses the database any more.
        };
        let result = tokio::select! {
            () = released => Ok(()),
            Ok(status) = failed => Err(format!("{:?}", status.close_reason).into()),
        };
        self.close(owned.partition()).await;
        result
    }

    /// Opens the database of a partition, and fences all previous owners.
    async fn open(&self, owned: &Owned) -> Result<Db, Error> {
        let path = self.root.clone().join(owned.partition().to_string());
        let admin = AdminBuilder::new(path.clone(), Arc::clone(&self.store)).build();
        let manifest = admin.read_manifest(None).await?;
        let writer_epoch = manifest.map_or(0, |manifest| manifest.writer_epoch());
        // This node is still the owner. So no later owner had opened the database when the writer
        // epoch was read. If one opens it from now on, the writer epoch changes, and `build` fails.
        let _proof = self.node.ownership(owned.partition())?;
        let settings = Settings {
            flush_interval: Some(FLUSH_INTERVAL),
            ..Settings::default()
        };
        let database = Db::builder(path, Arc::clone(&self.store))
            .with_settings(settings)
            .with_epoch_claim(EpochClaim::ExpectCurrent(writer_epoch));
        Ok(database.build().await?)
    }

    /// Closes the database of `partition`, if it is open.
    async fn close(&self, partition: PartitionId) {
        let mut open = None;
        self.slots[partition.index()].send_modify(|(_, database)| open = database.take());
        if let Some(database) = open
            && let Err(error) = database.close().await
        {
            tracing::warn!(%partition, %error, "could not close the database cleanly");
        }
    }

    /// Returns the database of a key, for one request.
    async fn items(&self, key: &OwnedKey) -> Result<Items, Refused> {
        let mut slot = self.slots[key.partition().index()].subscribe();
        let opened = slot.wait_for(|(epoch, _)| *epoch >= key.epoch());
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
        let database = opened.ok().and_then(|slot| slot.ok()?.1.clone());
        let database = database.ok_or(Refused(StatusCode::SERVICE_UNAVAILABLE))?;
        Ok(Items {
            database,
            _until_dropped: slot,
        })
    }
}

/// A database that a request uses. `Bucket::serve` does not close it before the request has ended.
struct Items {
    database: Db,
    _until_dropped: watch::Receiver<(Epoch, Option<Db>)>,
}

/// The reason why a request failed. After 503, nothing was written. After 504, the outcome is
/// unknown.
struct Refused(StatusCode);

impl From<slatedb::Error> for Refused {
    fn from(error: slatedb::Error) -> Self {
        tracing::warn!(%error, "request failed");
        Self(StatusCode::GATEWAY_TIMEOUT)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        self.0.into_response()
    }
}

type Key = Extension<OwnedKey>;

async fn write(
    bucket: State<Bucket>,
    key: Key,
    name: Path<String>,
    value: Bytes,
) -> Result<(), Refused> {
    let items = bucket.items(&key).await?;
    let written = items.database.put(name.0, value).await?;
    Ok(written.await_durable().await?)
}

async fn delete(bucket: State<Bucket>, key: Key, name: Path<String>) -> Result<(), Refused> {
    let items = bucket.items(&key).await?;
    let deleted = items.database.delete(name.0).await?;
    Ok(deleted.await_durable().await?)
}

async fn read(bucket: State<Bucket>, key: Key, name: Path<String>) -> Result<Bytes, Refused> {
    let items = bucket.items(&key).await?;
    // Read only durable data, which the next owner would find, too.
    let durable_only = ReadOptions::new().with_durability_filter(DurabilityLevel::Remote);
    let found = items
        .database
        .get_with_options(name.0, &durable_only)
        .await?;
    found.ok_or(Refused(StatusCode::NOT_FOUND))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let levels = Targets::new().with_default(LevelFilter::INFO);
    tracing_subscriber::registry()
        .with(tracing_subscriber::fmt::layer())
        .with(levels.with_target("slatedb", LevelFilter::WARN))
        .init();
    // `file:///var/lib/bucket`, or `s3://name/path` with the feature `s3`, whose credentials are in
    // the variables `AWS_*`.
    let address = std::env::var("BUCKET").map_err(|error| format!("BUCKET: {error}"))?;
    // Only the `AWS_` variables are passed, because the store also accepts names without that
    // prefix: it would send `TOKEN`, the join token, to S3 as a session token.
    let aws = std::env::vars().filter(|(name, _)| name.starts_with("AWS_"));
    let (store, root) = object_store::parse_url_opts(&address.parse()?, aws)?;
    let node = ClusterKit::start(Options::from_env()?.partitions(PARTITIONS)).await?;
    let slots = (0..PARTITIONS).map(|_| Slot::default());
    let bucket = Bucket {
        node: node.clone(),
        store: store.into(),
        root,
        slots: slots.collect(),
    };
    let app = Router::new()
        .route("/items/{key}", put(write).get(read).delete(delete))
        .layer(OwnerLayer::by_segment(&node, 1))
        .with_state(bucket.clone());
    let mut databases = JoinSet::new();
    for partition in 0..PARTITIONS {
        databases.spawn(bucket.clone().run_partition(PartitionId(partition)));
    }
    node.serve(app);
    node.run_until_signal().await?;
    Ok(())
}
