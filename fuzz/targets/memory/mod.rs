//! [`Memory`]: a network in memory, on which a node takes connections and can open none.

pub mod server;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use clusterkit::net::{Arrival, BoxStream, Destination, Listener, Network, Proof};
use tokio::io::DuplexStream;
use tokio::sync::{Mutex, mpsc};

pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);

#[derive(Clone, Debug)]
pub struct Memory(pub Arc<Mutex<mpsc::Receiver<DuplexStream>>>);

#[async_trait]
impl Network for Memory {
    async fn connect(&self, _to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        Err(io::ErrorKind::ConnectionRefused.into())
    }

    async fn bind(&self, _host: &str, _port: u16) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(self.clone()))
    }

    fn is_own(&self, _host: &str) -> bool {
        true
    }

    fn address_toward(&self, _host: &str, _port: u16) -> Option<IpAddr> {
        Some(ADDRESS.ip())
    }
}

#[async_trait]
impl Listener for Memory {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(ADDRESS)
    }

    async fn accept(&self) -> io::Result<Arrival> {
        let stream = self.0.lock().await.recv().await;
        let stream: BoxStream = Box::new(stream.ok_or(io::ErrorKind::NotConnected)?);
        Ok(Arrival {
            address: ADDRESS,
            handshake: Box::pin(async { Ok((stream, Proof::Plain)) }),
        })
    }
}
