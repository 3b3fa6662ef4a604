//! The smallest use of an embedded node: start it, look up a key, and print where it belongs.
//!
//! Usage: `embed [ID] [ADDRESS] [SEED]`. Without a seed, the node bootstraps a cluster of its own.

use clusterkit::{ClusterKit, Options};

#[tokio::main]
#[allow(
    clippy::print_stdout,
    reason = "the output is the purpose of this example"
)]
async fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let id = args.next().unwrap_or_else(|| String::from("node-1"));
    let address = args
        .next()
        .unwrap_or_else(|| String::from("127.0.0.1:8080"));
    let data_dir = std::env::temp_dir().join(format!("clusterkit-embed-{}", std::process::id()));
    let mut options = Options::new(id, address).data_dir(&data_dir);
    if let Some(seed) = args.next() {
        options = options.join(seed);
    }

    let node = ClusterKit::start(options).await?;
    let location = node.locate(b"user:123")?;
    println!(
        "partition {} is on {} (epoch {})",
        location.partition, location.primary.id, location.epoch
    );
    node.shutdown().await;

    std::fs::remove_dir_all(data_dir)?;
    Ok(())
}
