//! A network namespace per node, all on one bridge. A cut sends packets to a MAC address that no
//! node has.
//!
//! The bridge has its own namespace. In the machine's namespace, the firewall would drop messages
//! between nodes if Docker has configured that firewall.
//!
//! This needs no packet filter and no queueing discipline. A fixed neighbour entry in the sender's
//! namespace redirects the messages for one receiver, in one direction and without an error, like a
//! broken link. The names of the namespaces and links contain the process id of the harness, so
//! that the next harness can remove what a killed harness has left behind.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, bail};

use super::endpoint::Endpoint;
use super::proxy::Proxies;

/// Prefix of all names that the harness creates.
const PREFIX: &str = "ck";
/// First two bytes of the addresses. The range is reserved for tests of network devices (RFC 2544).
const SUBNET: &str = "198.18";
/// A MAC address that no node has.
const NOWHERE: &str = "02:00:00:00:00:fe";
const INTERFACE: &str = "eth0";
const BRIDGE: &str = "bridge";
/// Directory with the files that `ip netns exec` shows in place of the files in `/etc`.
const FILES: &str = "/etc/netns";

/// Number of the next network of this process.
static NEXT: AtomicU16 = AtomicU16::new(0);

/// A bridge with its namespaces. Dropping it removes all of them.
#[derive(Debug)]
pub(super) struct Namespaces {
    /// Prefix of the names in this network.
    name: String,
    third: u8,
    /// Each namespace with its link to the bridge.
    made: Vec<(String, String)>,
    /// The proxies that forward from the bridge to servers on the loopback interface of this
    /// machine.
    proxies: Proxies,
}

impl Namespaces {
    /// Creates the bridge and gives this process an address on it.
    pub(super) fn new() -> anyhow::Result<Self> {
        remove_orphans();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{PREFIX}{:x}n{number:x}", std::process::id());
        let network = Self {
            third: free_subnet()?,
            name,
            made: Vec::new(),
            proxies: Proxies::new(),
        };
        let switch = network.switch();
        let here = network.here();
        let address = format!("{}/24", network.address(254));
        ip(&["netns", "add", &switch])?;
        ip(&["-n", &switch, "link", "add", BRIDGE, "type", "bridge"])?;
        ip(&["-n", &switch, "link", "set", BRIDGE, "up"])?;
        ip(&[
            "link", "add", &here, "type", "veth", "peer", "name", &here, "netns", &switch,
        ])?;
        ip(&["-n", &switch, "link", "set", &here, "master", BRIDGE, "up"])?;
        ip(&["addr", "add", &address, "dev", &here])?;
        ip(&["link", "set", &here, "up"])?;
        Ok(network)
    }

    /// Returns the name of the namespace with the bridge.
    fn switch(&self) -> String {
        format!("{}s", self.name)
    }

    /// Returns the name of the link between this process and the bridge, which is the same at both
    /// ends.
    fn here(&self) -> String {
        format!("{}h", self.name)
    }

    fn address(&self, last: u8) -> String {
        format!("{SUBNET}.{}.{last}", self.third)
    }

    /// Makes loopback `ports` of this machine reachable at an address of their own, so that a cut
    /// can affect only them.
    pub(super) fn add_server(
        &mut self,
        id: &str,
        number: u8,
        ports: &[u16],
    ) -> anyhow::Result<Endpoint> {
        let host: Ipv4Addr = self.address(number).parse()?;
        ip(&["addr", "add", &format!("{host}/24"), "dev", &self.here()])?;
        self.proxies.listen(id, host, ports)?;
        Ok(Endpoint {
            host: host.to_string(),
            ..Endpoint::default()
        })
    }

    pub(super) fn add(&mut self, number: u8) -> anyhow::Result<Endpoint> {
        let namespace = format!("{}-{number}", self.name);
        let link = format!("{}v{number:x}", self.name);
        let host = self.address(number);
        let address = format!("{host}/24");
        ip(&["netns", "add", &namespace])?;
        self.made.push((namespace.clone(), link.clone()));
        let switch = self.switch();
        ip(&[
            "-n", &switch, "link", "add", &link, "type", "veth", "peer", "name", INTERFACE,
            "netns", &namespace,
        ])?;
        ip(&["-n", &switch, "link", "set", &link, "master", BRIDGE, "up"])?;
        ip(&["-n", &namespace, "addr", "add", &address, "dev", INTERFACE])?;
        ip(&["-n", &namespace, "link", "set", INTERFACE, "up"])?;
        ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        Ok(Endpoint {
            listen: host.clone(),
            host,
            namespace: Some(namespace),
        })
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // The links are deleted explicitly. The kernel would remove a link only when the last
        // socket of its namespace closes, a minute later.
        for (namespace, link) in &self.made {
            let _ = ip(&["-n", &self.switch(), "link", "del", link]);
            let _ = ip(&["netns", "del", namespace]);
            let _ = std::fs::remove_dir_all(files_of(namespace));
        }
        let _ = ip(&["link", "del", &self.here()]);
        let _ = ip(&["netns", "del", &self.switch()]);
    }
}

