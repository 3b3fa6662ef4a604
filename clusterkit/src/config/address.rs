//! Addresses: parsing them, and choosing the one that a node announces.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use clusterkit_base::input;
use clusterkit_base::net::Network;
use clusterkit_core::config::ConfigError;

/// `host:port`. An empty host means every interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostPort {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl HostPort {
    /// Parses `text`, the value of `field`. It may be a URL.
    pub(crate) fn parse(field: &str, text: &str) -> Result<Self, ConfigError> {
        let refused = || ConfigError::new(field, text, "host:port, or :port for every interface");
        let bare = input::address(text);
        let (host, port) = bare.rsplit_once(':').ok_or_else(refused)?;
        let port = port.parse().map_err(|_| refused())?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']').ok_or_else(refused)?,
            None if host.contains(':') => return Err(refused()),
            None => host,
        };
        if host.contains(|c: char| !c.is_ascii_graphic() || "/,;@\"'".contains(c)) {
            return Err(refused());
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }

    /// Parses `text` as an address that other nodes will use. Refuses port 0, because the other
    /// nodes would not know the real port.
    pub(crate) fn parse_fixed(field: &str, text: &str) -> Result<Self, ConfigError> {
        let address = Self::parse(field, text)?;
        if address.port == 0 {
            let limit = "host:port or :port, with a port above 0";
            return Err(ConfigError::new(field, text, limit));
        }
        Ok(address)
    }

    /// Returns whether the address names one host and one port.
    pub(crate) fn is_reachable(&self) -> bool {
        !self.is_wildcard() && self.port != 0
    }

    pub(crate) fn is_wildcard(&self) -> bool {
        self.host.is_empty()
            || self
                .host
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_unspecified())
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.host == "localhost" || self.host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Returns the address with `host` in place of "every interface". Each node that reads such a
    /// wildcard would take it to mean a different machine.
    pub(crate) fn on(self, host: &str) -> Self {
        if self.is_wildcard() {
            Self {
                host: host.to_owned(),
                port: self.port,
            }
        } else {
            self
        }
    }

    /// Returns the address with the loopback address in place of "every interface".
    pub(crate) fn or_loopback(self) -> Self {
        self.on(&Ipv4Addr::LOCALHOST.to_string())
    }
}

/// Returns the address that a node announces when it is bound to `listen`.
///
/// If `listen` means every interface, the result depends on the seeds. If all seeds are loopback
/// addresses, it is the loopback address. Otherwise it is the address of the interface that leads
/// to the first seed that is not reached over loopback (Debian maps a machine's own name to
/// 127.0.1.1). Without such a seed, it is the address of the interface of the default route.
pub(crate) fn advertised(listen: &HostPort, seeds: &[HostPort], network: &dyn Network) -> HostPort {
    if !listen.is_wildcard() {
        return listen.clone();
    }
    let local = !seeds.is_empty() && seeds.iter().all(HostPort::is_loopback);
    // Only a default route leads to the addresses reserved for documentation (RFC 5737, RFC 3849).
    let targets = seeds
        .iter()
        .map(|seed| (seed.host.as_str(), seed.port))
        .chain([("192.0.2.1", 9), ("2001:db8::1", 9)]);
    let is_ipv4_only = listen.host.parse::<Ipv4Addr>().is_ok();
    let routed = targets
        .filter(|_| !local)
        .filter_map(|(host, port)| network.address_toward(host, port))
        .find(|ip| !ip.is_loopback() && (ip.is_ipv4() || !is_ipv4_only));
    let ip = routed.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST));
    HostPort {
        host: ip.to_string(),
        port: listen.port,
    }
}

/// Returns a seed on another machine, if there is one. Such a seed cannot reach a loopback address
/// of this machine.
pub(crate) async fn remote_seed<'a>(
    seeds: &'a [HostPort],
    network: &dyn Network,
) -> Option<&'a HostPort> {
    for seed in seeds.iter().filter(|seed| !seed.is_loopback()) {
        let is_remote = |ip: &IpAddr| {
            let own = network.address_toward(&ip.to_string(), seed.port);
            own.is_some_and(|own| own != *ip && !own.is_loopback())
        };
        let found = network.resolve(&seed.host).await.unwrap_or_default();
        if found.iter().any(is_remote) {
            return Some(seed);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use clusterkit_base::net::TcpNetwork;

    use super::*;

    fn parse(text: &str) -> HostPort {
        HostPort::parse("field", text).unwrap()
    }

    fn advertised(listen: &HostPort, seeds: &[HostPort]) -> HostPort {
        super::advertised(listen, seeds, &TcpNetwork::default())
    }

    #[test]
    fn addresses_are_host_and_port() {
        assert_eq!(parse("[::1]:80").to_string(), "[::1]:80");
        assert_eq!(parse(":80").host, "");
        for bad in [
            "",
            "host",
            "host:",
            "host:70000",
            "::1:80",
            "http://a",
            "ftp://a:1",
            "a;b:1",
            "a b:1",
        ] {
            assert!(HostPort::parse("field", bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn every_interface_is_announced_as_one_host() {
        for every in [":90", "0.0.0.0:90", "[::]:90"] {
            assert_eq!(parse(every).on("10.0.0.7").to_string(), "10.0.0.7:90");
            assert_eq!(parse(every).on("fd00::7").to_string(), "[fd00::7]:90");
        }
        assert_eq!(parse("kv.local:90").on("10.0.0.7"), parse("kv.local:90"));
    }

    #[test]
    fn a_bare_port_is_announced_as_loopback_only_among_loopback_seeds() {
        let seeds = [parse("127.0.0.1:1"), parse("localhost:2")];
        assert_eq!(
            advertised(&parse(":80"), &seeds).to_string(),
            "127.0.0.1:80"
        );
        assert_eq!(
            advertised(&parse("10.1.2.3:80"), &seeds).to_string(),
            "10.1.2.3:80"
        );
    }
}
