//! [`Sender`]: the connections and the lanes of one client. `send` uses them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use clusterkit_base::net::BoxStream;
use clusterkit_core::id::{PartitionId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_http::client::HttpClient;

use super::connection::Connection;
use super::lanes::Lanes;
use crate::request_id::request_id;
use crate::shared::Shared;

/// Opens a connection to a node behind a proxy that refuses upgrades.
#[derive(Clone)]
pub(crate) struct Tunnels(pub(crate) Arc<dyn Fn(RaftId) -> Option<BoxStream> + Send + Sync>);

impl fmt::Debug for Tunnels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tunnels")
    }
}

/// What the typed calls of one client share.
#[derive(Debug)]
pub(crate) struct Sender {
    pub(crate) http: HttpClient,
    pub(super) tunnels: OnceLock<Tunnels>,
    shared: Arc<Shared>,
    attempt_timeout: Duration,
    pub(super) lanes: Lanes,
    connections: Mutex<BTreeMap<RaftId, Arc<Connection>>>,
}

impl Sender {
    pub(crate) fn new(http: HttpClient, shared: Arc<Shared>, attempt_timeout: Duration) -> Self {
        #[allow(clippy::cast_possible_truncation, reason = "all bits are random")]
        let client = request_id() as u64;
        Self {
            http,
            tunnels: OnceLock::new(),
            lanes: Lanes::new(client, shared.topology().partition_count()),
            shared,
            attempt_timeout,
            connections: Mutex::default(),
        }
    }

    fn connections(&self) -> MutexGuard<'_, BTreeMap<RaftId, Arc<Connection>>> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the connection to `node`, which may not be open yet.
    pub(super) fn connection(&self, node: &Arc<Node>) -> Arc<Connection> {
        let mut connections = self.connections();
        if let Some(known) = connections
            .get(&node.raft_id)
            .filter(|known| known.serves(node))
        {
            return Arc::clone(known);
        }
        connections.retain(|_, known| !known.is_closing());
        let opening = Connection::open(
            &self.http,
            self.tunnels.get().cloned(),
            &self.shared,
            Arc::clone(node),
            self.attempt_timeout,
        );
        let opening = Arc::new(opening);
        connections.insert(node.raft_id, Arc::clone(&opening));
        opening
    }

    pub(super) fn open_connection_to_primary(
        &self,
        partition: PartitionId,
    ) -> Option<Arc<Connection>> {
        let topology = self.shared.current();
        let primary = topology.primary(partition)?;
        let connection = Arc::clone(self.connections().get(&primary.raft_id)?);
        if connection.is_open() {
            Some(connection)
        } else {
            None
        }
    }
}