/// Drops all messages from `source` to `target`.
pub(super) fn cut(source: &Endpoint, target: &Endpoint) -> anyhow::Result<()> {
    let namespace = source.namespace.as_deref().unwrap_or_default();
    ip(&[
        "-n",
        namespace,
        "neigh",
        "replace",
        &target.host,
        "lladdr",
        NOWHERE,
        "dev",
        INTERFACE,
        "nud",
        "permanent",
    ])
}

/// Lets `name` resolve to the addresses of all `endpoints`, in processes that start there from now
/// on.
pub(super) fn name_all(name: &str, endpoints: &[&Endpoint]) -> anyhow::Result<()> {
    let mut hosts = String::from("127.0.0.1 localhost\n");
    for endpoint in endpoints {
        hosts.push_str(&format!("{} {name}\n", endpoint.host));
    }
    for endpoint in endpoints {
        let files = files_of(endpoint.namespace.as_deref().unwrap_or_default());
        let written = std::fs::create_dir_all(&files)
            .and_then(|()| std::fs::write(files.join("hosts"), &hosts));
        written.with_context(|| format!("cannot write to {}", files.display()))?;
    }
    Ok(())
}

fn files_of(namespace: &str) -> PathBuf {
    Path::new(FILES).join(namespace)
}

/// Removes every cut between `endpoints`.
pub(super) fn heal(endpoints: &[&Endpoint]) -> anyhow::Result<()> {
    for endpoint in endpoints {
        let namespace = endpoint.namespace.as_deref().unwrap_or_default();
        ip(&[
            "-n",
            namespace,
            "neigh",
            "flush",
            "dev",
            INTERFACE,
            "nud",
            "permanent",
        ])?;
    }
    Ok(())
}

fn ip(args: &[&str]) -> anyhow::Result<()> {
    output(args).map(drop)
}

fn output(args: &[&str]) -> anyhow::Result<String> {
    let done = Command::new("ip").args(args).output();
    let done = done.context("cannot run `ip`")?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        bail!("`ip {}`: {}", args.join(" "), said.trim());
    }
    Ok(String::from_utf8_lossy_owned(done.stdout))
}

/// Returns the third byte of a subnet that this machine does not use.
fn free_subnet() -> anyhow::Result<u8> {
    let taken = output(&["-4", "-o", "addr"])?;
    let first = u8::try_from(std::process::id() % 256).unwrap_or_default();
    let mut thirds = (0..=255_u8).map(|offset| first.wrapping_add(offset));
    thirds
        .find(|third| !taken.contains(&format!(" {SUBNET}.{third}.")))
        .with_context(|| format!("every subnet of {SUBNET}.0.0/16 is in use"))
}

/// Removes the namespaces, files and links that killed harnesses have left behind.
fn remove_orphans() {
    for line in output(&["netns", "list"]).unwrap_or_default().lines() {
        let name = line.split(' ').next().unwrap_or_default();
        if is_orphaned(name) {
            let _ = ip(&["netns", "del", name]);
        }
    }
    for entry in std::fs::read_dir(FILES).into_iter().flatten().flatten() {
        if is_orphaned(&entry.file_name().to_string_lossy()) {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
    for line in output(&["-o", "link"]).unwrap_or_default().lines() {
        let name = line.split([' ', '@']).nth(1).unwrap_or_default();
        let name = name.trim_end_matches(':');
        if is_orphaned(name) {
            let _ = ip(&["link", "del", name]);
        }
    }
}

/// Returns true if `name` was created by a harness whose process has ended.
fn is_orphaned(name: &str) -> bool {
    let owner = name
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.split_once('n'))
        .and_then(|(pid, _)| u32::from_str_radix(pid, 16).ok());
    owner.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_dead_processes_are_removed() {
        let own = format!("{PREFIX}{:x}n0-1", std::process::id());
        assert!(!is_orphaned(&own));
        // This number is larger than any process id of Linux.
        assert!(is_orphaned("ck7fffffffn0-1"));
        for foreign in ["eth0", "lo", "docker0", "ckn1", "ckxyzn1"] {
            assert!(!is_orphaned(foreign), "{foreign}");
        }
    }

    #[test]
    fn names_fit_into_an_interface_name() {
        let longest = format!("{PREFIX}{:x}n{:x}v{:x}", 4_194_304, 255, 253);
        assert!(longest.len() <= 15, "{longest}");
    }

    #[test]
    fn a_dropped_network_is_removed() {
        // If namespaces are not possible, the error must name the failed command.
        let mut network = match Namespaces::new() {
            Ok(network) => network,
            Err(error) => return assert!(format!("{error:#}").contains("ip"), "{error:#}"),
        };
        let endpoint = network.add(1).unwrap();
        let namespace = endpoint.namespace.unwrap();
        let switch = network.switch();
        let here = network.here();
        let there = |what: &[&str], name: &str| output(what).unwrap().contains(name);
        assert!(there(&["netns", "list"], &namespace) && there(&["netns", "list"], &switch));
        assert!(there(&["-o", "link"], &here));
        drop(network);
        assert!(!there(&["netns", "list"], &namespace) && !there(&["netns", "list"], &switch));
        assert!(!there(&["-o", "link"], &here));
    }
}
