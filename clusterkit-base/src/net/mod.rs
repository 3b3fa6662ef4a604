//! Opens and accepts connections: the trait [`Network`], and its implementation with TCP.
//!
//! The server and the client open connections only through this trait. So a whole cluster can run
//! over another network, for example a simulated or an encrypted one, or through a proxy. This
//! module does not interpret the bytes on the connections.
//!
//! Each end of a connection gets a [`Proof`] of the other end's identity. TCP authenticates nobody.

mod dns;
mod happy_eyeballs;
mod keep_alive;
mod merged;
mod peeked;
mod socket;

use std::fmt::{self, Debug};
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::id::{KeyId, RaftId};
pub use clusterkit_core::security::Proof;
use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

pub use dns::DnsCache;
pub use keep_alive::keep_alive;
pub use merged::Merged;
pub use peeked::Peeked;
pub use socket::move_socket_here;

/// The listen backlog, if the system allows it. A client that overflows it retries only after a
/// second. The default of 128 is too small for clients that open a connection for each request.
const BACKLOG: u16 = 4_096;

/// How many ephemeral IPv4 ports are tried, until one is free for IPv6 too.
const PORT_ATTEMPTS: u32 = 8;

/// One connection: bytes in both directions, in order.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + ?Sized> Stream for T {}

/// A connection of any [`Network`].
pub type BoxStream = Box<dyn Stream>;

/// The ALPN names of the protocols that a server of this build speaks. The preferred one comes
/// first.
pub const PROTOCOLS: &[&str] = if cfg!(feature = "alpn-h2") {
    &["h2", "http/1.1"]
} else {
    &["http/1.1"]
};

/// The target of a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "callers build it, and it needs no other fields"
)]
pub struct Destination<'a> {
    /// A name, or an address without brackets.
    pub host: &'a str,
    /// The port.
    pub port: u16,
    /// The identity that the other end must have.
    pub expect: Expect,
}

/// The identity that the other end of a new connection must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Expect {
    /// Any identity, or none.
    Any,
    /// The identity of the member with this id.
    Member(RaftId),
    /// The identity with this key.
    Holder(KeyId),
}

/// The remote end of a connection that a server has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "servers build it, and it needs no other fields"
)]
pub struct Caller {
    /// The remote address of the connection.
    pub address: SocketAddr,
    /// The caller's authenticated identity, if any.
    pub proof: Proof,
}

/// A connection that a [`Listener`] has accepted, before its handshake.
#[allow(
    clippy::exhaustive_structs,
    reason = "networks build it, and it needs no other fields"
)]
pub struct Arrival {
    /// The remote address of the connection.
    pub address: SocketAddr,
    /// Performs the handshake, if the network has one, and returns the connection with the proof of
    /// the caller's identity. The caller may never respond, so the server must apply a timeout.
    /// Dropping the future closes the connection.
    pub handshake: BoxFuture<'static, io::Result<(BoxStream, Proof)>>,
}

impl Debug for Arrival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arrival")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

/// Returns the address under which per-caller limits are tracked. One machine can own a whole IPv6
/// /64, so such a prefix is treated as one caller.
#[must_use]
pub fn site(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Raises the soft open-file limit of this process to 65,536, or as far as the hard limit allows.
/// Call it before the node starts: the node derives its limits for connections and streams from it.
/// Child processes inherit the new limit.
pub fn raise_open_file_limit() {
    #[cfg(unix)]
    {
        use nix::sys::resource::{Resource, getrlimit, setrlimit};
        let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else {
            return;
        };
        // No limit of a node grows further beyond 65,536 files. macOS may refuse more than 10,240,
        // whatever the hard limit is.
        for wanted in [hard.min(65_536), hard.min(10_240)] {
            if wanted <= soft || setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok() {
                return;
            }
        }
    }
}

/// Opens and accepts connections.
///
/// Hosts are names or addresses without brackets. Errors must have the same kinds as socket errors,
/// because the callers distinguish [`io::ErrorKind::AddrInUse`],
/// [`io::ErrorKind::ConnectionRefused`] and others. Connections must not delay small writes.
#[async_trait]
pub trait Network: Debug + Send + Sync + 'static {
    /// Connects to `to`, and returns the connection with the proof of the other end's identity. A
    /// network that authenticates peers must fail if the other end does not have the expected
    /// identity. TCP cannot check it.
    ///
    /// # Errors
    /// The error of the connection attempt; no request was sent. If the host does not respond, the
    /// call may never return, so callers must apply a timeout.
    ///
    /// # Cancel safety
    /// Dropping the future closes what was opened.
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)>;

    /// Does the same as [`connect`](Self::connect), for a connection that will speak HTTP/2. A
    /// network with TLS offers `h2` by ALPN, and one that wraps another network forwards the call.
    /// By default, it calls `connect`.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    ///
    /// # Cancel safety
    /// Dropping the future closes what was opened.
    async fn connect_http2(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.connect(to).await
    }

    /// Listens on `host` and `port`. An empty `host` means every interface; port 0 chooses a free
    /// port.
    ///
    /// # Errors
    /// The error of the system; nothing was bound.
    ///
    /// # Cancel safety
    /// Nothing stays bound when the future is dropped.
    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>>;

    /// Returns all current addresses of the name `host`. An address is returned unchanged. The
    /// default implementation cannot resolve names. A node connects to these addresses in place of
    /// the name: see [`DnsCache`].
    ///
    /// # Errors
    /// The name is unknown, or the name service does not respond.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let ip = host.parse();
        ip.map(|ip| vec![ip])
            .map_err(|_| io::ErrorKind::NotFound.into())
    }

    /// Returns whether `host` is the machine on which this process runs.
    fn is_own(&self, host: &str) -> bool;

    /// Returns whether untrusted callers may reach the addresses of this network. A node then
    /// refuses to listen there without keys. Default false: an application that supplies its own
    /// network is responsible for securing it.
    fn is_public(&self) -> bool {
        false
    }

    /// Returns the local address from which this machine reaches `host`, `None` if it cannot reach
    /// it.
    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr>;

    /// Returns how many files and connections the process may have open, `None` without a limit. By
    /// default, this is the soft `RLIMIT_NOFILE`.
    fn open_file_limit(&self) -> Option<usize> {
        #[cfg(unix)]
        {
            use nix::sys::resource::{Resource, getrlimit};
            let (soft, _hard) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
            usize::try_from(soft).ok()
        }
        #[cfg(not(unix))]
        None
    }
}

