//! [`Ports`]: loopback ports that stay reserved while their servers start, stop and restart.
//!
//! The ports are below the range for outgoing connections (32768 and up), so they stay free in the
//! network namespaces of the nodes, too.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use anyhow::Context;
use socket2::{Domain, Socket, Type};

/// The ports that can be reserved. `clusterkit dev` uses the ports from 28000 on, and its tests use
/// ports below 20000.
const PORTS: Range<u16> = 20_000..28_000;

/// A set of reserved ports. No other [`Ports`] in any process gets them until this value is
/// dropped.
#[derive(Debug, Default)]
pub(crate) struct Ports(Vec<Socket>);

impl Ports {
    /// Reserves one more port, on which a server can then listen.
    pub(crate) fn reserve(&mut self) -> anyhow::Result<u16> {
        let found = { PORTS }.find_map(|port| Some((port, hold(port).ok()?)));
        let (port, socket) =
            found.with_context(|| format!("no free loopback port in {PORTS:?}"))?;
        self.0.push(socket);
        Ok(port)
    }
}

/// Binds `port` exclusively, and then lets servers, which set `SO_REUSEADDR`, share it.
fn hold(port: u16) -> io::Result<Socket> {
    let bind = |kind| {
        let socket = Socket::new(Domain::IPV4, kind, None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
        Ok::<_, io::Error>(socket)
    };
    let socket = bind(Type::STREAM)?;
    if !cfg!(target_os = "linux") {
        // On other systems, the servers could not bind a TCP port that is held, so the UDP port
        // with the same number is held instead.
        return bind(Type::DGRAM);
    }
    socket.set_reuse_address(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_port_stays_reserved_after_its_server_has_stopped() {
        let mut ports = Ports::default();
        let port = ports.reserve().unwrap();
        drop(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap());
        assert_eq!(hold(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert_ne!(Ports::default().reserve().unwrap(), port);
    }
}
