//! Gives a node access to the simulated network: connections and listeners over the [`Fabric`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use async_trait::async_trait;
use clusterkit_base::net::{Arrival, BoxStream, Destination, Listener, Network, Proof};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::fabric::Fabric;

/// The network of one process on one machine.
#[derive(Clone)]
pub(crate) struct SimNetwork {
    fabric: Arc<Fabric>,
    host: IpAddr,
    boot: u64,
}

/// The addresses behind each host name.
#[derive(Debug, Default)]
pub(crate) struct Names {
    hosts: Mutex<BTreeMap<String, Vec<IpAddr>>>,
    /// The number of DNS outages in force.
    pub(crate) outages: AtomicU32,
}

impl Names {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Vec<IpAddr>>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `name` resolve to `hosts`.
    pub(crate) fn set(&self, name: &str, hosts: Vec<IpAddr>) {
        self.lock().insert(String::from(name), hosts);
    }

    /// Returns the hosts of `name`: the host itself for an address, none for an unknown name.
    fn find(&self, name: &str) -> Vec<IpAddr> {
        match name.parse() {
            Ok(host) => vec![host],
            Err(_) => self.lock().get(name).cloned().unwrap_or_default(),
        }
    }
}

/// The name that resolves to all nodes of a cluster, like the name of a headless service in
/// Kubernetes.
pub(crate) const CLUSTER_NAME: &str = "cluster.sim";

/// Returns the host name of node `number`.
pub(super) fn name(number: u32) -> String {
    format!("node-{number}.sim")
}

/// Returns the first address of node `number`.
pub(super) fn host(number: u32) -> IpAddr {
    let number = u8::try_from(number).unwrap_or(u8::MAX);
    IpAddr::V4(Ipv4Addr::new(10, 0, 0, number))
}

/// Returns the address of client `number`.
pub(super) fn client_host(number: u32) -> IpAddr {
    let number = u8::try_from(number + 1).unwrap_or(u8::MAX);
    IpAddr::V4(Ipv4Addr::new(10, 0, 1, number))
}

impl SimNetwork {
    /// Returns the network for the process with boot number `boot` on `host`.
    pub(crate) fn new(fabric: Arc<Fabric>, host: IpAddr, boot: u64) -> Self {
        Self { fabric, host, boot }
    }
}

impl fmt::Debug for SimNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNetwork")
            .field("host", &self.host)
            .finish_non_exhaustive()
    }
}

impl SimNetwork {
    /// Returns the hosts of `name`. A DNS outage hits the nodes, and not the clients.
    fn look_up(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        let is_client = matches!(self.host, IpAddr::V4(ip) if ip.octets()[1..3] == [0, 1]);
        let is_out = self.fabric.1.outages.load(Ordering::Relaxed) > 0;
        if is_out && !is_client && name.parse::<IpAddr>().is_err() {
            return Err(io::Error::other("temporary failure in name resolution"));
        }
        Ok(self.fabric.1.find(name))
    }

    /// Returns the first host of `name`.
    fn find(&self, name: &str) -> io::Result<IpAddr> {
        let hosts = self.look_up(name)?;
        let unknown = || io::Error::new(io::ErrorKind::NotFound, "no such host");
        hosts.first().copied().ok_or_else(unknown)
    }
}

#[async_trait]
impl Network for SimNetwork {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let to = SocketAddr::new(self.find(to.host)?, to.port);
        let connection = self.fabric.open(self.host, self.boot, to);
        // If this future is dropped, dropping the stream closes the connection.
        let stream = SimStream {
            fabric: Arc::clone(&self.fabric),
            connection,
            side: 0,
        };
        std::future::poll_fn(|cx| self.fabric.poll_opened(connection, cx)).await?;
        Ok((Box::new(stream), Proof::Plain))
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        let host = if host.is_empty() {
            self.host
        } else {
            self.find(host)?
        };
        if host != self.host {
            return Err(io::ErrorKind::AddrNotAvailable.into());
        }
        let address = self.fabric.listen(host, self.boot, port)?;
        Ok(Box::new(SimListener {
            fabric: Arc::clone(&self.fabric),
            boot: self.boot,
            address,
        }))
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.look_up(host)
    }

    fn is_own(&self, host: &str) -> bool {
        self.find(host).is_ok_and(|ip| ip == self.host)
    }

    fn open_file_limit(&self) -> Option<usize> {
        None
    }

    fn address_toward(&self, _host: &str, _port: u16) -> Option<IpAddr> {
        Some(self.host)
    }
}

struct SimListener {
    fabric: Arc<Fabric>,
    boot: u64,
    address: SocketAddr,
}

impl fmt::Debug for SimListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SimListener").field(&self.address).finish()
    }
}

#[async_trait]
impl Listener for SimListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let accepted =
            std::future::poll_fn(|cx| self.fabric.poll_accept(self.address, self.boot, cx));
        let (connection, address) = accepted.await?;
        let stream: BoxStream = Box::new(SimStream {
            fabric: Arc::clone(&self.fabric),
            connection,
            side: 1,
        });
        Ok(Arrival {
            address,
            handshake: Box::pin(ready(Ok((stream, Proof::Plain)))),
        })
    }
}

impl Drop for SimListener {
    fn drop(&mut self) {
        self.fabric.unlisten(self.address, self.boot);
    }
}

/// One end of a connection.
struct SimStream {
    fabric: Arc<Fabric>,
    connection: u64,
    side: usize,
}

impl AsyncRead for SimStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.fabric
            .poll_read(self.connection, self.side, cx, buffer)
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.fabric
            .poll_write(self.connection, self.side, cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.fabric.finish(self.connection, self.side);
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        self.fabric.close(self.connection, self.side);
    }
}
