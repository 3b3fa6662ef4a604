//! Lets the JSON routes make their calls as messages between members, where a proxy refuses the
//! connections of typed calls.

use std::sync::Weak;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use clusterkit::error::RpcError;
use clusterkit::id::RaftId;
use clusterkit::options::Answerer;
use clusterkit_base::net::BoxStream;
use clusterkit_http::calls::{CallRefusal, open_tunnel, run_tunnelled};
use futures_util::FutureExt as _;

use super::service::Service;
use crate::engine::Engine;

pub(crate) const PROTOCOL: &str = "clusterkit-calls";

/// The deadline of a JSON call.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn open(engine: &Weak<Engine>, to: RaftId) -> Option<BoxStream> {
    let engine = engine.upgrade()?;
    let node = engine.host().node().clone();
    let (stream, serving) = open_tunnel(Box::new(move |request| {
        let node = node.clone();
        async move {
            node.ask(to, PROTOCOL, request, TIMEOUT)
                .await
                .map_err(refusal)
        }
        .boxed()
    }));
    engine.host().tasks.spawn(serving);
    Some(stream)
}

fn refusal(error: RpcError) -> CallRefusal {
    let is_unsent = matches!(error, RpcError::NotDelivered(_));
    CallRefusal::new(if is_unsent { 503 } else { 504 }, error)
}

#[async_trait]
impl Answerer for Service {
    async fn answer(&self, _from: RaftId, request: Bytes) -> Result<Bytes, String> {
        let engine = self.engine().ok_or("the node is starting or has stopped")?;
        let service = self.clone();
        // The application's types must not be parsed on the threads of the node.
        let running = async move { run_tunnelled(&service, request).await };
        let reply = engine.host().tasks.run(running).await.flatten();
        Ok(reply.ok_or("the request is malformed, or the node has stopped")?)
    }
}
