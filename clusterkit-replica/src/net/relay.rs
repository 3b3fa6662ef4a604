//! Sends requests to other members: directly, or through a third member while the link is broken.
//!
//! Two replicas that cannot reach each other may both be needed: for `min_in_sync`, or because only
//! one of them has an operation that a quorum acknowledged. The node finds the relay.
//!
//! The target trusts the relay about who the sender is. A member is trusted with the data anyway.

use std::time::Duration;

use bytes::Bytes;
use clusterkit::ClusterKit;
use clusterkit::error::RpcError;
use clusterkit::id::RaftId;
use clusterkit_base::codec;

use crate::host::Host;
use crate::net::envelope::{PROTOCOL, Request, Response};

/// How long a relay waits for the target.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends `request` to the member `to`. Fails as soon as a better route is found, and the caller
/// then repeats the request.
pub(super) async fn send(
    host: &Host,
    to: RaftId,
    request: &Request,
    timeout: Duration,
) -> Result<Response, String> {
    let request = encode(request)?;
    let sending = host.handle().on_route(to, |relay| async move {
        let (next, request) = match relay {
            Some(relay) => (
                relay,
                encode(&Request::Relay { to, request }).map_err(RpcError::NotDelivered)?,
            ),
            None => (to, request),
        };
        host.node().ask(next, PROTOCOL, request, timeout).await
    });
    let response = sending.await.map_err(|error| error.to_string())?;
    codec::decode_own(PROTOCOL, &response).map_err(|error| error.to_string())
}

/// Forwards the encoded `request` of the member `from` to `to`, and returns the encoded response.
pub(crate) async fn forward(
    node: &ClusterKit,
    from: RaftId,
    to: RaftId,
    request: Bytes,
) -> Result<Bytes, String> {
    let relayed = encode(&Request::Relayed { from, request })?;
    let response = node.ask(to, PROTOCOL, relayed, RELAY_TIMEOUT).await;
    response.map_err(|error| error.to_string())
}

fn encode(request: &Request) -> Result<Bytes, String> {
    let encoded = codec::encode(PROTOCOL, request);
    encoded.map(Bytes::from).map_err(|error| error.to_string())
}
