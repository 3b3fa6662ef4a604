//! What each [`Scenario`] needs on this machine. If something is missing, the scenario is skipped.

use std::process::Command;

use anyhow::{Context, ensure};
use xtask::harness::{Network, NetworkArg, PREVIOUS_RELEASE, check_history, installed};
use xtask::skipped::Skipped;
use xtask::workspace::root;

use super::Scenario;

impl Scenario {
    /// Returns what is missing, if this machine cannot run the scenario.
    pub(in crate::scenarios) fn check_tools(self) -> Result<(), Skipped> {
        self.probe().map_err(|error| Skipped(format!("{error:#}")))
    }

    fn probe(self) -> anyhow::Result<()> {
        ensure!(cfg!(unix), "needs the signals of Unix");
        for (program, package) in self.programs() {
            installed(program, package)?;
        }
        match self {
            Self::Containers => {
                let info = Command::new("docker").arg("info").output()?;
                ensure!(info.status.success(), "`docker info` does not work here");
                Ok(())
            }
            Self::Systemd => {
                let user = Command::new("id").arg("-u").output()?;
                ensure!(user.stdout == b"0\n", "needs root, to mount file systems");
                Ok(())
            }
            Self::RollingUpgrade | Self::RollingUpgradeDatabase | Self::UpgradeFromBelowFloor => {
                check_history(&root()?, PREVIOUS_RELEASE)
            }
            _ if self.needs_hosts() => Network::new(NetworkArg::Namespaces)
                .map(drop)
                .context("needs network namespaces"),
            _ if self.needs_network() => Network::new(NetworkArg::Proxy).map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the external programs that the scenario runs, each with its Debian package.
    const fn programs(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Alerts => &[("promtool", "prometheus"), ("prometheus", "prometheus")],
            Self::Dashboard | Self::DashboardLarge | Self::DashboardLoad => {
                &[("chromedriver", "chromium-driver")]
            }
            Self::Containers => &[
                ("docker", "docker.io"),
                ("docker-compose", "docker-compose"),
            ],
            Self::Strangers => &[("faketime", "faketime")],
            Self::Systemd => &[
                ("systemd-nspawn", "systemd-container"),
                ("nsenter", "util-linux"),
                ("curl", "curl"),
            ],
            _ => &[],
        }
    }
}
