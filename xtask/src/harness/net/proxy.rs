//! A TCP proxy in this process in front of every node, for machines without namespaces.
//!
//! The proxy finds the connecting node by its open sockets in `/proc`, so nodes need not know about
//! the proxy. While a direction is cut, its bytes are held back, as TCP does during packet loss,
//! and are delivered afterwards. While any direction is cut, new connections wait, too. One
//! difference from a real cut remains: the proxy itself always accepts the connection.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Context;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;

use super::diag;
use super::endpoint::Endpoint;

/// Address on which the nodes listen. The proxies use other addresses in 127.0.0.0/8.
const NODES: Ipv4Addr = Ipv4Addr::LOCALHOST;

type Cuts = BTreeSet<(String, String)>;

/// The proxies of a network. Dropping it stops them.
#[derive(Debug)]
pub(super) struct Proxies {
    cuts: watch::Sender<Cuts>,
    pids: Arc<Mutex<BTreeMap<String, u32>>>,
    listeners: JoinSet<()>,
}

/// The state of one proxy.
#[derive(Clone, Debug)]
struct ProxyState {
    /// The node behind the proxy.
    to: String,
    cuts: watch::Receiver<Cuts>,
    pids: Arc<Mutex<BTreeMap<String, u32>>>,
}

impl Proxies {
    pub(super) fn new() -> Self {
        Self {
            cuts: watch::Sender::new(Cuts::new()),
            pids: Arc::default(),
            listeners: JoinSet::new(),
        }
    }

    /// Puts the `ports` of node `id` behind proxies.
    pub(super) fn add(&mut self, id: &str, number: u8, ports: &[u16]) -> anyhow::Result<Endpoint> {
        let host = Ipv4Addr::new(127, 77, 0, number);
        self.listen(id, host, ports)?;
        Ok(Endpoint {
            host: host.to_string(),
            listen: NODES.to_string(),
            namespace: None,
        })
    }

    /// Starts a proxy on `host` for each of the loopback `ports` of `id`, on the current runtime.
    pub(super) fn listen(&mut self, id: &str, host: Ipv4Addr, ports: &[u16]) -> anyhow::Result<()> {
        for &port in ports {
            let listener = std::net::TcpListener::bind((host, port))
                .with_context(|| format!("cannot listen on {host}:{port}"))?;
            listener.set_nonblocking(true)?;
            let listener = TcpListener::from_std(listener)?;
            let state = ProxyState {
                to: id.to_owned(),
                cuts: self.cuts.subscribe(),
                pids: Arc::clone(&self.pids),
            };
            self.listeners.spawn(serve(listener, port, state));
        }
        Ok(())
    }

    pub(super) fn runs_as(&self, id: &str, pid: u32) {
        let mut pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner);
        pids.insert(id.to_owned(), pid);
    }

    pub(super) fn cut(&self, from: &str, to: &str) {
        let direction = (from.to_owned(), to.to_owned());
        self.cuts.send_modify(|cuts| {
            cuts.insert(direction);
        });
    }

    pub(super) fn heal(&self) {
        self.cuts.send_modify(Cuts::clear);
    }
}

async fn serve(listener: TcpListener, port: u16, state: ProxyState) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, from)) = accepted {
                    connections.spawn(forward(stream, from, port, state.clone()));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Forwards one connection in both directions until either end closes it.
async fn forward(client: TcpStream, from: SocketAddr, port: u16, state: ProxyState) {
    let Ok(here) = client.local_addr() else {
        return;
    };
    let connection = Connection {
        from,
        here,
        state,
        source: OnceCell::new(),
    };
    if connection
        .pass(&[Direction::Inbound, Direction::Outbound])
        .await
        .is_err()
    {
        return;
    }
    let Ok(node) = TcpStream::connect((NODES, port)).await else {
        return;
    };
    let _ = client.set_nodelay(true);
    let _ = node.set_nodelay(true);
    let (client_read, client_write) = client.into_split();
    let (node_read, node_write) = node.into_split();
    // A half-close is forwarded. An error in one direction closes both.
    let _ = tokio::try_join!(
        pump(client_read, node_write, &connection, Direction::Inbound),
        pump(node_read, client_write, &connection, Direction::Outbound)
    );
}

async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    connection: &Connection,
    direction: Direction,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        connection.pass(&[direction]).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}

/// A direction of a connection.
#[derive(Clone, Copy, Debug)]
enum Direction {
    /// From the connecting side to the node.
    Inbound,
    /// From the node to the connecting side.
    Outbound,
}

/// A connection through a proxy.
#[derive(Debug)]
struct Connection {
    from: SocketAddr,
    here: SocketAddr,
    state: ProxyState,
    /// The node that connected, or `None` for an external client. Determined at the first cut.
    source: OnceCell<Option<String>>,
}

