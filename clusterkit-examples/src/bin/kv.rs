//! A node of a replicated key-value service, which runs until it receives a signal to stop. The
//! service is in the library of this crate; `kv --help` lists the options.

use std::ffi::OsStr;

use clap::{Arg, Parser, ValueEnum};
use clusterkit::cluster::StopCause;
use clusterkit::hooks::PartitionChange;
use clusterkit::options::NodeArgs;
use clusterkit::{ClusterKit, Hooks};
use clusterkit_base::input;
use clusterkit_examples::kv::{KvLimits, KvNode, Medium, VALUE_MAX_BYTES};
use tracing_subscriber::EnvFilter;

/// With `OnDisk` and many small records, the allocator of glibc takes a sixth of the CPU.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The variables that `kv` also reads without the prefix `CLUSTERKIT_`.
const UNPREFIXED: [&str; 10] = [
    "CLUSTER_NAME",
    "HASH",
    "JOIN_TIMEOUT_MS",
    "LEAVE_TIMEOUT_MS",
    "LEGACY_ADDRESSES",
    "PARTITIONS",
    "PROFILE",
    "REPAIR_DELAY_MS",
    "REPLICATION_FACTOR",
    "WEIGHT",
];

/// The command-line options.
#[derive(Debug, Parser)]
#[command(
    name = "kv",
    about = "A node of a replicated key-value service",
    version,
    after_help = format!("These variables also work without the prefix CLUSTERKIT_: \
        {}", UNPREFIXED.join(", ")),
    mut_args = ignore_unset_variable
)]
struct Args {
    /// The options of the node.
    #[command(flatten)]
    node: NodeArgs,
    /// Address on which keys are served: `host:port`, or `:port` for every interface.
    #[arg(long, env = "KV_ADDR", required_unless_present_any = ["kv_port", "port"])]
    kv_addr: Option<String>,
    /// Port for keys, on the host of `--http-addr`; 0 means any free port.
    #[arg(long, env = "KV_PORT", value_parser = input::port)]
    kv_port: Option<u16>,
    /// Same as `--kv-port`: `clusterkit dev` sets it.
    #[arg(long, env = "PORT", value_name = "KV_PORT", value_parser = input::port)]
    port: Option<u16>,
    /// Address for keys that clients and other nodes use, if it differs from the one that keys are
    /// served on.
    #[arg(long, env = "KV_ADVERTISE_ADDR")]
    kv_advertise_addr: Option<String>,
    /// Where values are kept: `memory`; `disk`, which adds a WAL; or `database`, for data larger
    /// than memory.
    #[arg(long, env = "STORE", value_parser = parse_medium, default_value = "disk")]
    store: Medium,
    /// Whether the node stays a member when it stops. With `false`, it leaves the cluster first.
    /// Default: true.
    #[arg(
        long,
        env = "NO_LEAVE",
        value_name = "true|false",
        num_args = 0..=1,
        default_missing_value = "true",
        value_parser = input::switch
    )]
    no_leave: Option<bool>,
    /// Largest value in bytes, at most 8 MiB.
    #[arg(
        long,
        env = "VALUE_MAX_BYTES",
        default_value_t = VALUE_MAX_BYTES,
        value_parser = parse_positive
    )]
    value_max_bytes: usize,
    /// Maximum number of open connections on the port for keys.
    #[arg(
        long,
        env = "CONNECTIONS_MAX",
        default_value_t = KvLimits::default().connections_max,
        value_parser = parse_positive
    )]
    connections_max: usize,
    /// Memory in bytes for the changes that `/kv/watch` can resume from. 0 turns it off.
    #[arg(
        long,
        env = "FEED_BYTES",
        default_value_t = KvLimits::default().feed_bytes,
        value_parser = parse_bytes
    )]
    feed_bytes: usize,
}

/// Makes a flag ignore its environment variable if `input::is_set` treats that as unset.
fn ignore_unset_variable(arg: Arg) -> Arg {
    let is_set =
        |name: &OsStr| std::env::var_os(name).is_none_or(|value| input::is_set(name, &value));
    let arg = if arg.get_env().is_none_or(is_set) {
        arg
    } else {
        arg.env(None)
    };
    // There are no positional arguments, so `--bootstrap false` is not ambiguous.
    arg.require_equals(false)
}

fn parse_bytes(text: &str) -> Result<usize, &'static str> {
    let number = input::clean(text).parse().ok();
    number
        .filter(|bytes| *bytes <= 1 << 28)
        .ok_or("must be 0 to 268435456")
}

fn parse_positive(text: &str) -> Result<usize, &'static str> {
    let number = input::clean(text).parse().ok();
    number
        .filter(|number| (1..=1 << 28).contains(number))
        .ok_or("must be 1 to 268435456")
}

fn parse_medium(text: &str) -> Result<Medium, &'static str> {
    Medium::from_str(input::clean(text), true).map_err(|_| "must be memory, disk or database")
}

#[tokio::main]
async fn main() -> std::process::ExitCode {
    clusterkit::log::exit_code(run_node().await)
}

async fn run_node() -> anyhow::Result<()> {
    clusterkit::net::raise_open_file_limit();
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=warn"));
    let log = clusterkit::log::LogOutput::stderr();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(log.writer())
        .init();
    let args = Args::parse();
    let mut options = args.node.options_with_unprefixed(&UNPREFIXED)?;
    let mut limits = KvLimits::default();
    limits.connections_max = args.connections_max;
    limits.feed_bytes = args.feed_bytes;
    limits.value_max_bytes = args.value_max_bytes;
    if args.value_max_bytes > VALUE_MAX_BYTES {
        let given = args.value_max_bytes;
        tracing::warn!(
            "VALUE_MAX_BYTES is `{given}`, but values have at most {VALUE_MAX_BYTES} bytes"
        );
    }
    let port = args.kv_port.or(args.port).unwrap_or_default();
    let listen = args
        .kv_addr
        .unwrap_or_else(|| format!("{}:{port}", options.host()));
    // This hook is called for every change of every partition, which takes time in a large cluster.
    if tracing::enabled!(tracing::Level::DEBUG) {
        options = options.hooks(Hooks::new().on_partition_change(log_partition_change));
    }
    let options = options.catch_signals();
    let node =
        KvNode::start_with(options, &listen, args.kv_advertise_addr, args.store, limits).await?;
    tracing::info!(
        http = node.cluster().address(),
        kv = node.address(),
        "started"
    );
    if args.no_leave == Some(false) {
        let leaving = Box::pin(leave(node.cluster().clone()));
        if node.cluster().run_until_signal_with(leaving).await? == StopCause::SecondSignal {
            return Ok(());
        }
    }
    // If the node has stopped above, this only closes its store and its port.
    node.run_until_signal().await?;
    Ok(())
}

async fn leave(node: ClusterKit) {
    if let Err(error) = node.leave().await {
        tracing::warn!(%error, "could not leave the cluster before the shutdown");
    }
}

/// Logs the changes of the partitions that this node holds.
async fn log_partition_change(change: PartitionChange) -> clusterkit::hooks::HookResult {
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
