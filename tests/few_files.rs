//! [`FewFiles`]: a network on which a node has few connection slots.

use std::io;
use std::net::IpAddr;

use async_trait::async_trait;
use clusterkit_base::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};

pub(crate) const OPEN_FILES: usize = 256;

/// TCP in a process with a low open-file limit.
#[derive(Debug, Default)]
pub(crate) struct FewFiles(TcpNetwork);

#[async_trait]
impl Network for FewFiles {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        self.0.connect(to).await
    }

    async fn bind(&self, host: &str, port: u16) -> io::Result<Box<dyn Listener>> {
        self.0.bind(host, port).await
    }

    fn is_own(&self, host: &str) -> bool {
        self.0.is_own(host)
    }

    fn address_toward(&self, host: &str, port: u16) -> Option<IpAddr> {
        self.0.address_toward(host, port)
    }

    fn open_file_limit(&self) -> Option<usize> {
        Some(OPEN_FILES)
    }
}