impl Connection {
    /// Waits until none of `directions` is cut. Returns an error if the network was dropped.
    async fn pass(&self, directions: &[Direction]) -> std::io::Result<()> {
        let mut cuts = self.state.cuts.clone();
        if cuts.borrow().is_empty() {
            return Ok(());
        }
        let find_source = async || {
            let state = self.state.clone();
            let from = self.from;
            let here = self.here;
            let found = tokio::task::spawn_blocking(move || state.owner_of(from, here));
            found.await.ok().flatten()
        };
        let Some(source) = self.source.get_or_init(find_source).await else {
            return Ok(());
        };
        let is_cut = |cuts: &Cuts, direction: &Direction| {
            let (from, to) = match direction {
                Direction::Inbound => (source, &self.state.to),
                Direction::Outbound => (&self.state.to, source),
            };
            cuts.contains(&(from.clone(), to.clone()))
        };
        let open = |cuts: &Cuts| !directions.iter().any(|direction| is_cut(cuts, direction));
        let waited = cuts.wait_for(open).await;
        waited
            .map(drop)
            .map_err(|_| std::io::ErrorKind::BrokenPipe.into())
    }
}

impl ProxyState {
    /// Returns the node whose process connected from `from` to the proxy at `here`.
    fn owner_of(&self, from: SocketAddr, here: SocketAddr) -> Option<String> {
        let (SocketAddr::V4(from), SocketAddr::V4(here)) = (from, here) else {
            return None;
        };
        let link = format!("socket:[{}]", diag::inode(from, here).ok()?);
        let pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner);
        let has_it = |pid: &u32| {
            let files = std::fs::read_dir(format!("/proc/{pid}/fd"));
            let mut files = files.into_iter().flatten().flatten();
            files.any(|file| {
                let target = std::fs::read_link(file.path());
                target.is_ok_and(|target| target.as_os_str() == &*link)
            })
        };
        let owner = pids.iter().find(|(_, pid)| has_it(pid));
        owner.map(|(id, _)| id.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    const MOMENT: Duration = Duration::from_millis(100);

    async fn say(stream: &mut TcpStream, word: &[u8; 4]) {
        stream.write_all(word).await.unwrap();
    }

    async fn hear(stream: &mut TcpStream) -> [u8; 4] {
        let mut word = [0; 4];
        let read = timeout(TIMEOUT, stream.read_exact(&mut word)).await;
        read.unwrap().unwrap();
        word
    }

    #[tokio::test]
    async fn each_direction_is_cut_and_healed_by_itself() {
        let node = TcpListener::bind((NODES, 0)).await.unwrap();
        let port = node.local_addr().unwrap().port();
        let mut proxies = Proxies::new();
        // This process has the role of node `a`. Node `b` is behind the proxy.
        proxies.runs_as("a", std::process::id());
        let other = TcpListener::bind((NODES, 0)).await.unwrap();
        let spare = other.local_addr().unwrap().port();
        let endpoint = proxies.add("b", 201, &[port, spare]).unwrap();

        let mut a = TcpStream::connect((endpoint.host.as_str(), port))
            .await
            .unwrap();
        let (mut b, _) = node.accept().await.unwrap();
        say(&mut a, b"one ").await;
        assert_eq!(&hear(&mut b).await, b"one ");

        proxies.cut("a", "b");
        say(&mut a, b"two ").await;
        say(&mut b, b"back").await;
        assert_eq!(&hear(&mut a).await, b"back", "the other direction is open");
        let mut word = [0; 4];
        assert!(timeout(MOMENT, b.read_exact(&mut word)).await.is_err());
        let _refused = TcpStream::connect((endpoint.host.as_str(), port))
            .await
            .unwrap();
        assert!(
            timeout(MOMENT, node.accept()).await.is_err(),
            "a new connection waits"
        );

        proxies.heal();
        assert_eq!(
            &hear(&mut b).await,
            b"two ",
            "the message is late, but not lost"
        );
        assert!(timeout(TIMEOUT, node.accept()).await.is_ok());
    }

    #[tokio::test]
    async fn the_owner_of_a_socket_is_found() {
        let listener = TcpListener::bind((NODES, 0)).await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (address, here) = {
            let client = client.as_ref().unwrap();
            (client.local_addr().unwrap(), client.peer_addr().unwrap())
        };
        let pids = BTreeMap::from([("me".to_owned(), std::process::id())]);
        let state = ProxyState {
            to: "b".into(),
            cuts: watch::Sender::new(Cuts::new()).subscribe(),
            pids: Arc::new(Mutex::new(pids)),
        };
        assert_eq!(state.owner_of(address, here).as_deref(), Some("me"));
        state.pids.lock().unwrap().clear();
        assert_eq!(state.owner_of(address, here), None);
    }
}
