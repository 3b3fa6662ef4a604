//! The smallest application for `clusterkit dev`: a node that reads its options from the
//! environment.

use clusterkit::{ClusterKit, Options};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let node = ClusterKit::start(Options::from_env()?).await?;
    node.run_until_signal().await?;
    Ok(())
}
