//! A replicated store for unchanged Valkey and Redis cluster clients. The manual has its guide.
//!
//! It shows a service that is not HTTP, with a custom hash. `protocol` reads a request, `session`
//! decides what it means, and `connection` sorts a pipeline by partition. `store` commits the
//! commands of a partition together, and `state` applies them. `slots` tells clients where their
//! keys are.

mod arguments;
mod command;
mod connection;
mod expiry;
mod glob;
mod inline;
mod keyspace;
mod protocol;
mod session;
mod slots;
mod state;
mod store;
mod transaction;

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use clusterkit::input;
use clusterkit::internal::{LocalFinding, NodeHandle};
use clusterkit_replica::{InMemory, Options, Replica};
use subtle::ConstantTimeEq as _;
use tracing_subscriber::EnvFilter;

/// With few partitions, more commands share an operation. Balancing by load needs 10 for each node.
const PARTITIONS: u32 = 32;

const EXPOSED: &str = "`resp` accepts clients from other machines without a password: set PASSWORD";

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

// One thread serves all clients, as in Valkey: a command costs less than waking a second thread.
#[tokio::main(flavor = "current_thread")]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(Box::pin(run_node()).await)
}

async fn run_node() -> anyhow::Result<()> {
    if let Some(argument) = std::env::args_os().nth(1) {
        bail!(
            "`resp` takes no {argument:?}: set NODE_ID, HTTP_ADDR, PORT, BIND, PASSWORD and STORE"
        );
    }
    clusterkit::net::raise_open_file_limit();
    let filter = EnvFilter::new(variable("RUST_LOG", "info,openraft=warn")?);
    let log = clusterkit::log::LogOutput::stdout();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(log.writer())
        .init();
    let mut options = Options::from_env()?.key_hasher(&slots::SlotHasher);
    if variable("CLUSTERKIT_PARTITIONS", "")?.is_empty() {
        options = options.partitions(PARTITIONS);
    }
    let settings = options.validate()?;
    let wal = settings.directory().open("replica.log");
    let has_wal = wal
        .with_context(|| format!("cannot read {:?}", settings.directory().path()))?
        .is_some();
    let password = password_check(variable("PASSWORD", "")?);
    ensure!(
        password.is_some() || !settings.is_secured(),
        "the cluster is secured, but `resp` would serve its data without authentication: set \
         PASSWORD"
    );

    let host = variable("BIND", "127.0.0.1")?;
    let port = variable("PORT", "6379")?;
    let port = port
        .parse()
        .with_context(|| format!("PORT is {port:?}, must be 0 to 65535"))?;
    // Binding comes first, so that the node can announce the actual port.
    let listener = settings.network().bind(&host, port).await;
    let listener =
        listener.with_context(|| format!("cannot listen on BIND {host:?} and PORT {port}"))?;
    let options = options.service(slots::SERVICE, listener.local_addr()?.to_string());

    let node = match variable("STORE", "disk")?.to_ascii_lowercase().as_str() {
        "disk" => Replica::start(options, InMemory::default()).await?,
        "memory" if has_wal => bail!("STORE is memory, must be disk: DATA_DIR has a WAL"),
        "memory" => Replica::start_in_memory(options, InMemory::default()).await?,
        other => bail!("STORE is {other:?}, must be memory or disk"),
    };
    tracing::info!(address = %listener.local_addr()?, "serving RESP");
    if password.is_none() && !listener.local_addr()?.ip().to_canonical().is_loopback() {
        tracing::warn!("{EXPOSED}");
        let warning = LocalFinding::application(EXPOSED);
        NodeHandle::new(node.cluster().clone()).report(EXPOSED, [warning]);
    }
    // During a graceful shutdown, clients are redirected to the new primaries.
    tokio::select! {
        stopped = node.run_until_signal() => Ok(stopped?),
        never = connection::serve(node.clone(), settings.network(), listener, password) => never,
    }
}

fn password_check(password: String) -> Option<session::PasswordCheck> {
    if password.is_empty() {
        return None;
    }
    Some(Arc::new(move |given| {
        given.ct_eq(password.as_bytes()).into()
    }))
}

fn variable(name: &str, default: &str) -> anyhow::Result<String> {
    let value = std::env::var_os(name).unwrap_or_default();
    match input::value(&value.to_string_lossy()) {
        Ok("") => Ok(default.to_owned()),
        Ok(value) => Ok(value.to_owned()),
        Err(limit) => bail!("{name} must be {limit}"),
    }
}
