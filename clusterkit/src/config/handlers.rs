//! The application's handlers for messages (`node/messaging.rs`) and HTTP requests
//! (`service/tower.rs`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit_core::id::{Incarnation, RaftId};
use clusterkit_http::calls::CallService;
use clusterkit_http::server::Handler;
use clusterkit_http::stream::PeerStream;

use crate::config::snapshots::Snapshots;
use crate::rt::runtime::Runtimes;

/// Builds the handler for paths that are not the cluster's, once the node has its runtimes.
pub(crate) type Program = Arc<dyn Fn(&Runtimes) -> Arc<dyn Handler> + Send + Sync>;

/// Handles requests from the application on other members: see
/// [`Options::answer`](crate::Options::answer).
#[doc(alias = "RequestHandler")]
#[async_trait]
pub trait Answerer: Send + Sync + 'static {
    /// Returns the response to `message`, which the member `from` has sent.
    ///
    /// # Errors
    /// A description of the failure, which is returned to the sender.
    ///
    /// # Cancel safety
    /// The future is dropped when the sender stops waiting.
    async fn answer(&self, from: RaftId, message: Bytes) -> Result<Bytes, String>;

    /// Returns whether a message may come through a third member, which could forge its sender.
    #[doc(hidden)] // for clusterkit-replica and the agent
    fn accepts_relayed(&self) -> bool {
        false
    }
}

/// The stream with one process of another member: see `node/streams.rs`.
#[derive(Debug)]
pub struct MemberStream {
    /// The other member.
    pub peer: RaftId,
    pub(crate) incarnation: Incarnation,
    /// This end of the stream.
    pub messages: PeerStream,
}

/// The application's message handlers.
#[derive(Clone, Default)]
pub(crate) struct Answerers {
    by_protocol: BTreeMap<String, Arc<dyn Answerer>>,
    /// Handles the requests of backups for replicated partitions.
    pub(crate) snapshots: Option<Arc<dyn Snapshots>>,
    pub(crate) calls: Option<Arc<dyn CallService>>,
    /// Takes the streams that other members open.
    pub(crate) streams: Option<Arc<dyn Fn(MemberStream) + Send + Sync>>,
}

impl Answerers {
    pub(crate) fn set(&mut self, protocol: &str, answerer: Arc<dyn Answerer>) {
        self.by_protocol.insert(protocol.to_owned(), answerer);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_protocol.is_empty()
    }

    pub(crate) fn get(&self, protocol: &str) -> Option<&Arc<dyn Answerer>> {
        self.by_protocol.get(protocol)
    }
}

impl fmt::Debug for Answerers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.by_protocol.keys()).finish()
    }
}
