//! Binds the address of the server. Errors explain how to solve the problem.

use std::io;
use std::net::SocketAddr;

use clusterkit_base::net::{Listener, Network};

/// The reason why the server cannot listen on an address. Nothing was bound.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// The address is not `host:port` or `:port`. A retry cannot help.
    #[error(
        "http_addr is `{address}`, must be host:port or :port with a port of 0 to 65535 (for \
         example 127.0.0.1:8080)"
    )]
    Address {
        /// The configured address.
        address: String,
    },
    /// Another process, or an earlier one that is still stopping, uses the address.
    #[error(
        "http_addr `{address}` is in use by another process: stop it or choose another port (port \
         0 chooses a free one)"
    )]
    InUse {
        /// The configured address.
        address: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The address does not belong to this machine.
    #[error(
        "http_addr `{address}` is not an address of this machine: use one of its addresses, or \
         `:port` for every interface, and set the address for peers with advertise_addr"
    )]
    NotLocal {
        /// The configured address.
        address: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The process has no permission to use the address.
    #[error(
        "this user has no permission for http_addr `{address}`: ports below 1024 need a \
         privilege, choose a higher port"
    )]
    Denied {
        /// The configured address.
        address: String,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Any other error, for example a name that cannot be resolved.
    #[error("cannot listen on http_addr `{address}`")]
    Failed {
        /// The configured address.
        address: String,
        /// The error of the operating system.
        source: io::Error,
    },
}

impl BindError {
    pub(super) fn failed(address: &str, source: io::Error) -> Self {
        let address = address.to_owned();
        match source.kind() {
            io::ErrorKind::AddrInUse => Self::InUse { address, source },
            io::ErrorKind::AddrNotAvailable => Self::NotLocal { address, source },
            io::ErrorKind::PermissionDenied => Self::Denied { address, source },
            _ => Self::Failed { address, source },
        }
    }
}

pub(super) async fn listen(
    network: &dyn Network,
    address: &str,
) -> Result<Box<dyn Listener>, BindError> {
    let refused = || BindError::Address {
        address: address.to_owned(),
    };
    let bound = if let Ok(socket) = address.parse::<SocketAddr>() {
        network.bind(&socket.ip().to_string(), socket.port()).await
    } else {
        let (host, port) = address.rsplit_once(':').ok_or_else(refused)?;
        let port: u16 = port.parse().map_err(|_| refused())?;
        if host.contains([':', '[', ']', '/']) {
            return Err(refused());
        }
        network.bind(host, port).await
    };
    bound.map_err(|source| BindError::failed(address, source))
}
