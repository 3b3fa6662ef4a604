//! The gRPC methods of a node, and their paths. The crate `clusterkit` implements them.

use clusterkit_base::transport::RpcKind;

/// The path prefix of the methods of the service `Peer`.
pub(crate) const PEER_SERVICE: &str = "/clusterkit.v1.Peer/";

/// The full name of the service `Cluster`.
pub const CLUSTER_SERVICE: &str = "clusterkit.v1.Cluster";

/// The services for clients.
pub(crate) const CLIENT_SERVICES: [&str; 4] = [
    CLUSTER_SERVICE,
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// A gRPC method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(
    missing_docs,
    clippy::exhaustive_enums,
    reason = "the variants are the methods of the `.proto`"
)]
pub enum Rpc {
    GetTopology,
    Watch,
    Locate,
    GetStatus,
    GetData,
    PutData,
    DeleteData,
    ListData,
    HealthCheck,
    HealthWatch,
    Reflection,
    ReflectionV1Alpha,
    Peer(RpcKind),
    /// An unknown method of a service that the node serves.
    Unknown,
}

static CLIENT_METHODS: &[(&str, Rpc)] = &[
    ("/clusterkit.v1.Cluster/GetTopology", Rpc::GetTopology),
    ("/clusterkit.v1.Cluster/Watch", Rpc::Watch),
    ("/clusterkit.v1.Cluster/Locate", Rpc::Locate),
    ("/clusterkit.v1.Cluster/GetStatus", Rpc::GetStatus),
    ("/clusterkit.v1.Cluster/GetData", Rpc::GetData),
    ("/clusterkit.v1.Cluster/PutData", Rpc::PutData),
    ("/clusterkit.v1.Cluster/DeleteData", Rpc::DeleteData),
    ("/clusterkit.v1.Cluster/ListData", Rpc::ListData),
    ("/grpc.health.v1.Health/Check", Rpc::HealthCheck),
    ("/grpc.health.v1.Health/Watch", Rpc::HealthWatch),
    (
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        Rpc::Reflection,
    ),
    (
        "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        Rpc::ReflectionV1Alpha,
    ),
];

impl Rpc {
    /// Returns the method for `path`, or `None` if the node does not serve that method's service.
    /// If `serves_clients` is false, the node serves only `Peer`.
    pub fn resolve(path: &str, serves_clients: bool) -> Option<Self> {
        if let Some(name) = path.strip_prefix(PEER_SERVICE) {
            let mut kinds = RpcKind::ALL.iter().copied();
            let kind = kinds.find(|&kind| peer_method(kind).eq(name.chars()));
            return Some(kind.map_or(Self::Unknown, Self::Peer));
        }
        let (service, _) = path.strip_prefix('/')?.split_once('/')?;
        if !serves_clients || !CLIENT_SERVICES.contains(&service) {
            return None;
        }
        let found = CLIENT_METHODS.iter().find(|(known, _)| *known == path);
        Some(found.map_or(Self::Unknown, |(_, rpc)| *rpc))
    }

    /// Returns the `endpoint` label in metrics. A peer request has the same label on every
    /// transport.
    pub fn name(self) -> &'static str {
        if let Self::Peer(kind) = self {
            return kind.as_str();
        }
        let found = CLIENT_METHODS.iter().find(|(_, rpc)| *rpc == self);
        found.map_or("none", |(path, _)| path)
    }
}

/// Returns the path of the method of `Peer` for `kind`.
pub(crate) fn peer_path(kind: RpcKind) -> String {
    PEER_SERVICE.chars().chain(peer_method(kind)).collect()
}

/// Returns the name of the method of `Peer` for `kind`: `PreVote` for `pre-vote`.
fn peer_method(kind: RpcKind) -> impl Iterator<Item = char> {
    kind.as_str().split('-').flat_map(|word| {
        let mut letters = word.chars();
        let first = letters.next().map(|first| first.to_ascii_uppercase());
        first.into_iter().chain(letters)
    })
}
