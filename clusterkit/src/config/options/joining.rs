//! The addresses of a node, and how it finds its cluster.

use std::time::Duration;

use clusterkit_http::transport::PeerTransport;

use super::Options;

/// # Addresses and joining
impl Options {
    /// Adds a seed: the address of another node, or a host name that resolves to several nodes. All
    /// nodes may have the same list, in any order, and the list may include the node itself.
    ///
    /// The node asks its seeds for a cluster to join. If no seed knows a cluster, the nodes that
    /// have discovered each other agree on one node that bootstraps it, when all seeds have
    /// responded. With [`expect`](Self::expect), they agree as soon as more than half of the
    /// expected nodes are present. A node that is in no seed list never bootstraps a cluster; it
    /// only joins one.
    pub fn join(mut self, seed: impl Into<String>) -> Self {
        self.seeds.push(seed.into());
        self
    }

    /// Sets the number of nodes that the cluster starts with. By default, nodes bootstrap only when
    /// all seeds respond. With 1, a node ignores unreachable seeds after 3 s.
    ///
    /// With seeds, a cluster bootstraps only when more than half of these nodes agree, so a network
    /// partition cannot cause a split brain. A number that is smaller than the real number of
    /// starting nodes does not give this protection. Until enough nodes agree, a node waits without
    /// a timeout.
    ///
    /// A cluster also does not bootstrap while enough seeds are unreachable that they may have
    /// formed a cluster themselves, so list all these nodes as seeds. This rule does not protect an
    /// old cluster that has shrunk to half of `nodes` or fewer, if all of them are down. In that
    /// case, start new nodes with `bootstrap(false)`.
    ///
    /// The leader places the first data when `nodes` nodes have become active, so that no partition
    /// moves while the cluster forms. A node that was active and has been removed also counts.
    pub fn expect(mut self, nodes: usize) -> Self {
        self.expect = Some(nodes);
        self
    }

    /// Sets whether this node may bootstrap the cluster. Default: the nodes agree which one does,
    /// see [`join`](Self::join).
    ///
    /// With `false`, the node only joins a cluster. With `true`, it bootstraps one if its seeds
    /// know none: it does not wait for [`expect`](Self::expect), and waits at most 3 s for
    /// unreachable seeds. A data directory that belonged to a cluster never bootstraps another one.
    pub fn bootstrap(mut self, bootstrap: bool) -> Self {
        self.bootstrap = Some(bootstrap);
        self
    }

    /// Sets how long the node tries to join before its start fails. Default 30 s. With
    /// [`expect`](Self::expect) above 1, there is no timeout. If the host name on which the node
    /// listens does not resolve yet, the node waits equally long for that.
    pub fn join_timeout(mut self, limit: Duration) -> Self {
        self.join_timeout = limit;
        self
    }

    /// Sets the address that other nodes and clients use for this node, if it differs from the
    /// address that the node listens on.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets a separate address for requests from other nodes. The node listens there too if it can;
    /// otherwise a proxy or NAT must forward the address to this node's port. With `:port`, the
    /// host is taken from the address that the node announces.
    pub fn peer_address(mut self, address: impl Into<String>) -> Self {
        self.peer_address = Some(address.into());
        self
    }

    /// Sets how this node sends RPCs to other nodes: a [`PeerTransport`], or your own
    /// [`CustomTransport`](crate::transport::CustomTransport), which a secured node refuses.
    /// Default HTTP/1.1.
    pub fn peer_transport(mut self, transport: impl Into<PeerTransport>) -> Self {
        self.peer_transport = transport.into();
        self
    }

    /// Announces a service of the application on this node: its name, and `host:port` or `:port`.
    ///
    /// Other nodes and clients find the address with
    /// [`Node::service`](crate::cluster::Node::service). If the address means every interface
    /// (`:9080`, `0.0.0.0:9080`), they receive the host of this node's own address instead. Port 0
    /// is refused: bind the service first, then announce the port that it got.
    pub fn service(mut self, name: impl Into<String>, address: impl Into<String>) -> Self {
        self.services.insert(name.into(), address.into());
        self
    }

    /// Returns the host on which the node listens, for the application's other ports. Empty for
    /// every interface.
    #[must_use]
    pub fn host(&self) -> &str {
        let parts = self.address.rsplit_once(':');
        parts.map_or(&self.address, |(host, _)| host)
    }

    /// Sets the display name. Default: derived from the id (`node-7` becomes `Server-7`).
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the cluster's name. Default `clusterkit-cluster`.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.config.name = name.into();
        self.fixed.cluster_name = Some(self.config.name.clone());
        self
    }

    /// Sets whether the endpoints of the Go library return addresses in the form that its
    /// clients expect (`:8080`). Changes nothing else. Default false.
    pub fn legacy_addresses(mut self, legacy: bool) -> Self {
        self.legacy_addresses = legacy;
        self
    }
}
