//! A tonic client for the gRPC services of a node, for the unit tests and the integration tests
//! of `clusterkit`.

use std::time::Duration;

use clusterkit_base::net::{Destination, Expect, Network};
pub(crate) use clusterkit_http::grpc::proto;
use clusterkit_http::http2::Http2Connection;
use futures_util::{Stream, stream};
use prost::Message;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

const LIMIT: Duration = Duration::from_secs(30);

/// One connection. Methods are named by their path, except that the methods of `Cluster` are named
/// by their name alone.
pub(crate) struct GrpcClient {
    connection: Http2Connection,
    /// Sent with every call.
    pub(crate) metadata: Vec<(&'static str, String)>,
}

impl GrpcClient {
    pub(crate) async fn connect(network: &dyn Network, address: &str) -> Self {
        let (host, port) = address.rsplit_once(':').unwrap();
        let port = port.parse().unwrap();
        let expect = Expect::Any;
        let to = Destination { host, port, expect };
        Self {
            connection: Http2Connection::open(network, &to).await.unwrap(),
            metadata: Vec::new(),
        }
    }

    /// Makes a unary call.
    pub(crate) async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<R, Status> {
        let mut responses = self.open(method, request).await?;
        let response = next(&mut responses).await?.unwrap();
        assert!(next(&mut responses).await?.is_none());
        Ok(response)
    }

    /// Makes a call with a stream of responses.
    pub(crate) async fn open<R: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<Streaming<R>, Status> {
        self.exchange(method, stream::iter([request])).await
    }

    /// Makes a call with a stream in both directions.
    pub(crate) async fn exchange<R: Message + Default + 'static>(
        &self,
        method: &str,
        requests: impl Stream<Item: Message + 'static> + Send + 'static,
    ) -> Result<Streaming<R>, Status> {
        let path = if method.starts_with('/') {
            method.parse()
        } else {
            format!("/clusterkit.v1.Cluster/{method}").parse()
        };
        let mut request = Request::new(requests);
        for (name, value) in &self.metadata {
            request.metadata_mut().insert(*name, value.parse().unwrap());
        }
        let mut grpc = Grpc::new(self.connection.clone());
        let call = grpc.streaming(request, path.unwrap(), ProstCodec::default());
        Ok(timeout(LIMIT, call).await.unwrap()?.into_inner())
    }
}

/// Returns the next message of a stream, or its end.
pub(crate) async fn next<R>(responses: &mut Streaming<R>) -> Result<Option<R>, Status> {
    timeout(LIMIT, responses.message()).await.unwrap()
}
