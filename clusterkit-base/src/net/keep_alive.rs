//! TCP keep-alive: closes a connection whose other end has vanished without a FIN, after 30 s.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;

/// The idle time before the first probe, the interval between probes, and the number of probes.
const IDLE: Duration = Duration::from_secs(15);
const INTERVAL: Duration = Duration::from_secs(5);
const PROBES: u32 = 3;

/// Makes the connections of `listener` close 30 s after their client has vanished, as those of the
/// cluster port do.
///
/// Call it for the listener of the application's own server. Otherwise a client that loses its
/// network keeps its WebSocket or stream, and its connection slots on two nodes, until the
/// ownership ends. Linux passes these options on to accepted connections; other systems may apply
/// their own timeouts.
///
/// # Errors
/// The error of the system.
pub fn keep_alive(listener: &TcpListener) -> io::Result<()> {
    incoming(&SockRef::from(listener))
}

/// Enables keep-alive on an incoming connection. Also limits how long sent data may stay
/// unacknowledged, because TCP sends no probes during that time.
pub(super) fn incoming(socket: &SockRef<'_>) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(IDLE + INTERVAL * PROBES))?;
    outgoing(socket)
}

/// Enables keep-alive on an outgoing connection. Sets no timeout for unacknowledged data, because
/// that would also end an upload to a handler that does not read for that long.
pub(super) fn outgoing(socket: &SockRef<'_>) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_time(IDLE);
    #[cfg(any(target_os = "linux", target_os = "macos", target_os = "freebsd"))]
    let probes = probes.with_interval(INTERVAL).with_retries(PROBES);
    // Windows sends ten probes, and not every version of it, or of Wine, lets a socket change that.
    #[cfg(windows)]
    let probes = probes.with_interval(INTERVAL * PROBES / 10);
    socket.set_tcp_keepalive(&probes)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpStream;

    use super::*;
    use crate::net::{Destination, Expect, Network, TcpNetwork};

    #[tokio::test]
    async fn accepted_connections_inherit_the_options() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        keep_alive(&listener).unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (accepted, _) = listener.accept().await.unwrap();
        let socket = SockRef::from(&accepted);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), IDLE);
        assert_eq!(
            socket.tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(30))
        );
    }

    #[tokio::test]
    async fn both_ends_of_a_connection_are_probed() {
        let listener = TcpNetwork.bind("127.0.0.1", 0).await.unwrap();
        let host = "127.0.0.1";
        let port = listener.local_addr().unwrap().port();
        let expect = Expect::Any;
        let _client = TcpNetwork
            .connect(&Destination { host, port, expect })
            .await
            .unwrap();
        let arrival = listener.accept().await.unwrap();
        let ends = [port, arrival.address.port()].map(|port| format!(":{port:04X} "));
        // The sixth column begins with the running timer: 2 is keep-alive. A read can skip rows
        // while sockets change.
        let is_probed = |_| {
            let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
            let rows = table
                .lines()
                .filter(|row| ends.iter().all(|end| row.contains(end)));
            let timers = rows.filter_map(|row| row.split_whitespace().nth(5)?.get(..2));
            timers.eq(["02", "02"])
        };
        assert!((0..100).any(is_probed));
    }
}
