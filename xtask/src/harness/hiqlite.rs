//! Builds and runs `xtask/hiqlite`, with which `bench` compares `clusterkit-sqlite`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use super::build::build;
use super::ports::Ports;
use crate::workspace::root;

/// The extra time that the timeout allows for starting the nodes.
const MARGIN: Duration = Duration::from_secs(60);

pub fn build_hiqlite(program: &str) -> anyhow::Result<PathBuf> {
    let root = root()?;
    let target = "../../target/hiqlite";
    build(
        &root.join("xtask/hiqlite"),
        program,
        &["--release", "--target-dir", target],
    )
}

/// Returns the inserts and the reads per second, for 1 and for 64 callers. Each load runs for the
/// duration `lasts`.
pub async fn hiqlite_rates(program: &Path, lasts: Duration) -> anyhow::Result<[[f64; 2]; 2]> {
    let directory = tempfile::tempdir()?;
    let mut ports = Ports::default();
    let addresses = (0..6).map(|_| Ok(format!("127.0.0.1:{}", ports.reserve()?)));
    let addresses = addresses.collect::<anyhow::Result<Vec<_>>>()?.join(",");
    let mut command = Command::new(program);
    command
        .arg(directory.path())
        .args([addresses, lasts.as_millis().to_string()]);
    let output = timeout(4 * lasts + MARGIN, command.kill_on_drop(true).output());
    let output = output.await.context("hiqlite does not end")??;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let rates = str::from_utf8(&output.stdout)?.lines().map(str::parse);
    let rates = rates.collect::<Result<Vec<f64>, _>>()?;
    rates
        .as_chunks()
        .0
        .first_chunk()
        .copied()
        .context("hiqlite has printed too few rates")
}
