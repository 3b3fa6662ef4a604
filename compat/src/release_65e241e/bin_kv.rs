//! A node of a replicated key-value service, which runs until it receives a signal to stop. The service is in the library
//! of this crate; `kv --help` lists the options.

use clap::Parser;
use clusterkit::{Hooks, NodeArgs, PartitionChange};
use crate::release_65e241e::kv::{KvNode, Medium};
use tracing_subscriber::EnvFilter;

/// The options of the program.
#[derive(Debug, Parser)]
#[command(
    name = "kv",
    about = "A node of a replicated key-value service",
    version
)]
struct Args {
    /// The options of the node.
    #[command(flatten)]
    node: NodeArgs,
    /// Address on which keys are served: `host:port`, or `:port` for every interface.
    #[arg(long, env = "KV_ADDR", required_unless_present_any = ["kv_port", "port"])]
    kv_addr: Option<String>,
    /// Port for keys, on the host of `--http-addr`; 0 means any free port.
    #[arg(long, env = "KV_PORT")]
    kv_port: Option<u16>,
    /// Same as `--kv-port`: `clusterkit dev` sets it.
    #[arg(long, env = "PORT", value_name = "KV_PORT")]
    port: Option<u16>,
    /// Address for keys that clients and other nodes use, if it differs from the one that keys are served on.
    #[arg(long, env = "KV_ADVERTISE_ADDR")]
    kv_advertise_addr: Option<String>,
    /// Where values are kept.
    #[arg(long, env = "STORE", value_enum, default_value_t = Medium::Disk)]
    store: Medium,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=warn"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();
    let args = Args::parse();
    let options = args.node.options()?;
    let port = args.kv_port.or(args.port).unwrap_or_default();
    let listen = args
        .kv_addr
        .unwrap_or_else(|| format!("{}:{port}", options.host()));
    let options = options.hooks(Hooks::new().on_partition_change(log));
    let node = KvNode::start(options, &listen, args.kv_advertise_addr, args.store).await?;
    tracing::info!(
        http = node.cluster().address(),
        kv = node.address(),
        "started"
    );
    node.run_until_signal().await?;
    Ok(())
}

/// `cargo xtask bench failover` reads this line.
async fn log(change: PartitionChange) -> clusterkit::HookResult {
    if change.local {
        tracing::debug!(
            partition = %change.partition,
            stage = ?change.stage,
            role = ?change.role,
            reason = ?change.reason,
            epoch = %change.epoch,
            "hook"
        );
    }
    Ok(())
}