/// Accepts connections on one address. Dropping it releases the address.
#[async_trait]
pub trait Listener: Debug + Send + Sync + 'static {
    /// Returns the bound address, with the real port if port 0 was requested.
    ///
    /// # Errors
    /// The error of the system.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Waits for the next connection. Must not wait for messages of the caller:
    /// [`Arrival::handshake`] does that, so that a slow caller delays no other one.
    ///
    /// # Errors
    /// One connection could not be accepted. The listener can still accept others.
    ///
    /// # Cancel safety
    /// Cancel safe: no connection is lost when the future is dropped.
    async fn accept(&self) -> io::Result<Arrival>;
}

/// The network of the operating system. Its connections have TCP keep-alive.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct TcpNetwork;

impl TcpNetwork {
    /// Returns this network as a shared [`Network`].
    #[must_use]
    pub fn shared() -> Arc<dyn Network> {
        Arc::new(Self)
    }
}

#[async_trait]
impl Network for TcpNetwork {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let addresses = Vec::from_iter(tokio::net::lookup_host((to.host, to.port)).await?);
        let connected = happy_eyeballs::connect_to_any(addresses, TcpStream::connect).await;
        let stream = connected.ok_or_else(|| {
            let reason = format!("`{}` has no address", to.host);
            io::Error::new(io::ErrorKind::InvalidInput, reason)
        })??;
        // Disable Nagle's algorithm, or a small request waits until the previous one is
        // acknowledged.
        stream.set_nodelay(true)?;
        // A sandbox may lack the options, and the connection works without them.
        let _ = keep_alive::outgoing(&SockRef::from(&stream));
        Ok((Box::new(stream), Proof::Plain))
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        match host {
            "" => listen_dual_stack(port).await,
            host => Ok(Box::new(listen(host, port).await?)),
        }
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let found = tokio::net::lookup_host((host, 0)).await?;
        Ok(found.map(|address| address.ip()).collect())
    }

    fn is_own(&self, host: &str) -> bool {
        UdpSocket::bind((host, 0)).is_ok()
    }

    fn is_public(&self) -> bool {
        true
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        let mut targets: Vec<_> = (host, port).to_socket_addrs().ok()?.collect();
        targets.order_by_key(SocketAddr::is_ipv6);
        targets.into_iter().find_map(|target| {
            let any: IpAddr = match target {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            // Connecting a datagram socket sends nothing, it only chooses the route.
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect(target).ok()?;
            let ip = socket.local_addr().ok()?.ip();
            if !ip.is_unspecified() { Some(ip) } else { None }
        })
    }
}

async fn listen(host: &str, port: u16) -> io::Result<TcpListener> {
    let listener = TcpListener::bind((host, port)).await?;
    SockRef::from(&listener).listen(BACKLOG.into())?;
    Ok(listener)
}

/// Listens on every interface, with a socket for each address family. IPv6 is left out if the
/// machine lacks it.
async fn listen_dual_stack(port: u16) -> io::Result<Box<dyn Listener>> {
    let mut attempts = if port == 0 { PORT_ATTEMPTS } else { 1 };
    loop {
        attempts -= 1;
        let ipv4 = Box::new(listen("0.0.0.0", port).await?);
        let port = ipv4.local_addr()?.port();
        match listen_ipv6_only(port) {
            Ok(ipv6) => return Ok(Box::new(Merged(ipv4, Box::new(ipv6)))),
            Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
                tracing::debug!(port, %error, "IPv6 is not available; listening on IPv4 only");
            }
            Err(_) if attempts > 0 => continue,
            Err(_) => tracing::warn!(port, "the IPv6 port is in use; listening on IPv4 only"),
        }
        return Ok(ipv4);
    }
}

fn listen_ipv6_only(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(true)?;
    // As in `TcpListener::bind`, `SO_REUSEADDR` is set only on Unix. On Windows, it would let other
    // processes take the port.
    socket.set_reuseaddr(cfg!(unix))?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG.into())
}

#[async_trait]
impl Listener for TcpListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let (stream, address) = Self::accept(self).await?;
        // Disable Nagle's algorithm, or a small response waits until the previous one is
        // acknowledged. The call fails if the connection was reset already. The first read then
        // reports the error.
        let _ = stream.set_nodelay(true);
        let _ = keep_alive::incoming(&SockRef::from(&stream));
        let stream: BoxStream = Box::new(socket::Accepted(Some(stream)));
        Ok(Arrival {
            address,
            handshake: Box::pin(ready(Ok((stream, Proof::Plain)))),
        })
    }
}
