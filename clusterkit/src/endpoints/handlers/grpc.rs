//! The gRPC methods. Each converts its message and calls the code behind its HTTP endpoint.
//! `clusterkit_http::grpc` has the paths, the messages and the framing.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::command::Expected;
use clusterkit_core::config::DATA_VALUE_MAX_BYTES;
use clusterkit_core::id::{Epoch, LogIndex};
use clusterkit_http::api::v1::LocateDocument;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::grpc::method::{CLUSTER_SERVICE, Rpc};
use clusterkit_http::grpc::proto::locate_request::Target;
use clusterkit_http::grpc::{codec, proto, reflection, response};
use clusterkit_http::server::{Request, Response};
use clusterkit_http::transport;
use futures_util::stream;
use prost::Message;
use tokio::time::sleep;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::data::{PAGE_DEFAULT, PAGE_SIZES};
use super::placement::parse_partition;
use super::watch::Update;
use crate::endpoints::rendered::Encoding;
use crate::endpoints::{ClusterApi, HEALTH_WATCHERS_MAX, RouteResult, params};
use crate::node::inner::Inner;

/// How often a health watch checks the readiness of the node.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(250);

impl ClusterApi {
    pub(crate) async fn call(&self, request: &Request, rpc: Rpc) -> RouteResult {
        let content_type = request.header("content-type");
        if !codec::is_supported(content_type) {
            let given = content_type.unwrap_or_default();
            let invalid = Problem::invalid("content-type", given, codec::CONTENT_TYPE);
            return Err(Problem::new(
                ProblemCode::UnsupportedMediaType,
                invalid.message,
            ));
        }
        match rpc {
            Rpc::GetTopology => self.rpc_get_topology(decode(request)?),
            Rpc::Watch => self.rpc_watch(request, decode(request)?).await,
            Rpc::Locate => self.rpc_locate(decode(request)?),
            Rpc::GetStatus => {
                let proto::GetStatusRequest {} = decode(request)?;
                let status = self.node.status_document(&self.formed()?.view);
                Ok(unary(&proto::GetStatusResponse::from(status)))
            }
            Rpc::GetData => self.rpc_get_data(decode(request)?).await,
            Rpc::PutData => self.rpc_put_data(request, decode(request)?).await,
            Rpc::DeleteData => self.rpc_delete_data(request, decode(request)?).await,
            Rpc::ListData => self.rpc_list_data(&decode(request)?).await,
            Rpc::HealthCheck => self.rpc_health_check(&decode(request)?),
            Rpc::HealthWatch => self.rpc_health_watch(request, decode(request)?),
            Rpc::Reflection | Rpc::ReflectionV1Alpha => reflection::call(request, rpc).await,
            Rpc::Peer(kind) => transport::receive(&*self.peers, request, kind).await,
            Rpc::Unknown => {
                let message = format!("there is no method {}", request.path());
                Err(Problem::new(ProblemCode::NotFound, message))
            }
        }
    }

    fn rpc_get_topology(&self, message: proto::GetTopologyRequest) -> RouteResult {
        let view = self.formed()?.view;
        if view.topology.epoch() == Epoch(message.known_epoch) {
            return Ok(unary(&proto::GetTopologyResponse { topology: None }));
        }
        // A `WatchResponse` with a topology has the same encoding as a `GetTopologyResponse`.
        let shared = self.rendered.topology(Encoding::Grpc, &view.topology);
        Ok(response::unary(shared))
    }

    async fn rpc_watch(&self, request: &Request, message: proto::WatchRequest) -> RouteResult {
        let watch = self
            .open_watch(request, Epoch(message.after_epoch), Encoding::Grpc)
            .await?;
        let messages = stream::try_unfold(watch, |mut watch| async move {
            let message = match watch.next().await? {
                Update::Topology(message) | Update::Delta(message) => message,
                Update::KeepAlive => codec::encode(&proto::WatchResponse { update: None }),
            };
            Ok(Some((message, watch)))
        });
        Ok(response::streaming(messages, request.closing()))
    }

