//! A key-value service with its own storage and its own replication, on `clusterkit` alone.
//!
//! ```text
//! clusterkit dev -- target/debug/own-replication
//! curl -X PUT -d Ada 127.0.0.1:28001/keys/user:1
//! curl 127.0.0.1:28002/keys/user:1
//! ```
//!
//! `storage` keeps the records in files, `replication` sends writes and copies partitions, and
//! `hooks` connects both with the cluster. The manual's page "Your own replication" explains why no
//! acknowledged write is lost.

mod hooks;
mod replication;
mod storage;
#[cfg(test)]
mod tests;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use clusterkit::routing::{OwnedKey, OwnerLayer};
use clusterkit::{ClusterKit, Options};

use replication::{PROTOCOL, Service, check_min_in_sync};
use storage::Storage;

const VALUE_MAX_BYTES: usize = 64 << 10;
const NO_EFFECT: &str = "x-clusterkit-no-effect";

type Failure = (StatusCode, String);

async fn write(
    State(service): State<Service>,
    owned: OwnedKey,
    Path(key): Path<String>,
    value: String,
) -> axum::response::Result<()> {
    let node = service.node.wait().await;
    // Nothing is stored yet, and the header tells clients that they may retry.
    check_min_in_sync(node, &node.topology(), owned.partition()).map_err(|error| {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            [(NO_EFFECT, "1")],
            format!("{error}\n"),
        )
    })?;
    let written = service.write(owned.partition(), owned.epoch(), key, value);
    // Some replicas may have the write, so its outcome is unknown.
    let unknown = |error| (StatusCode::GATEWAY_TIMEOUT, format!("{error:#}\n"));
    Ok(written.await.map_err(unknown)?)
}

async fn read(
    State(service): State<Service>,
    owned: OwnedKey,
    Path(key): Path<String>,
) -> Result<String, Failure> {
    match service.storage.get(owned.partition(), key).await {
        Ok(Some(value)) => Ok(value),
        Ok(None) => Err((StatusCode::NOT_FOUND, String::from("no such key\n"))),
        Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))),
    }
}

/// Opens the storage in the data directory, and adds the service to `options`.
fn open(options: Options) -> anyhow::Result<(Service, Options)> {
    let directory = options.validate()?.directory().path().join("records");
    let service = Service::new(Storage::open(directory)?);
    let options = options
        .store(service.storage.clone())
        .answer(PROTOCOL, service.clone())
        .hooks(service.clone());
    Ok((service, options))
}

/// Starts the node, and serves requests on its port.
async fn start(service: &Service, options: Options) -> anyhow::Result<ClusterKit> {
    let node = ClusterKit::start(options).await?;
    service.node.set(node.clone())?;
    let routes = Router::new()
        .route("/keys/{key}", get(read).put(write))
        .layer(DefaultBodyLimit::max(VALUE_MAX_BYTES))
        // Runs each request on the primary of its key, under `ClusterKit::guard`.
        .layer(OwnerLayer::by_segment(&node, 1))
        .with_state(service.clone());
    node.serve(routes);
    Ok(node)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    clusterkit::net::raise_open_file_limit();
    let log = clusterkit::log::LogOutput::stderr();
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=warn")
        .with_writer(log.writer())
        .init();
    let (service, options) = open(Options::from_env()?)?;
    start(&service, options).await?.run_until_signal().await?;
    Ok(())
}
