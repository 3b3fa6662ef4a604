//! [`HandshakeFlood`]: unauthenticated clients that begin TLS handshakes and never complete them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clusterkit_base::clock::Stopwatch;
use clusterkit_client::{Grant, Token, secured_http};
use clusterkit_core::security::Permission;
use clusterkit_http::client::HttpRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Number of clients. Together they begin 2,000 handshakes per second, if the machine can.
const CLIENTS: u8 = 100;
/// The interval at which each client begins a handshake.
const EVERY: Duration = Duration::from_millis(50);
/// How long a client waits for a response.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);

/// A flood of one node. Each client has a source address of its own.
pub(super) struct HandshakeFlood {
    greeted: Arc<AtomicU32>,
    since: Stopwatch,
    _tasks: JoinSet<()>,
}

impl HandshakeFlood {
    /// Starts flooding the node at `address`.
    pub(super) async fn start(address: &str) -> anyhow::Result<Self> {
        let to: SocketAddr = address.parse()?;
        let hello: Arc<[u8]> = hello().await?.into();
        let greeted = Arc::new(AtomicU32::new(0));
        let mut tasks = JoinSet::new();
        for client in 1..=CLIENTS {
            let from = Ipv4Addr::new(127, 9, 9, client);
            let hello = Arc::clone(&hello);
            let greeted = Arc::clone(&greeted);
            tasks.spawn(async move {
                let mut turns = interval(EVERY);
                turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
                loop {
                    turns.tick().await;
                    if matches!(begin_handshake(to, from, &hello).await, Ok(true)) {
                        greeted.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
        Ok(Self {
            greeted,
            since: Stopwatch::start(),
            _tasks: tasks,
        })
    }

    /// Stops the flood. Returns how many handshakes the node has responded to, and how long the
    /// flood has lasted.
    pub(super) fn stop(self) -> anyhow::Result<(u32, Duration)> {
        let greeted = self.greeted.load(Ordering::Relaxed);
        ensure!(greeted > 0, "the node responded to no handshake");
        Ok((greeted, self.since.elapsed()))
    }
}

/// Begins a handshake, and returns whether the node has responded.
async fn begin_handshake(to: SocketAddr, from: Ipv4Addr, hello: &[u8]) -> io::Result<bool> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect(to).await?;
    stream.write_all(hello).await?;
    let mut response = [0];
    let answered = timeout(HANDSHAKE_TIMEOUT, stream.read(&mut response)).await;
    Ok(matches!(answered, Ok(Ok(1))))
}

/// Returns a TLS `ClientHello`.
async fn hello() -> anyhow::Result<Vec<u8>> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let http = secured_http(&Token::generate(Grant::Use(Permission::Read))?.to_string())?;
    let hears = async {
        let (mut stream, _) = listener.accept().await?;
        let mut hello = vec![0; 4_096];
        let length = stream.read(&mut hello).await?;
        hello.truncate(length);
        io::Result::Ok(hello)
    };
    tokio::select! {
        heard = hears => heard.context("cannot record a handshake"),
        response = http.send(&address, HttpRequest::get("/")) => bail!("unexpected response: \
            {response:?}"),
    }
}
