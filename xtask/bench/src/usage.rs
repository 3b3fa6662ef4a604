//! Reads from the kernel what processes use: CPU time, memory and network traffic.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;
use xtask::harness::installed;
use xtask::skipped::Skipped;

/// Returns the CPU time that these processes have used, in user and kernel mode.
pub(crate) fn cpu_seconds(pids: &[u32]) -> anyhow::Result<f64> {
    pids.iter().map(|pid| cpu_clock(Some(*pid))).sum()
}

/// Returns how many cores these processes use together during the next `window`.
pub(crate) async fn cores_during(pids: &[u32], window: Duration) -> anyhow::Result<f64> {
    let before = cpu_seconds(pids)?;
    let watch = Stopwatch::start();
    tokio::time::sleep(window).await;
    Ok((cpu_seconds(pids)? - before) / watch.elapsed().as_secs_f64())
}

/// Returns the CPU time that the calling thread has used.
pub(crate) fn thread_cpu_seconds() -> anyhow::Result<f64> {
    cpu_clock(None)
}

/// Reads the CPU clock of a process, or of the calling thread, in seconds.
#[cfg(target_os = "linux")]
fn cpu_clock(pid: Option<u32>) -> anyhow::Result<f64> {
    use nix::time::{ClockId, clock_getcpuclockid};
    let clock = match pid {
        Some(pid) => clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.try_into()?))?,
        None => ClockId::CLOCK_THREAD_CPUTIME_ID,
    };
    Ok(Duration::from(clock.now()?).as_secs_f64())
}

#[cfg(not(target_os = "linux"))]
fn cpu_clock(_pid: Option<u32>) -> anyhow::Result<f64> {
    Err(Skipped(String::from("measuring CPU time needs Linux")).into())
}

/// Returns the anonymous memory of the process `pid`, in bytes.
pub(crate) fn anonymous_memory(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "RssAnon:")
}

/// Returns the resident memory of the process `pid`, with the pages of its binary, in bytes.
pub(crate) fn resident_memory(pid: u32) -> anyhow::Result<u64> {
    memory(pid, "VmRSS:")
}

fn memory(pid: u32, field: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let line = line.context("the kernel does not say how much memory a process uses")?;
    let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse()?;
    Ok(kibibytes << 10)
}

/// The bytes that some processes have sent on each of their open TCP connections, by the two
/// addresses of the connection.
pub(crate) struct Traffic(BTreeMap<(String, String), u64>);

impl Traffic {
    /// Reads the counters with `ss`.
    pub(crate) fn of(pids: &[u32]) -> anyhow::Result<Self> {
        let ss = installed("ss", "iproute2").map_err(|error| Skipped(error.to_string()))?;
        let output = Command::new(ss).arg("-tinpHO").output()?;
        ensure!(output.status.success(), "ss exited with {}", output.status);
        let traffic = Self::parse(&String::from_utf8_lossy(&output.stdout), pids);
        ensure!(!traffic.0.is_empty(), "ss shows no traffic of {pids:?}");
        Ok(traffic)
    }

    fn parse(sockets: &str, pids: &[u32]) -> Self {
        let connection = |line: &str| {
            let after = |name: &str| line.split_once(name)?.1.split([' ', ',']).next();
            let pid = after("pid=")?.parse().ok()?;
            let sent = after(" bytes_sent:")?;
            let mut words = line.split_whitespace().map(str::to_owned);
            let addresses = (words.nth(3)?, words.next()?);
            pids.contains(&pid)
                .then_some((addresses, sent.parse().ok()?))
        };
        Self(sockets.lines().filter_map(connection).collect())
    }

    /// Returns the bytes sent since `before`, on the connections that are still open.
    pub(crate) fn since(&self, before: &Self) -> u64 {
        let added = self.0.iter().map(|(connection, sent)| {
            sent.saturating_sub(before.0.get(connection).copied().unwrap_or_default())
        });
        added.sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_counts_old_and_new_connections_of_the_chosen_processes() {
        let socket = |port: u16, pid: u32, sent: u64| {
            format!(
                "ESTAB 0 0 127.0.0.1:{port} 127.0.0.1:9 users:((\"kv\",pid={pid},fd=9)) cubic \
                 bytes_sent:{sent} bytes_acked:1\n"
            )
        };
        let before = Traffic::parse(&(socket(1, 7, 100) + &socket(2, 77, 5)), &[7]);
        let after = socket(1, 7, 130) + &socket(2, 77, 900) + &socket(3, 7, 4);
        assert_eq!(Traffic::parse(&after, &[7]).since(&before), 34);
    }
}
