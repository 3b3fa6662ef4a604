//! [`Valkey`]: a local Valkey, or Redis, with one primary and two replicas. `bench` compares `kv`
//! and `resp` with it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use resp_rs::resp2::{Frame, frame_to_bytes, parse_frame};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::ports::Ports;
use super::process::{Process, SpawnOptions, installed};
use super::{POLL_EVERY, log_tail};

const SERVERS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// With these options, a replica calls fsync before it acknowledges a write to `WAIT`.
const DURABLE: &str = "--appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0";

/// Three running servers. Dropping it ends them, and deletes their data.
#[derive(Debug)]
pub struct Valkey {
    processes: Vec<Process>,
    primary_port: u16,
    _ports: Ports,
    _directory: TempDir,
}

impl Valkey {
    /// Returns the path of the server, or an error that says how to install it.
    pub fn program() -> anyhow::Result<PathBuf> {
        let redis = |missing| installed("redis-server", "redis-server").map_err(|_| missing);
        installed("valkey-server", "valkey-server").or_else(redis)
    }

    /// Starts the servers, and waits until both replicas acknowledge writes.
    pub async fn start(is_durable: bool) -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("valkey-").tempdir()?;
        let log = directory.path().join("log.txt");
        let mut ports = Ports::default();
        let mut processes = Vec::new();
        let primary_port = ports.reserve()?;
        for number in 0..SERVERS {
            let role = match number {
                0 => format!("--port {primary_port}"),
                _ => format!(
                    "--port {} --replicaof 127.0.0.1 {primary_port}",
                    ports.reserve()?
                ),
            };
            let home = directory.path().join(number.to_string());
            std::fs::create_dir(&home)?;
            let home = home.to_string_lossy();
            let mut args = vec!["--bind", "127.0.0.1", "--dir", &home, "--save", ""];
            args.extend(["--repl-diskless-sync-delay", "0"]);
            args.extend(role.split(' '));
            if is_durable {
                args.extend(DURABLE.split(' '));
            }
            let options = SpawnOptions {
                args: &args,
                env: &[],
                log: &log,
                namespace: None,
                line_sender: None,
            };
            processes.push(Process::start(&Self::program()?, options)?);
        }
        let valkey = Self {
            processes,
            primary_port,
            _ports: ports,
            _directory: directory,
        };
        let replicating = async {
            while valkey.write_to_all().await.is_err() {
                sleep(POLL_EVERY).await;
            }
        };
        timeout(START_TIMEOUT, replicating).await.with_context(|| {
            let tail = log_tail(&log, 12);
            format!("Valkey does not replicate after {START_TIMEOUT:?}:\n{tail}")
        })?;
        Ok(valkey)
    }

    /// Returns the address of the primary.
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.primary_port)
    }

    pub fn pids(&self) -> Vec<u32> {
        self.processes.iter().map(Process::pid).collect()
    }

    async fn write_to_all(&self) -> anyhow::Result<()> {
        let mut stream = BufReader::new(TcpStream::connect(self.address()).await?);
        stream.write_all(b"SET ready 1\r\nWAIT 2 100\r\n").await?;
        let mut responses = String::new();
        for _ in 0..2 {
            stream.read_line(&mut responses).await?;
        }
        ensure!(responses == "+OK\r\n:2\r\n", "{responses}");
        Ok(())
    }
}

/// Encodes a command of Valkey.
pub fn resp(words: &[&str]) -> Vec<u8> {
    let string = |word: &&str| Frame::BulkString(Some(word.as_bytes().to_vec().into()));
    frame_to_bytes(&Frame::Array(Some(words.iter().map(string).collect()))).into()
}

/// Sends `command` to the server at `address`, and returns its reply, which must be a string.
pub async fn valkey_command(address: &str, command: &str) -> anyhow::Result<String> {
    let words = Vec::from_iter(command.split(' '));
    let mut stream = TcpStream::connect(address).await?;
    let mut input = Vec::new();
    stream.write_all(&resp(&words)).await?;
    loop {
        ensure!(
            stream.read_buf(&mut input).await? > 0,
            "{address} closed the connection"
        );
        if let Ok((reply, _)) = parse_frame(input.clone().into()) {
            let text = reply.as_str().filter(|_| !reply.is_error());
            return Ok(text
                .with_context(|| format!("{command}: {reply:?}"))?
                .to_owned());
        }
    }
}
