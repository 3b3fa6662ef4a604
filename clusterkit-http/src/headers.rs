//! Names of the HTTP headers that ClusterKit defines.

/// The cluster id (32 hexadecimal digits) on every peer request of a member.
pub const CLUSTER: &str = "x-clusterkit-cluster";
/// The Raft id of the sending member on every peer request.
pub const FROM: &str = "x-clusterkit-from";
/// The Raft id of the member for which the request is meant.
pub const TO: &str = "x-clusterkit-to";
/// The versions of the peer wire format that the sender reads: `1`, or `1-3`.
pub const WIRE: &str = "x-clusterkit-wire";
/// The epoch of the topology that was used to create a response or to route a request.
pub const EPOCH: &str = "x-clusterkit-epoch";
/// The `code` of the error document, in the trailers of a failed gRPC call.
pub const CODE: &str = "x-clusterkit-code";
/// The revision of a value of custom data. `If-Match` compares it.
pub const REVISION: &str = "x-clusterkit-revision";
/// The name of the operator who requests a change, in a cluster without tokens. A secured cluster
/// uses the name of the token instead.
pub const OPERATOR: &str = "x-clusterkit-operator";
/// `1` on the response of a node that is not in contact with a quorum. Another node may know a
/// newer state.
pub const STALE: &str = "x-clusterkit-stale";
/// The id of the responding node.
pub const NODE: &str = "x-clusterkit-node";
/// The id of the node that forwarded a client's request.
pub const FORWARDED: &str = "x-clusterkit-forwarded";
/// Accompanies [`FORWARDED`]. No web page can send a header with the prefix `sec-`.
pub const FROM_NODE: &str = "sec-clusterkit-forwarded";
/// The escaped name of the token with which a client has sent a request for the application.
pub const CALLER: &str = "x-clusterkit-caller";
/// Asks the receiver of a forwarded request to forward it again, because the sender cannot reach
/// the owner.
pub const RELAY: &str = "x-clusterkit-relay";
/// The address of the owner of the key, on responses with status 421 and on redirects to the owner.
pub const OWNER: &str = "x-clusterkit-owner";
/// Marks the response to a request that no application handler has seen.
pub const UNSEEN: &str = "x-clusterkit-unseen";
/// On responses with status 429 or 503: `1` if the request had no effect. These statuses alone do
/// not show that, because a proxy can send them after it has delivered the request. A forwarding
/// node sets `0` on such a response if it lacks the header.
pub const NO_EFFECT: &str = "x-clusterkit-no-effect";
/// The request id of a write that must be applied only once.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";
