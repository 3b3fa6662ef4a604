//! [`Merged`]: accepts the connections of two listeners.

use std::io;
use std::net::SocketAddr;

use async_trait::async_trait;

use super::{Arrival, Listener};

/// Two listeners as one, with the address of the first.
#[derive(Debug)]
pub struct Merged(pub Box<dyn Listener>, pub Box<dyn Listener>);

#[async_trait]
impl Listener for Merged {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    async fn accept(&self) -> io::Result<Arrival> {
        tokio::select! {
            arrival = self.0.accept() => arrival,
            arrival = self.1.accept() => arrival,
        }
    }
}
