//! [`Machine`]: the hardware and the versions of the systems that ClusterKit is compared with,
//! without which the figures of the report mean little.

use std::fmt;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use clusterkit_base::clock::Stopwatch;
use serde::Serialize;
use xtask::harness::Valkey;

use super::figures::median;
use super::row::number;

const FSYNCS: usize = 101;

#[derive(Serialize)]
pub(crate) struct Machine {
    cores: usize,
    processor: Option<String>,
    kernel: String,
    /// The median time to append 100 bytes to a temporary file, with fdatasync.
    fsync_ms: f64,
    etcd: Option<String>,
    valkey: Option<String>,
    load: String,
}

impl Machine {
    pub(crate) fn describe() -> anyhow::Result<Self> {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let processors = read("/proc/cpuinfo");
        let model = processors
            .lines()
            .find(|line| line.starts_with("model name"));
        let model = model.and_then(|line| line.split_once(": "));
        Ok(Self {
            cores: std::thread::available_parallelism()?.get(),
            processor: model.map(|(_, name)| name.to_owned()),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            fsync_ms: fsync_ms()?,
            etcd: version(Path::new("etcd")),
            valkey: Valkey::program().ok().and_then(|program| version(&program)),
            load: load(),
        })
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} cores ({}), Linux {}, {} ms per fsync, load {}; {}, {}.",
            self.cores,
            self.processor.as_deref().unwrap_or("unknown model"),
            self.kernel,
            number(self.fsync_ms),
            self.load,
            self.etcd.as_deref().unwrap_or("no etcd"),
            self.valkey.as_deref().unwrap_or("no Valkey"),
        )
    }
}

fn fsync_ms() -> anyhow::Result<f64> {
    let mut file = tempfile::tempfile()?;
    let mut times = Vec::new();
    for _ in 0..FSYNCS {
        let watch = Stopwatch::start();
        file.write_all(&[0; 100])?;
        file.sync_data()?;
        times.push(watch.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(&times))
}

/// Returns the name and the version, from `etcd Version: 3.4.23` or `Valkey server v=9.1.0`.
fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut words = text.split_whitespace();
    let name = words.next()?;
    let version = words.nth(1)?;
    Some(format!("{name} {}", version.trim_start_matches("v=")))
}

/// Returns the average load of the machine over the last minute, which is printed with every
/// result.
pub(crate) fn load() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}
