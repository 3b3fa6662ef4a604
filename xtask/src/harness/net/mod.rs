//! [`Network`]: the network between the nodes of a cluster. Links can be cut in one or both
//! directions, and restored.
//!
//! There are two kinds with the same operations: a network namespace per node, if this machine
//! allows them, or a proxy in this process in front of every node. Cuts affect only messages
//! between nodes, and between a node and etcd. This process reaches every node all the time, like
//! an external client.

mod diag;
mod endpoint;
mod namespaces;
mod proxy;

use std::collections::BTreeMap;

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;

pub(super) use endpoint::Endpoint;
use namespaces::Namespaces;
use proxy::Proxies;

/// The name of etcd on the network, and the last byte of its address. The nodes get lower numbers.
const ETCD: &str = "etcd";
const ETCD_NUMBER: u8 = 253;

/// The kind of network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum NetworkArg {
    /// Namespaces if they are possible, otherwise proxies.
    Auto,
    /// A network namespace per node on one bridge. Needs root and `ip` (iproute2).
    Namespaces,
    /// A TCP proxy in this process in front of every node.
    Proxy,
}

impl NetworkArg {
    /// Returns the name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Namespaces => "namespaces",
            Self::Proxy => "proxy",
        }
    }
}

/// The network between nodes.
#[derive(Debug)]
pub struct Network {
    kind: Kind,
    endpoints: BTreeMap<String, Endpoint>,
    etcd: Option<Endpoint>,
}

#[derive(Debug)]
enum Kind {
    Namespaces(Namespaces),
    Proxy(Proxies),
}

impl Network {
    /// Returns a network without nodes.
    pub fn new(wanted: NetworkArg) -> anyhow::Result<Self> {
        // The proxy, too, needs netlink, `/proc` and further loopback addresses.
        ensure!(cfg!(target_os = "linux"), "cutting links needs Linux");
        let kind = match wanted {
            NetworkArg::Namespaces => Kind::Namespaces(Namespaces::new()?),
            NetworkArg::Proxy => Kind::Proxy(Proxies::new()),
            NetworkArg::Auto => match Namespaces::new() {
                Ok(namespaces) => Kind::Namespaces(namespaces),
                Err(_) => Kind::Proxy(Proxies::new()),
            },
        };
        Ok(Self {
            kind,
            endpoints: BTreeMap::new(),
            etcd: None,
        })
    }

    /// Returns a description of its kind.
    pub const fn about(&self) -> &'static str {
        match self.kind {
            Kind::Namespaces(_) => "a network namespace per node",
            Kind::Proxy(_) => "a proxy in front of every node",
        }
    }

    /// Adds `id` to the network.
    pub(super) fn add(&mut self, id: &str, ports: [u16; 2]) -> anyhow::Result<Endpoint> {
        let number = u8::try_from(self.endpoints.len() + 1).ok();
        let number = number.filter(|number| *number < ETCD_NUMBER);
        let number = number.context("at most 252 nodes fit on the network")?;
        let endpoint = match &mut self.kind {
            Kind::Namespaces(namespaces) => namespaces.add(number)?,
            Kind::Proxy(proxies) => proxies.add(id, number, &ports)?,
        };
        self.endpoints.insert(id.to_owned(), endpoint.clone());
        Ok(endpoint)
    }

    /// Adds etcd, whose members listen on these loopback `ports`.
    pub(super) fn add_etcd(&mut self, ports: &[u16]) -> anyhow::Result<()> {
        self.etcd = Some(match &mut self.kind {
            Kind::Namespaces(namespaces) => namespaces.add_server(ETCD, ETCD_NUMBER, ports)?,
            Kind::Proxy(proxies) => proxies.add(ETCD, ETCD_NUMBER, ports)?,
        });
        Ok(())
    }

    /// Returns the host at which the nodes reach etcd.
    pub(super) fn etcd_host(&self) -> Option<&str> {
        self.etcd.as_ref().map(|etcd| etcd.host.as_str())
    }

    /// Records that the process `pid` runs the node `id`.
    pub(super) fn runs_as(&self, id: &str, pid: u32) {
        if let Kind::Proxy(proxies) = &self.kind {
            proxies.runs_as(id, pid);
        }
    }

    fn endpoint(&self, id: &str) -> anyhow::Result<&Endpoint> {
        let endpoint = self.endpoints.get(id);
        endpoint.with_context(|| format!("{id} is not on the network"))
    }

    /// Drops all messages from `from` to `to`.
    pub fn cut(&self, from: &str, to: &str) -> anyhow::Result<()> {
        let source = self.endpoint(from)?;
        let target = self.endpoint(to)?;
        match &self.kind {
            Kind::Namespaces(_) => namespaces::cut(source, target),
            Kind::Proxy(proxies) => {
                proxies.cut(from, to);
                Ok(())
            }
        }
    }

    /// Drops all messages from `id` to the members of etcd.
    pub fn cut_from_etcd(&self, id: &str) -> anyhow::Result<()> {
        let etcd = self.etcd.as_ref().context("the cluster runs on Raft")?;
        match &self.kind {
            Kind::Namespaces(_) => namespaces::cut(self.endpoint(id)?, etcd),
            Kind::Proxy(proxies) => {
                // Without acknowledgements, TCP soon stops the other direction too.
                proxies.cut(id, ETCD);
                proxies.cut(ETCD, id);
                Ok(())
            }
        }
    }

    /// Drops all messages between `id` and the other nodes. It still reaches etcd.
    pub fn isolate(&self, id: &str) -> anyhow::Result<()> {
        self.cut_outbound(id)?;
        self.cut_inbound(id)
    }

    /// Drops all messages from `id` to the other nodes.
    pub fn cut_outbound(&self, id: &str) -> anyhow::Result<()> {
        let mut others = self.endpoints.keys().filter(|other| *other != id);
        others.try_for_each(|other| self.cut(id, other))
    }

    /// Drops all messages from the other nodes to `id`.
    pub fn cut_inbound(&self, id: &str) -> anyhow::Result<()> {
        let mut others = self.endpoints.keys().filter(|other| *other != id);
        others.try_for_each(|other| self.cut(other, id))
    }

    /// Lets `name` resolve to the addresses of all nodes, in processes that start from now on.
    pub fn name_all(&self, name: &str) -> anyhow::Result<()> {
        let endpoints: Vec<&Endpoint> = self.endpoints.values().collect();
        match &self.kind {
            Kind::Namespaces(_) => namespaces::name_all(name, &endpoints),
            Kind::Proxy(_) => bail!("one name for all nodes needs network namespaces"),
        }
    }

    /// Restores all links.
    pub fn heal(&self) -> anyhow::Result<()> {
        match &self.kind {
            Kind::Namespaces(_) => {
                let endpoints: Vec<&Endpoint> = self.endpoints.values().collect();
                namespaces::heal(&endpoints)
            }
            Kind::Proxy(proxies) => {
                proxies.heal();
                Ok(())
            }
        }
    }
}
