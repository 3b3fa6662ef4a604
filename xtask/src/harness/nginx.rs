//! [`Nginx`]: a local nginx with one server. `bench` uses it as an application, and as the proxy to
//! compare the agent with.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::ports::Ports;
use super::process::{Process, SpawnOptions, installed};
use super::{POLL_EVERY, log_tail};
use crate::os::{self, Signal};

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration of a single nginx process, and the process itself if [`Self::start`] has
/// started it.
pub struct Nginx {
    pub address: String,
    process: Option<Process>,
    directory: TempDir,
    _ports: Ports,
}

impl Nginx {
    /// Returns the path of nginx, or an error that says how to install it.
    pub fn program() -> anyhow::Result<PathBuf> {
        installed("nginx", "nginx")
    }

    /// Prepares a server that responds to every request with a small JSON document.
    pub fn application() -> anyhow::Result<Self> {
        Self::prepare("", r#"return 200 '{"ok":true}';"#)
    }

    /// Prepares a reverse proxy that keeps its connections to `upstream`.
    pub fn proxy(upstream: &str) -> anyhow::Result<Self> {
        Self::prepare(
            &format!(
                "upstream app {{ server {upstream}; keepalive 256; keepalive_requests 100000000; \
                 }}"
            ),
            r#"proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection "";"#,
        )
    }

    fn prepare(upstream: &str, location: &str) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("nginx-").tempdir()?;
        let mut ports = Ports::default();
        let address = format!("127.0.0.1:{}", ports.reserve()?);
        let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = kinds
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .join(" ");
        let config = format!(
            "daemon off; master_process off; pid pid; error_log stderr; events {{}}\nhttp {{ \
             access_log off; keepalive_requests 100000000; {temporary} {upstream}\nserver {{ \
             listen {address}; location / {{ {location} }} }} }}\n"
        );
        std::fs::write(directory.path().join("nginx.conf"), config)?;
        Ok(Self {
            address,
            process: None,
            directory,
            _ports: ports,
        })
    }

    /// Returns the directory for `nginx -c nginx.conf -e stderr -p`.
    pub fn home(&self) -> String {
        self.directory.path().display().to_string()
    }

    pub async fn start(mut self) -> anyhow::Result<Self> {
        let log = self.directory.path().join("log.txt");
        let options = SpawnOptions {
            args: &["-c", "nginx.conf", "-e", "stderr", "-p", &self.home()],
            env: &[],
            log: &log,
            namespace: None,
            line_sender: None,
        };
        self.process = Some(Process::start(&Self::program()?, options)?);
        let listening = async {
            while TcpStream::connect(&self.address).await.is_err() {
                sleep(POLL_EVERY).await;
            }
        };
        let started = timeout(START_TIMEOUT, listening).await;
        started.with_context(|| format!("nginx does not listen:\n{}", log_tail(&log, 5)))?;
        Ok(self)
    }

    /// Returns the id of the process, no matter who has started it.
    pub fn pid(&self) -> anyhow::Result<u32> {
        let text = std::fs::read_to_string(self.directory.path().join("pid"))?;
        Ok(text.trim().parse()?)
    }

    pub fn kill(&self) -> anyhow::Result<()> {
        os::send(self.pid()?, Signal::Kill)
    }
}
