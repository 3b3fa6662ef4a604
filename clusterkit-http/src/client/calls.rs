//! Opens upgraded connections: for typed calls (`crate::calls`), and for streams between nodes.

use std::time::Duration;

use clusterkit_base::clock;
use clusterkit_base::net::BoxStream;
use clusterkit_core::id::ClusterId;
use hyper_util::rt::TokioIo;
use tokio::time::timeout_at;

use super::connection::SendFailure;
use super::{HttpClient, HttpError, HttpRequest};
use crate::{calls, headers};

/// The maximum body size of a response that refuses the upgrade.
const REFUSAL_MAX_BYTES: usize = 64 << 10;

impl HttpClient {
    /// Opens a connection for typed calls to the node of `cluster` at `address`.
    ///
    /// # Errors
    /// The same errors as [`Self::json`].
    #[doc(hidden)] // for clusterkit-client
    pub async fn open_calls(
        &self,
        address: &str,
        cluster: ClusterId,
        within: Duration,
    ) -> Result<BoxStream, HttpError> {
        let request = HttpRequest::get(calls::PATH).header(headers::CLUSTER, cluster.to_string());
        self.upgrade(address, request, calls::PROTOCOL, within)
            .await
    }

    /// Sends `request` on a new connection, and upgrades that connection to `protocol`.
    pub(crate) async fn upgrade(
        &self,
        address: &str,
        request: HttpRequest,
        protocol: &str,
        within: Duration,
    ) -> Result<BoxStream, HttpError> {
        let request = request
            .header("connection", "upgrade")
            .header("upgrade", protocol);
        let deadline = clock::deadline(within);
        let mut connection = self.connect(address, request.expect(), deadline).await?;
        let upgrading = async {
            let head = match connection.begin(address, request.build(address)?).await {
                Ok(head) => head,
                Err(SendFailure::Failed(error)) => return Err(error),
                Err(SendFailure::Unsent(_)) => {
                    return Err(HttpError::unreachable(address, "the connection closed"));
                }
            };
            let status = head.status().as_u16();
            if status != 101 {
                let response = connection.finish(address, head, REFUSAL_MAX_BYTES).await?;
                return Err(match response.require_success(address) {
                    // A node's refusal has an error document. A proxy's 502 or 503 means that the
                    // node is unavailable, not that the proxy refuses upgrades.
                    Err(error) if error.problem().is_some() || status > 501 => error,
                    _ => HttpError::protocol(
                        address,
                        format!(
                            "a proxy refuses the upgrade to `{protocol}` with status {status}: \
                             let it pass upgrades or TCP, or use the JSON routes"
                        ),
                    ),
                });
            }
            let upgraded = connection
                .into_driver()
                .with(hyper::upgrade::on(head))
                .await;
            upgraded.map_err(|error| HttpError::unreachable(address, error))
        };
        let timed_out = |_| HttpError::unreachable(address, "the upgrade timed out");
        let upgraded = timeout_at(deadline, upgrading).await.map_err(timed_out)??;
        Ok(Box::new(TokioIo::new(upgraded)))
    }
}