    fn rpc_locate(&self, message: proto::LocateRequest) -> RouteResult {
        let topology = &self.formed()?.view.topology;
        let partition = match message.target {
            Some(Target::Key(key)) => topology.partition(key.as_bytes()),
            Some(Target::KeyBytes(key)) => topology.partition(&key),
            Some(Target::Partition(number)) => parse_partition(&number.to_string(), topology)?,
            None => {
                return Err(Problem::invalid(
                    "target",
                    "",
                    "key, key_bytes or partition",
                ));
            }
        };
        let located = LocateDocument::new(topology, partition);
        Ok(unary(&proto::LocateResponse::from(located)))
    }

    async fn rpc_get_data(&self, message: proto::GetDataRequest) -> RouteResult {
        let entry = self.read_data(&message.key, message.consistent).await?;
        Ok(unary(&proto::GetDataResponse {
            value: Bytes::from_owner(entry.value),
            version: entry.version.value(),
        }))
    }

    async fn rpc_put_data(&self, request: &Request, put: proto::PutDataRequest) -> RouteResult {
        if put.value.len() > DATA_VALUE_MAX_BYTES {
            let size = put.value.len();
            let message = format!("value has {size} bytes, the limit is {DATA_VALUE_MAX_BYTES}");
            return Err(Problem::new(ProblemCode::BodyTooLarge, message));
        }
        let value = Arc::from(&put.value[..]);
        let expected = expected(put.expected_version);
        let written = self.write_data(request, put.key, Some(value), expected);
        let version = written.await?.index.value();
        Ok(unary(&proto::PutDataResponse { version }))
    }

    async fn rpc_delete_data(
        &self,
        request: &Request,
        message: proto::DeleteDataRequest,
    ) -> RouteResult {
        let expected = expected(message.expected_version);
        self.write_data(request, message.key, None, expected)
            .await?;
        Ok(unary(&proto::DeleteDataResponse {}))
    }

    async fn rpc_list_data(&self, message: &proto::ListDataRequest) -> RouteResult {
        let limit = match message.limit {
            0 => PAGE_DEFAULT,
            limit => params::within("limit", limit as usize, &PAGE_SIZES)?,
        };
        let page = self
            .list_data(&message.prefix, &message.after, limit)
            .await?;
        Ok(unary(&proto::ListDataResponse::from(page)))
    }

    fn rpc_health_check(&self, message: &HealthCheckRequest) -> RouteResult {
        match health(&self.node, &message.service) {
            ServingStatus::ServiceUnknown => {
                let limit = format!("empty or {CLUSTER_SERVICE}");
                let unknown = Problem::invalid("service", &message.service, limit);
                // The health protocol requires NOT_FOUND.
                Err(Problem::new(ProblemCode::UnknownKey, unknown.message))
            }
            status => Ok(response::unary(health_message(status))),
        }
    }

    fn rpc_health_watch(&self, request: &Request, message: HealthCheckRequest) -> RouteResult {
        let permit = Arc::clone(&self.health_watchers).try_acquire_owned();
        let permit = permit.map_err(|_| {
            let message = format!("the limit of {HEALTH_WATCHERS_MAX} health watches is reached");
            Problem::new(ProblemCode::TooMany, message)
        })?;
        let watch = (Arc::clone(&self.node), message.service, permit);
        let messages = stream::unfold((watch, None), |(watch, sent)| async move {
            loop {
                let (node, service, _) = &watch;
                let status = health(node, service);
                if sent != Some(status) {
                    return Some((Ok(health_message(status)), (watch, Some(status))));
                }
                sleep(HEALTH_POLL_INTERVAL).await;
            }
        });
        Ok(response::streaming(messages, request.closing()))
    }
}

fn decode<M: Message + Default>(request: &Request) -> Result<M, Problem> {
    codec::decode(request.body().clone())
}

fn unary(message: &impl Message) -> Response {
    response::unary(codec::encode(message))
}

const fn expected(version: Option<u64>) -> Expected {
    match version {
        None => Expected::Any,
        Some(0) => Expected::Absent,
        Some(version) => Expected::Version(LogIndex(version)),
    }
}

/// Returns the readiness of the node, like `GET /v1/ready`.
fn health(node: &Inner, service: &str) -> ServingStatus {
    match service {
        "" | CLUSTER_SERVICE if node.unready_to_serve().is_none() => ServingStatus::Serving,
        "" | CLUSTER_SERVICE => ServingStatus::NotServing,
        _ => ServingStatus::ServiceUnknown,
    }
}

fn health_message(status: ServingStatus) -> Bytes {
    let status = status.into();
    codec::encode(&HealthCheckResponse { status })
}
