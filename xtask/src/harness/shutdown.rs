//! Stops processes: by SIGKILL, by graceful shutdown, or by leaving the cluster.

use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_base::clock::Stopwatch;

use super::process::Process;
use super::{Cluster, POLL_EVERY, log_tail};

impl Cluster {
    fn take_process(&mut self, id: &str) -> anyhow::Result<Process> {
        let member = self.member_mut(id)?;
        member.paused = false;
        let process = member.process.take();
        process.with_context(|| format!("{id} is not running"))
    }

    /// Kills `id` with SIGKILL, and waits until the process has exited.
    pub fn kill(&mut self, id: &str) -> anyhow::Result<()> {
        self.take_process(id).map(drop)
    }

    /// Kills the node `id` with SIGKILL, but not the parent process that [`Self::run_under`] has
    /// given it.
    pub fn kill_application(&self, id: &str) -> anyhow::Result<()> {
        let process = self.member(id)?.process.as_ref();
        let process = process.with_context(|| format!("{id} is not running"))?;
        process.kill_child()
    }

    /// Stops `id`, like [`Self::stop_together`].
    pub async fn stop(&mut self, id: &str, timeout: Duration) -> anyhow::Result<Duration> {
        self.stop_together(&[id.to_owned()], timeout).await
    }

    /// Sends SIGTERM to the processes of `ids` at the same moment, and waits up to `timeout` for
    /// all to exit. Returns the time until the last exit. The nodes stay members.
    pub async fn stop_together(
        &mut self,
        ids: &[String],
        timeout: Duration,
    ) -> anyhow::Result<Duration> {
        for id in ids {
            let process = self.member(id)?.process.as_ref();
            let process = process.with_context(|| format!("{id} is not running"))?;
            process.terminate()?;
        }
        self.wait_for_clean_exit(ids, "SIGTERM", timeout).await
    }

    /// Requests through another node that `id` leaves the cluster, and waits up to `timeout` for
    /// its process to exit.
    pub async fn leave(&mut self, id: &str, timeout: Duration) -> anyhow::Result<Duration> {
        self.request_leave(id).await?;
        self.wait_for_clean_exit(&[id.to_owned()], "the request to leave", timeout)
            .await
    }

    /// Waits up to `timeout` for the process of `id` to exit with an error, and returns the tail of
    /// its log.
    pub async fn refused(&mut self, id: &str, timeout: Duration) -> anyhow::Result<String> {
        for (id, status) in self
            .wait_for_exit(&[id.to_owned()], "its start", timeout)
            .await?
        {
            ensure!(!status.success(), "{id} exited with {status}, not an error");
        }
        Ok(log_tail(&self.member(id)?.log, 4))
    }

    /// Waits up to `timeout` for the process of `id`, which was removed, to exit. Returns the time
    /// taken.
    pub async fn gone(&mut self, id: &str, timeout: Duration) -> anyhow::Result<Duration> {
        let watch = Stopwatch::start();
        let ended = self
            .wait_for_exit(&[id.to_owned()], "its removal", timeout)
            .await;
        ended.map(|_| watch.elapsed())
    }

    async fn wait_for_clean_exit(
        &mut self,
        ids: &[String],
        after: &str,
        timeout: Duration,
    ) -> anyhow::Result<Duration> {
        let watch = Stopwatch::start();
        for (id, status) in self.wait_for_exit(ids, after, timeout).await? {
            ensure!(status.success(), "{id} exited with {status} after {after}");
        }
        Ok(watch.elapsed())
    }

    /// Waits for the processes of `ids` to exit. Kills those that still run after `timeout`.
    async fn wait_for_exit(
        &mut self,
        ids: &[String],
        after: &str,
        timeout: Duration,
    ) -> anyhow::Result<Vec<(String, ExitStatus)>> {
        let watch = Stopwatch::start();
        let mut ended = Vec::new();
        let mut running = Vec::new();
        for id in ids {
            running.push((id.clone(), self.take_process(id)?));
        }
        loop {
            let mut left = Vec::new();
            for (id, mut process) in running {
                match process.ended()? {
                    Some(status) => ended.push((id, status)),
                    None => left.push((id, process)),
                }
            }
            if left.is_empty() {
                return Ok(ended);
            }
            if watch.elapsed() >= timeout {
                let names: Vec<&str> = left.iter().map(|(id, _)| id.as_str()).collect();
                bail!(
                    "{} did not exit within {timeout:?} after {after}",
                    names.join(", ")
                );
            }
            running = left;
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}
