//! [`PythonServer`]: a Python script that serves HTTP at the port in `PORT`, for `bench`.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use tempfile::NamedTempFile;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::ports::Ports;
use super::process::{Process, SpawnOptions};
use super::{POLL_EVERY, log_tail};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running Python server. Dropping it ends the process.
pub struct PythonServer {
    pub address: String,
    /// A free address for the local API of the server's agent. The server finds it in
    /// `CLUSTERKIT_AGENT_API`.
    pub api_address: String,
    process: Process,
    _ports: Ports,
}

impl PythonServer {
    /// Starts `script` with these further variables, and waits until it listens.
    pub async fn start(script: &Path, env: &[(&str, String)]) -> anyhow::Result<Self> {
        let mut ports = Ports::default();
        let log = NamedTempFile::new()?;
        let port = ports.reserve()?;
        let address = format!("127.0.0.1:{port}");
        let api_address = format!("127.0.0.1:{}", ports.reserve()?);
        let options = SpawnOptions {
            args: &[&script.to_string_lossy()],
            env: &[
                env,
                &[
                    ("PORT", port.to_string()),
                    ("CLUSTERKIT_AGENT_API", api_address.clone()),
                ],
            ]
            .concat(),
            log: log.path(),
            namespace: None,
            line_sender: None,
        };
        let process = Process::start(Path::new("python3"), options)?;
        let listening = async {
            while TcpStream::connect(&address).await.is_err() {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(START_TIMEOUT, listening).await.with_context(|| {
            format!(
                "{} does not listen:\n{}",
                script.display(),
                log_tail(log.path(), 12)
            )
        })?;
        Ok(Self {
            address,
            api_address,
            process,
            _ports: ports,
        })
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }
}
