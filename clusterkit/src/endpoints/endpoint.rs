//! The paths of all endpoints, and the methods that each endpoint accepts.

use clusterkit_base::input;
use clusterkit_base::transport::RpcKind;
use clusterkit_core::id::{NodeId, PartitionId};
use clusterkit_core::pause::Work;
use clusterkit_http::Method;
use clusterkit_http::api::Problem;
#[cfg(feature = "grpc")]
use clusterkit_http::grpc::method::Rpc;
use clusterkit_http::transport::PEER_PATH;
use percent_encoding::percent_decode_str;

use super::dashboard::File;

/// An endpoint, with the values from its path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Endpoint {
    Health,
    HealthDetailed,
    Ready,
    Metrics,
    Cluster,
    Partitions,
    PartitionStats,
    PartitionKey,
    Nodes,
    Leader,
    ConsensusStats,
    Join,
    Topology,
    Watch,
    Events,
    Members,
    Locate,
    Node(NodeId),
    Drain(NodeId),
    Remove(NodeId),
    Handover(NodeId),
    RestartIntent(NodeId),
    Recovery,
    Rebalance,
    Explain,
    Plans,
    Load,
    LoadKeys,
    LoadPlan,
    Balancing,
    Move,
    Config,
    Pauses,
    Acknowledge,
    ResetTime,
    RestoreEpochs,
    BackupDone,
    Prestop,
    Settled,
    Status,
    MayStop,
    Operations,
    Operation(String),
    Pause(Work),
    DataList,
    Data(String),
    Calls,
    Call(String),
    Manifest,
    AllData,
    Snapshot(PartitionId),
    CheckSnapshot(PartitionId),
    Verify(PartitionId),
    Authority,
    RotateAuthority,
    Tokens,
    Token(String),
    Peer(RpcKind),
    Death,
    Ui(File),
    /// A gRPC method. [`Self::resolve`] does not find it, because the node may leave its path to
    /// the application.
    #[cfg(feature = "grpc")]
    Grpc(Rpc),
}

/// The endpoints without a value in their path. If an endpoint has several paths, the first one is
/// its name.
pub(super) static FIXED: &[(&str, Endpoint)] = &[
    ("/health", Endpoint::Health),
    ("/v1/live", Endpoint::Health),
    ("/health/detailed", Endpoint::HealthDetailed),
    ("/ready", Endpoint::Ready),
    ("/v1/ready", Endpoint::Ready),
    ("/v1/settled", Endpoint::Settled),
    ("/metrics", Endpoint::Metrics),
    ("/cluster", Endpoint::Cluster),
    ("/partitions", Endpoint::Partitions),
    ("/partitions/stats", Endpoint::PartitionStats),
    ("/partitions/key", Endpoint::PartitionKey),
    ("/nodes", Endpoint::Nodes),
    ("/consensus/leader", Endpoint::Leader),
    ("/consensus/stats", Endpoint::ConsensusStats),
    ("/join", Endpoint::Join),
    ("/v1/topology", Endpoint::Topology),
    ("/v1/watch", Endpoint::Watch),
    ("/v1/events", Endpoint::Events),
    ("/v1/recovery", Endpoint::Recovery),
    ("/v1/rebalance", Endpoint::Rebalance),
    ("/v1/explain", Endpoint::Explain),
    ("/v1/plans", Endpoint::Plans),
    ("/v1/load", Endpoint::Load),
    ("/v1/load/keys", Endpoint::LoadKeys),
    ("/v1/load/plan", Endpoint::LoadPlan),
    ("/v1/load/balancing", Endpoint::Balancing),
    ("/v1/move", Endpoint::Move),
    ("/v1/config", Endpoint::Config),
    ("/v1/operations", Endpoint::Operations),
    ("/v1/may-stop", Endpoint::MayStop),
    ("/v1/pauses", Endpoint::Pauses),
    ("/v1/backup/epochs", Endpoint::RestoreEpochs),
    ("/v1/backup/done", Endpoint::BackupDone),
    ("/v1/prestop", Endpoint::Prestop),
    ("/v1/reset-time", Endpoint::ResetTime),
    ("/v1/acknowledge", Endpoint::Acknowledge),
    ("/v1/authority", Endpoint::Authority),
    ("/v1/authority/rotate", Endpoint::RotateAuthority),
    ("/v1/tokens", Endpoint::Tokens),
    ("/v1/data", Endpoint::DataList),
    ("/v1/calls", Endpoint::Calls),
    ("/v1/backup", Endpoint::Manifest),
    ("/v1/backup/data", Endpoint::AllData),
    ("/v1/status", Endpoint::Status),
    ("/v1/nodes", Endpoint::Members),
    ("/v1/locate", Endpoint::Locate),
];

