//! Responds to the queries of other nodes, which `net::queries` defines, from the machine and the
//! feeds.

use std::sync::Weak;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::id::RaftId;
use clusterkit::options::Answerer;
use clusterkit_base::codec;

use crate::engine::Engine;
use crate::feed::Feeds;
use crate::host::STOPPED;
use crate::net::queries::{PROTOCOL, Query, QueryReply};

impl Engine {
    async fn handle_query(&self, query: Query) -> Option<QueryReply> {
        let machine = &self.machine;
        Some(match query {
            Query::State(name) => {
                QueryReply::State(machine.states[machine.index_of(&name).ok()?].is_used())
            }
            Query::Changes(name, wanted) => {
                let (found, has_more) = self.feeds.find_changes(machine.history(&name)?, &wanted);
                QueryReply::Changes(found, has_more)
            }
            Query::Version(name, seen) => {
                QueryReply::Version(Feeds::await_change(machine.history(&name)?, seen).await)
            }
            Query::Older(name, starts) => QueryReply::Older(machine.history(&name)?.older(starts)),
            Query::KeepBases(segments) => QueryReply::Kept(self.feeds.keep_bases(segments).await),
            Query::Base(key) => QueryReply::Base(machine.bases.chain(key)?),
            Query::Outcomes(partition, entry) => {
                let can_read = entry.is_some_and(|entry| machine.can_read(&entry));
                QueryReply::Outcomes(machine.halts.outcomes(partition), can_read)
            }
            Query::Write(partition, id) => QueryReply::Write(machine.ids.get(partition, id)?),
        })
    }
}

/// Receives the queries of other nodes.
pub(super) struct QueryHandler(pub(super) Weak<Engine>);

#[async_trait]
impl Answerer for QueryHandler {
    fn accepts_relayed(&self) -> bool {
        true
    }

    async fn answer(&self, _from: RaftId, message: Bytes) -> Result<Bytes, String> {
        let engine = self.0.upgrade().ok_or(STOPPED)?;
        let node = engine.host.started().await;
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
