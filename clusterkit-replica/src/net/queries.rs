//! Queries to another node that change no replica: about its states, its change feeds and the
//! answers that it remembers. Their encoding is pinned by golden files: see `protocol::formats`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit::id::{PartitionId, RaftId};
use clusterkit_base::codec;
use serde::{Deserialize, Serialize};

use crate::machine::bases::{BaseKey, Segment};
use crate::machine::halts::Outcomes;
use crate::machine::history::{Found, Slice, Wanted};
use crate::machine::ids::{IdHash, Remembered};
use crate::net::Peers;
use crate::position::Position;

/// The name under which members exchange these messages.
pub(crate) const PROTOCOL: &str = "replica-query-1";

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    /// Whether the node has the state with this name.
    State(String),
    /// The changes of the state with this name.
    Changes(String, Vec<Wanted>),
    /// The version of the named state's history, once it differs from the given version or a
    /// timeout has expired.
    Version(String, u64),
    /// The write with this request id.
    Write(PartitionId, IdHash),
    /// The outcomes of this partition's entries, and whether the node can read the given entry.
    Outcomes(PartitionId, Option<Bytes>),
    /// The changes of the state with this name up to these positions.
    Older(String, BTreeMap<PartitionId, Position>),
    /// Keep these bases of bookmarks.
    KeepBases(Vec<Arc<Segment>>),
    /// The chain of this base.
    Base(BaseKey),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum QueryReply {
    /// The node has the state. The flag tells whether the cluster may have data of that state.
    State(bool),
    /// The result for each partition that has something to report, and whether there may be more.
    Changes(BTreeMap<PartitionId, Found>, bool),
    Version(u64),
    Write(Remembered),
    /// The node has no such state, feed, write or base.
    Missing,
    Outcomes(Outcomes, bool),
    Older(Vec<(PartitionId, Slice)>),
    /// Whether the node has the whole chain of the last segment.
    Kept(bool),
    Base(Vec<Arc<Segment>>),
}

impl Peers {
    /// Returns `None` if the member `to` has not responded.
    pub(crate) async fn query(
        &self,
        to: RaftId,
        query: &Query,
        timeout: Duration,
    ) -> Option<QueryReply> {
        let message = codec::encode(PROTOCOL, query).ok()?.into();
        let reply = self
            .host
            .node()
            .ask_or_relay(to, PROTOCOL, message, timeout)
            .await;
        let reply = reply.inspect_err(|error| tracing::debug!(%to, %error, "a query has failed"));
        codec::decode_own(PROTOCOL, &reply.ok()?).ok()
    }
}