const READ: &[Method] = &[Method::Get, Method::Head];

type OfPartition = fn(PartitionId) -> Endpoint;

/// The paths that end with the number of a partition.
const OF_PARTITION: [(&str, OfPartition); 3] = [
    ("/v1/backup/partitions/", Endpoint::Snapshot),
    ("/v1/backup/checks/", Endpoint::CheckSnapshot),
    ("/v1/verify/", Endpoint::Verify),
];

impl Endpoint {
    /// Returns whether an operator can open the endpoint to plaintext callers: health, metrics, and
    /// what clients of the Go releases read.
    pub(super) const fn allows_plaintext(&self) -> bool {
        matches!(
            self,
            Self::HealthDetailed
                | Self::Metrics
                | Self::Cluster
                | Self::Partitions
                | Self::PartitionStats
                | Self::PartitionKey
                | Self::Nodes
                | Self::Leader
                | Self::ConsensusStats
        )
    }

    /// Returns whether a client's request with `method` leaves the cluster unchanged.
    pub(super) const fn only_reads(&self, method: Method) -> bool {
        match self {
            #[cfg(feature = "grpc")]
            Self::Grpc(rpc) => !matches!(rpc, Rpc::PutData | Rpc::DeleteData | Rpc::Peer(_)),
            _ => matches!(method, Method::Get | Method::Head),
        }
    }

    /// Returns the endpoint of `path`, `None` if there is none. Ignores a trailing slash, like the
    /// Go releases.
    ///
    /// # Errors
    /// A [`Problem`] if the path contains an invalid value, for example an invalid node id.
    pub(super) fn resolve(path: &str) -> Result<Option<Self>, Problem> {
        if let Some(kind) = path.strip_prefix(PEER_PATH) {
            let death = if kind == "death" {
                Some(Self::Death)
            } else {
                None
            };
            return Ok(RpcKind::parse(kind).map(Self::Peer).or(death));
        }
        if let Some(key) = path.strip_prefix("/v1/data/")
            && !key.is_empty()
        {
            return Ok(Some(Self::Data(decode("key", key)?)));
        }
        if let Some(name) = path.trim_end_matches('/').strip_prefix("/v1/calls/") {
            return Ok(Some(Self::Call(decode("name", name)?)));
        }
        if let Some(id) = path.strip_prefix("/v1/operations/")
            && !id.is_empty()
        {
            return Ok(Some(Self::Operation(decode("id", id)?)));
        }
        for (prefix, endpoint) in OF_PARTITION {
            if let Some(number) = path.strip_prefix(prefix)
                && !number.is_empty()
            {
                let parsed = number.trim_end_matches('/').parse();
                let parsed =
                    parsed.map_err(|_| Problem::invalid("partition", number, "a number"))?;
                return Ok(Some(endpoint(PartitionId(parsed))));
            }
        }
        if let Some(name) = path.strip_prefix("/v1/tokens/")
            && !name.is_empty()
        {
            return Ok(Some(Self::Token(decode("name", name)?)));
        }
        if let Some(work) = path
            .strip_prefix("/v1/pauses/")
            .map(|rest| rest.trim_end_matches('/'))
            && !work.is_empty()
        {
            return Ok(Some(Self::Pause(
                input::clean(&decode("work", work)?)
                    .to_ascii_lowercase()
                    .parse::<Work>()?,
            )));
        }
        if let Some(rest) = path.strip_prefix("/v1/nodes/")
            && !rest.is_empty()
        {
            let mut segments = rest.trim_end_matches('/').split('/');
            let id = segments.next().unwrap_or_default();
            let verb: fn(NodeId) -> Self = match (segments.next(), segments.next()) {
                (None, _) => Self::Node,
                (Some("drain"), None) => Self::Drain,
                (Some("remove"), None) => Self::Remove,
                (Some("handover"), None) => Self::Handover,
                (Some("restart-intent"), None) => Self::RestartIntent,
                _ => return Ok(None),
            };
            if id.is_empty() {
                return Ok(None);
            }
            return Ok(Some(verb(NodeId::new(decode("node_id", id)?.trim())?)));
        }
        let path = path.trim_end_matches('/');
        let fixed = FIXED.iter().find(|(fixed, _)| *fixed == path);
        let fixed = fixed.map(|(_, endpoint)| endpoint.clone());
        Ok(fixed.or_else(|| File::find(path).map(Self::Ui)))
    }

