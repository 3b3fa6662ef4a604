//! Questions to another node that change nothing: about its states, its change feeds and the answers that it
//! remembers. Their encoding is pinned by golden files: see `protocol::formats`.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::{Answerer, PartitionId, RaftId};
use clusterkit_raft::codec;
use serde::{Deserialize, Serialize};

use crate::engine::{Engine, STOPPED};
use crate::feed::history::{Found, Wanted};
use crate::machine::ids::{IdHash, Remembered};

/// The name under which members exchange these messages. Builds below feature level 7 refuse it.
pub(crate) const PROTOCOL: &str = "replica-query-1";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Whether the node has the state with this name.
    State(String),
    /// The changes of the state with this name.
    Changes(String, Vec<Wanted>),
    /// The version of that state's history, once it differs from this one or a while has passed.
    Version(String, u64),
    /// The write with this request id.
    Write(PartitionId, IdHash),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    /// The node has the state. True: the cluster may have data of it.
    State(bool),
    /// What the partitions with news have, and whether there may be more.
    Changes(BTreeMap<PartitionId, Found>, bool),
    Version(u64),
    Write(Remembered),
    /// The node has no such state, feed or write.
    Missing,
}

impl Engine {
    /// Returns `None` if the member `to` has not responded.
    pub(crate) async fn query(
        &self,
        to: RaftId,
        query: &Query,
        timeout: Duration,
    ) -> Option<QueryReply> {
        let message = codec::encode(PROTOCOL, query).ok()?.into();
        let reply = self.running().ask(to, PROTOCOL, message, timeout).await;
        let reply = reply.inspect_err(|error| tracing::debug!(%to, %error, "a query has failed"));
        codec::decode_own(PROTOCOL, &reply.ok()?).ok()
    }

    async fn handle_query(&self, query: Query) -> Option<QueryReply> {
        let machine = &self.machine;
        Some(match query {
            Query::State(name) => {
                QueryReply::State(machine.states[machine.index_of(&name).ok()?].is_used())
            }
            Query::Changes(name, wanted) => {
                let (found, has_more) = self.find_changes(machine.history(&name)?, &wanted);
                QueryReply::Changes(found, has_more)
            }
            Query::Version(name, seen) => {
                QueryReply::Version(Self::await_change(machine.history(&name)?, seen).await)
            }
            Query::Write(partition, id) => QueryReply::Write(machine.ids.get(partition, id)?),
        })
    }
}

/// Receives the queries of other nodes.
pub(crate) struct QueryHandler(pub(crate) Weak<Engine>);

#[async_trait]
impl Answerer for QueryHandler {
    async fn answer(&self, _from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let engine = self.0.upgrade().ok_or(STOPPED)?;
        let node = engine.node().await;
        let query = codec::decode_own(PROTOCOL, &message).map_err(|error| error.to_string())?;
        let reply = tokio::select! {
            biased;
            reply = engine.handle_query(query) => reply.unwrap_or(QueryReply::Missing),
            () = node.left() => return Err(STOPPED.into()),
        };
        let encoded = codec::encode(PROTOCOL, &reply);
        encoded.map(Bytes::from).map_err(|error| error.to_string())
    }
}
