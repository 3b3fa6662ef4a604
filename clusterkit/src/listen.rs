//! Binds the ports of a node. `start.rs` serves them.

use bytes::Bytes;
use clusterkit_core::id::DiskId;
use clusterkit_core::member::IDENTIFY_LIMIT;
use clusterkit_core::member::joining::{Greeting, Peer};
use clusterkit_http::server::Server;
use clusterkit_http::transport::HttpTransport;
use clusterkit_raft::storage::Storage;
use clusterkit_raft::transport::{PeerAddress, RpcKind, Transport};

use crate::error::StartError;
use crate::messages::decode;
use crate::options::Settings;

/// Binds the port of the node. If a process on a copy of the data directory `disk` has the port, the error says so.
pub(crate) async fn bind(
    settings: &Settings,
    transport: &HttpTransport,
    storage: &dyn Storage,
    disk: Option<DiskId>,
) -> Result<Server, StartError> {
    let address = settings.listen.to_string();
    let source = match Server::bind_on(&*settings.environment.network, &address).await {
        Ok(server) => return Ok(server),
        Err(error) => Box::new(error),
    };
    let here = settings.listen.clone().or_loopback().to_string();
    Err(match who_has(transport, &here).await {
        Some(original) if Some(original.disk) == disk => copy_of(storage, &original),
        _ => StartError::Bind { address, source },
    })
}

/// Returns the node that answers at `address`, if there is one.
async fn who_has(transport: &HttpTransport, address: &str) -> Option<Peer> {
    let (peer, kind) = (PeerAddress::seed(address), RpcKind::Identify);
    let asked = transport.send(&peer, kind, Bytes::new());
    let answer = tokio::time::timeout(IDENTIFY_LIMIT, asked)
        .await
        .ok()?
        .ok()?;
    let greeting: Greeting = decode(kind, &answer).ok()?;
    Some(greeting.from)
}

pub(crate) fn copy_of(storage: &dyn Storage, original: &Peer) -> StartError {
    StartError::Copy {
        path: storage.location(),
        node: original.node.clone(),
        address: original.address.to_string(),
    }
}
