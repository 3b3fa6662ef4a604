//! A node that logs the calls of its hooks, and runs until it receives a signal to stop.
//!
//! [`Options::from_env`] lists the environment variables that configure the node. This node has no
//! data of its own: `own-replication` shows how hooks move data.

use clusterkit::{ClusterKit, Hooks, Options};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let log = clusterkit::log::LogOutput::stderr();
    tracing_subscriber::fmt()
        .with_env_filter("info,openraft=warn")
        .with_writer(log.writer())
        .init();
    let hooks = Hooks::new()
        .on_partition_change(async |change| {
            if change.local {
                tracing::info!(partition = %change.partition, stage = ?change.stage, "hook");
            }
            Ok(())
        })
        .on_node_rejoin(async |rejoined| {
            tracing::info!(rejoined = %rejoined.node.id, "hook");
            Ok(())
        });
    let node = ClusterKit::start(Options::from_env()?.hooks(hooks).stateless()).await?;
    node.run_until_signal().await?;
    Ok(())
}
