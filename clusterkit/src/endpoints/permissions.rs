//! The access rules: which principal may send which request. The manual's page "Security" shows
//! them to operators.

use clusterkit_base::transport::RpcKind;
use clusterkit_core::security::{Permission, Principal};
use clusterkit_http::Method;
#[cfg(feature = "grpc")]
use clusterkit_http::grpc::method::Rpc;

use super::endpoint::Endpoint;

/// What a request requires of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requirement {
    Public,
    Client(Permission),
    /// A peer request.
    Node(RpcKind),
}

pub(super) const READ: Requirement = Requirement::Client(Permission::Read);

impl Requirement {
    pub(super) fn of(endpoint: &Endpoint, method: Method) -> Self {
        match endpoint {
            Endpoint::Health | Endpoint::Ready | Endpoint::Authority | Endpoint::Ui(_) => {
                Self::Public
            }
            Endpoint::Peer(kind) => Self::Node(*kind),
            // The notice carries the signature of the node that it is about.
            Endpoint::Death => Self::Public,
            // Custom data and the names of keys may hold secrets.
            Endpoint::Data(_) | Endpoint::DataList | Endpoint::LoadKeys => {
                Self::Client(Permission::Data)
            }
            Endpoint::Calls | Endpoint::Call(_) => Self::Client(Permission::Data),
            Endpoint::Tokens | Endpoint::Manifest | Endpoint::AllData | Endpoint::Snapshot(_) => {
                Self::Client(Permission::Operate)
            }
            #[cfg(feature = "grpc")]
            Endpoint::Grpc(rpc) => match rpc {
                Rpc::HealthCheck | Rpc::HealthWatch => Self::Public,
                Rpc::GetTopology | Rpc::Watch | Rpc::Locate | Rpc::GetStatus => READ,
                Rpc::Reflection | Rpc::ReflectionV1Alpha | Rpc::Unknown => READ,
                Rpc::GetData | Rpc::PutData | Rpc::DeleteData | Rpc::ListData => {
                    Self::Client(Permission::Data)
                }
                Rpc::Peer(kind) => Self::Node(*kind),
            },
            _ if endpoint.only_reads(method) => Self::Client(Permission::Read),
            _ => Self::Client(Permission::Operate),
        }
    }

    pub(super) fn allows(self, principal: Principal) -> bool {
        match self {
            Self::Public => true,
            Self::Client(needed) => match principal {
                Principal::Member(_) => true,
                Principal::Client(given, _) => given >= needed,
                Principal::Newer(_) | Principal::Former(_) | Principal::Joining(_) => false,
            },
            Self::Node(kind) => match principal {
                Principal::Member(_) => true,
                Principal::Newer(_) => kind == RpcKind::Identify || is_raft_rpc(kind),
                // The receiver decides which Raft messages it still needs from a removed member.
                // The responses to the other allowed requests tell the member that it was removed.
                // The member may not pull the Raft log, because it could otherwise keep following
                // the log forever.
                Principal::Former(_) => {
                    let allowed = [RpcKind::Identify, RpcKind::Heartbeat, RpcKind::Join];
                    allowed.contains(&kind) || is_raft_rpc(kind)
                }
                Principal::Joining(_) => matches!(
                    kind,
                    RpcKind::Identify | RpcKind::Join | RpcKind::Certificate
                ),
                Principal::Client(..) => false,
            },
        }
    }
}

/// Returns whether `kind` is a message of the Raft protocol itself.
const fn is_raft_rpc(kind: RpcKind) -> bool {
    matches!(
        kind,
        RpcKind::Append
            | RpcKind::Vote
            | RpcKind::PreVote
            | RpcKind::Snapshot
            | RpcKind::TransferLeader
    )
}
