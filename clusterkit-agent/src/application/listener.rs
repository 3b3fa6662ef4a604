//! Finds the socket that listens at a loopback address, in Linux's `/proc/net` tables. A restarted
//! process has a new socket.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The state of a listening socket.
const LISTEN: &str = "0A";

/// The size of the read buffer, about one line. Listeners come first in the table, and the kernel
/// would walk all connections to fill a larger buffer.
const READ_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Listener {
    inode: u64,
    pub(super) has_all_addresses: bool,
}

/// Returns a socket that listens at `address`. If `preferred` still listens there, it is the one
/// returned.
pub(super) fn find(
    address: SocketAddr,
    preferred: Option<Listener>,
) -> io::Result<Option<Listener>> {
    if !address.ip().is_loopback() {
        return Ok(None);
    }
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let word = |bytes: &[u8; 4]| format!("{:08X}", u32::from_ne_bytes(*bytes));
    let ip = String::from_iter(octets.as_chunks().0.iter().map(word));
    let port = format!(":{:04X}", address.port());
    // An IPv6 socket can have an IPv4 address as its last word.
    let is_ours = |host: &str| host.ends_with(&ip) || host.bytes().all(|digit| digit == b'0');
    let mut found = None;
    for table in TABLES {
        let file = match File::open(table) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
                ) =>
            {
                continue;
            }
            opened => opened?,
        };
        for line in BufReader::with_capacity(READ_BYTES, file).lines().skip(1) {
            let line = line?;
            let fields = Vec::from_iter(line.split_ascii_whitespace());
            let [_, local, _, LISTEN, _, _, _, _, _, inode, ..] = fields[..] else {
                break;
            };
            if let Some(host) = local.strip_suffix(&port).filter(|host| is_ours(host)) {
                found = inode.parse().ok().map(|inode| Listener {
                    inode,
                    has_all_addresses: !host.ends_with(&ip),
                });
                if found == preferred {
                    return Ok(found);
                }
            }
        }
    }
    Ok(found)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_new_listener_at_the_same_address_is_another_socket() {
        let first = TcpListener::bind("127.0.0.2:0").unwrap();
        let address = first.local_addr().unwrap();
        let socket = find(address, None).unwrap();
        assert!(!socket.unwrap().has_all_addresses);
        let _neighbour = TcpListener::bind(("127.0.0.3", address.port())).unwrap();
        assert_eq!(find(address, socket).unwrap(), socket);
        drop(first);
        assert_eq!(find(address, socket).unwrap(), None);
        let _second = TcpListener::bind(address).unwrap();
        assert!(
            find(address, socket)
                .unwrap()
                .is_some_and(|listener| Some(listener) != socket)
        );
    }
}