    /// Returns the path of the endpoint, for `GET /metrics`. Values in the path are replaced by
    /// their names.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Peer(kind) => kind.as_str(),
            Self::Death => "death",
            Self::Node(_) => "/v1/nodes/ID",
            Self::Drain(_) => "/v1/nodes/ID/drain",
            Self::Remove(_) => "/v1/nodes/ID/remove",
            Self::Handover(_) => "/v1/nodes/ID/handover",
            Self::RestartIntent(_) => "/v1/nodes/ID/restart-intent",
            Self::Operation(_) => "/v1/operations/ID",
            Self::Pause(_) => "/v1/pauses/WORK",
            Self::Data(_) => "/v1/data/KEY",
            Self::Call(_) => "/v1/calls/NAME",
            Self::Snapshot(_) => "/v1/backup/partitions/NUMBER",
            Self::CheckSnapshot(_) => "/v1/backup/checks/NUMBER",
            Self::Verify(_) => "/v1/verify/NUMBER",
            Self::Token(_) => "/v1/tokens/NAME",
            Self::Ui(_) => "/ui",
            #[cfg(feature = "grpc")]
            Self::Grpc(rpc) => rpc.name(),
            fixed => {
                let row = FIXED.iter().find(|(_, endpoint)| endpoint == fixed);
                row.map_or("none", |(path, _)| path)
            }
        }
    }

    /// Returns the methods that the endpoint accepts.
    pub(super) const fn allowed(&self) -> &'static [Method] {
        match self {
            Self::Health
            | Self::HealthDetailed
            | Self::Ready
            | Self::Metrics
            | Self::Cluster
            | Self::Partitions
            | Self::PartitionStats
            | Self::PartitionKey
            | Self::Nodes
            | Self::Leader
            | Self::ConsensusStats
            | Self::Topology
            | Self::Members
            | Self::Locate
            | Self::Events
            | Self::Explain
            | Self::Load
            | Self::LoadKeys
            | Self::LoadPlan
            | Self::Plans
            | Self::Pauses
            | Self::Settled
            | Self::Status
            | Self::Ui(_)
            | Self::MayStop
            | Self::Operations
            | Self::Authority
            | Self::Manifest
            | Self::AllData
            | Self::Calls
            | Self::DataList => READ,
            Self::Snapshot(_) => &[Method::Get, Method::Head, Method::Post, Method::Put],
            Self::Tokens => &[Method::Get, Method::Head, Method::Post],
            Self::Token(_) => &[Method::Delete],
            Self::Node(_) | Self::Config | Self::Balancing => {
                &[Method::Get, Method::Head, Method::Post]
            }
            Self::Watch => &[Method::Get],
            Self::Join
            | Self::Remove(_)
            | Self::Recovery
            | Self::Rebalance
            | Self::Move
            | Self::Acknowledge
            | Self::ResetTime
            | Self::BackupDone
            | Self::Prestop
            | Self::RestoreEpochs
            | Self::RotateAuthority
            | Self::CheckSnapshot(_)
            | Self::Verify(_)
            | Self::Call(_)
            | Self::Death
            | Self::Peer(_) => &[Method::Post],
            #[cfg(feature = "grpc")]
            Self::Grpc(_) => &[Method::Post],
            Self::Drain(_) | Self::Handover(_) | Self::RestartIntent(_) => {
                &[Method::Post, Method::Delete]
            }
            Self::Operation(_) => &[Method::Get, Method::Head, Method::Delete],
            Self::Pause(_) => &[Method::Put, Method::Post, Method::Delete],
            Self::Data(_) => &[Method::Get, Method::Head, Method::Put, Method::Delete],
        }
    }

    /// Returns the parameters that the endpoint accepts with `method`, or `None` if it ignores
    /// unknown parameters. The endpoints of the Go releases ignore them, except under their aliases
    /// below `/v1`.
    pub(super) const fn parameters(&self, method: Method) -> Option<&'static [&'static str]> {
        let deletes = matches!(method, Method::Delete);
        Some(match self {
            Self::Watch => &["after", "interval_ms", "wait_ms"],
            Self::Events => &["after", "last", "limit", "type"],
            Self::Locate => &["key", "partition"],
            Self::Drain(_) if !deletes => &["dry_run", "leave"],
            Self::Drain(_) => &["dry_run"],
            Self::Remove(_) => &["force"],
            Self::Handover(_) => &["dry_run", "force"],
            Self::RestartIntent(_) => &["dry_run", "force", "reserve", "ttl_ms"],
            Self::Rebalance => &["apply", "dry_run"],
            Self::Explain => &["key", "node", "partition"],
            Self::Node(_) | Self::Config | Self::Pause(_) | Self::Recovery => &["dry_run"],
            Self::MayStop => &["nodes"],
            Self::Prestop => &["size", "surplus"],
            Self::RestoreEpochs => &["above"],
            Self::Operations | Self::Load | Self::LoadKeys => &["limit"],
            Self::Move => &["dry_run", "from", "key", "partition", "to"],
            Self::DataList => &["after", "limit", "prefix"],
            Self::Data(_) => &["consistent"],
            Self::Call(_) => &["max_age_ms", "partition"],
            Self::CheckSnapshot(_) => &["offset", "transfer"],
            Self::Verify(_) => &["transfer"],
            Self::Snapshot(_) if matches!(method, Method::Put) => &["offset", "run", "transfer"],
            Self::Snapshot(_) if !self.only_reads(method) => &["offset", "transfer"],
            Self::Topology
            | Self::Calls
            | Self::Manifest
            | Self::AllData
            | Self::Snapshot(_)
            | Self::Members
            | Self::Plans
            | Self::LoadPlan
            | Self::Balancing
            | Self::Pauses
            | Self::ResetTime
            | Self::BackupDone
            | Self::Acknowledge
            | Self::Settled
            | Self::Status
            | Self::Operation(_)
            | Self::Authority
            | Self::RotateAuthority
            | Self::Tokens
            | Self::Token(_) => &[],
            Self::Health
            | Self::HealthDetailed
            | Self::Ready
            | Self::Metrics
            | Self::Cluster
            | Self::Partitions
            | Self::PartitionStats
            | Self::PartitionKey
            | Self::Nodes
            | Self::Leader
            | Self::ConsensusStats
            | Self::Join
            | Self::Peer(_)
            | Self::Death
            | Self::Ui(_) => return None,
            #[cfg(feature = "grpc")]
            Self::Grpc(_) => return None,
        })
    }

    /// Returns the parameters that an endpoint of the Go releases accepts under its alias below
    /// `/v1`.
    pub(super) const fn alias_parameters(&self) -> &'static [&'static str] {
        match self {
            Self::Ready => &["synced"],
            _ => &[],
        }
    }
}

