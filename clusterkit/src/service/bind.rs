//! Binds the ports of a node, and the inbox of a custom transport. `server.rs` serves them.

use std::error::Error;

use bytes::Bytes;
use clusterkit_base::storage::Storage;
use clusterkit_base::transport::{PeerAddress, RpcKind, Transport};
use clusterkit_core::config::ConfigError;
use clusterkit_core::id::DiskId;
use clusterkit_core::member::IDENTIFY_LIMIT;
use clusterkit_core::member::joining::{Greeting, Peer};
use clusterkit_core::text::describe;
use clusterkit_http::client::ClientLimits;
use clusterkit_http::server::Server;
use clusterkit_http::transport::{HttpTransport, PeerTransport, attach_inbox};

use crate::config::address::remote_seed;
use crate::config::options::{Protection, Settings};
use crate::error::StartError;
use crate::member::codec::decode;

/// Binds the port of the node. If the port is held by a process that runs on a copy of the data
/// directory `disk`, the error says so.
pub(crate) async fn bind(
    settings: &Settings,
    storage: &dyn Storage,
    disk: Option<DiskId>,
) -> Result<Server, StartError> {
    let address = settings.listen.to_string();
    let source = match Server::bind_on(&*settings.environment.network, &address).await {
        Ok(server) => return check_reachable(settings, &server).await.map(|()| server),
        Err(error) => Box::new(error),
    };
    let here = settings.listen.clone().or_loopback().to_string();
    Err(match identify_listener(settings, &here).await {
        Some(original) if Some(original.disk) == disk => {
            duplicate_directory_error(storage, &original)
        }
        _ => StartError::Bind { address, source },
    })
}

/// Refuses a host name that has bound `server` to the loopback interface, although seeds are on
/// other machines.
async fn check_reachable(settings: &Settings, server: &Server) -> Result<(), StartError> {
    let bound = server.local_addr().ip();
    let listen = &settings.listen;
    let is_forwarded = settings.advertise.is_some() || settings.peer_address.is_some();
    if !bound.is_loopback() || listen.is_loopback() || listen.is_wildcard() || is_forwarded {
        return Ok(());
    }
    let Some(seed) = remote_seed(&settings.seeds, &*settings.environment.network).await else {
        return Ok(());
    };
    let limit = format_args!(
        "an address that the seed {seed} can reach, but this name is the loopback address {bound} \
         here: set HTTP_ADDR=:{} and ADVERTISE_ADDR={listen}",
        listen.port
    );
    Err(StartError::Config(ConfigError::new(
        "HTTP_ADDR",
        listen,
        limit,
    )))
}

/// Lets `server` listen on the peer address too. An address that cannot be bound is no error: a
/// proxy or NAT may forward it to the node's port, and the leader checks that before it admits the
/// node.
pub(crate) async fn add_peer_port(server: Server, settings: &Settings, is_secured: bool) -> Server {
    let Some(peer) = &settings.peer_address else {
        return server;
    };
    let peer = peer.clone().on(&settings.listen.host);
    let own = server.local_addr();
    if peer.port == own.port() && (peer.host == settings.listen.host || own.ip().is_unspecified()) {
        return server;
    }
    let network = &*settings.environment.network;
    let may_be_public =
        is_secured || matches!(settings.protection, Protection::Guarded) || !network.is_public();
    match Server::bind_on(network, &peer.to_string()).await {
        Ok(second) if may_be_public || second.local_addr().ip().is_loopback() => {
            return server.merge(second);
        }
        Ok(_) => tracing::warn!(
            "not listening on raft_addr {peer}: other machines could reach it, and the node has \
             neither a token nor INSECURE_NETWORK; a proxy must forward it to {own}"
        ),
        Err(error) => {
            let cause = error.source().map_or_else(|| error.to_string(), describe);
            tracing::info!(
                "not listening on raft_addr {peer} ({cause}): a proxy or NAT must forward it to \
                 {own}"
            );
        }
    }
    server
}

/// Lets `server` also handle the requests that a custom transport receives for `address`.
pub(crate) async fn add_inbox(
    server: Server,
    transport: &PeerTransport,
    address: &str,
) -> Result<Server, StartError> {
    let PeerTransport::Custom(custom) = transport else {
        return Ok(server);
    };
    let failed = |source: Box<dyn Error + Send + Sync>| StartError::Bind {
        address: format!("{address} with the custom transport"),
        source,
    };
    let attached = attach_inbox(server).await;
    let (server, inbox) = attached.map_err(|error| failed(error.into()))?;
    let listening = custom.listen(address, inbox).await;
    listening.map_err(|error| failed(error.into()))?;
    Ok(server)
}

/// Returns the node that listens at `address`, if there is one. Every node serves HTTP on its port,
/// whatever its peer transport is.
async fn identify_listener(settings: &Settings, address: &str) -> Option<Peer> {
    let transport = HttpTransport::over(&settings.environment.network, &ClientLimits::default());
    let peer = PeerAddress::seed(address);
    let kind = RpcKind::Identify;
    let asked = transport.send(&peer, kind, Bytes::new());
    let answer = tokio::time::timeout(IDENTIFY_LIMIT, asked)
        .await
        .ok()?
        .ok()?;
    let greeting: Greeting = decode(kind, &answer).ok()?;
    Some(greeting.from)
}

pub(crate) fn duplicate_directory_error(storage: &dyn Storage, original: &Peer) -> StartError {
    StartError::Copy {
        path: storage.location(),
        node: original.node.clone(),
        address: original.address.to_string(),
    }
}
