//! The methods with which an application sends messages to other members. `peers/` sends them.

use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::RaftId;

use crate::node::ClusterKit;
use crate::peers::messenger::RpcError;

impl ClusterKit {
    /// Sends `message` to the member `to`, where the application has set an
    /// [`Answerer`](crate::options::Answerer) for `protocol`. Waits for the response, with the
    /// timeout `limit`.
    ///
    /// # Errors
    /// [`RpcError`], which says whether the message may have been delivered.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may have been delivered.
    #[doc(alias = "rpc", alias = "request")]
    pub async fn ask(
        &self,
        to: RaftId,
        protocol: &str,
        message: Bytes,
        limit: Duration,
    ) -> Result<Bytes, RpcError> {
        let response = self
            .inner
            .messenger
            .ask(to, protocol, &message, limit)
            .await?;
        self.inner
            .delays
            .count_bytes(message.len() + response.len());
        Ok(response)
    }
}