fn decode(field: &str, segment: &str) -> Result<String, Problem> {
    percent_decode_str(segment)
        .decode_utf8()
        .map(String::from)
        .map_err(|_| Problem::invalid(field, segment, "UTF-8 when unescaped"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_resolve_to_endpoints_with_their_values() {
        let check = |path: &str, expected: Option<Endpoint>| {
            assert_eq!(Endpoint::resolve(path).unwrap(), expected, "{path}");
        };
        let id = |id: &str| NodeId::new(id).unwrap();
        check("/cluster", Some(Endpoint::Cluster));
        check("/cluster/", Some(Endpoint::Cluster));
        check("/", None);
        check("/clusters", None);
        check("/v1/nodes/a%2Fb", Some(Endpoint::Node(id("a/b"))));
        check("/v1/nodes/n/drain", Some(Endpoint::Drain(id("n"))));
        check("/v1/nodes/n/handover", Some(Endpoint::Handover(id("n"))));
        let restart = Endpoint::RestartIntent(id("n"));
        check("/v1/nodes/n/restart-intent", Some(restart));
        check("/v1/nodes/n/drain/x", None);
        check("/v1/nodes/", Some(Endpoint::Members));
        check("/v1/operations/", Some(Endpoint::Operations));
        check(
            "/v1/operations/drain-a%2Fb",
            Some(Endpoint::Operation("drain-a/b".into())),
        );
        check("/v1/pauses/", Some(Endpoint::Pauses));
        check("/v1/pauses/drain", Some(Endpoint::Pause(Work::Drain)));
        assert!(Endpoint::resolve("/v1/pauses/all").is_err());
        check("/v1/data", Some(Endpoint::DataList));
        check("/v1/data/", Some(Endpoint::DataList));
        check("/v1/data/a/b%20c", Some(Endpoint::Data("a/b c".into())));
        check("/peer/v1/vote", Some(Endpoint::Peer(RpcKind::Vote)));
        check("/peer/v1/nonsense", None);
        assert!(Endpoint::resolve("/v1/data/%ff").is_err());
        assert!(Endpoint::resolve("/v1/nodes/a%20b").is_err());
    }
}
