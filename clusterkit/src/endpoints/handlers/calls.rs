//! The endpoints of typed calls: their list, the upgrade to their protocol, and their JSON routes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clusterkit_core::id::PartitionId;
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::calls::{CallService, JsonCall};
use clusterkit_http::headers;
use clusterkit_http::server::{Request, Response};

use crate::endpoints::{ClusterApi, RouteResult, params};

impl ClusterApi {
    /// Returns the service that runs the typed calls that `head` asks for.
    /// Fails if the node has none, or is not in the cluster of the caller.
    pub(crate) fn call_service(&self, head: &Request) -> Result<Arc<dyn CallService>, Problem> {
        let own = self.formed()?.view.topology.cluster();
        if let Some(wanted) = head.header(headers::CLUSTER)
            && wanted != own.to_string()
        {
            let message = format!("this node belongs to cluster {own}, not to {wanted}");
            return Err(Problem::new(ProblemCode::WrongCluster, message));
        }
        let missing = || Problem::new(ProblemCode::NotFound, "this node has no typed calls");
        let service = self
            .node
            .settings
            .answerers
            .calls
            .clone()
            .ok_or_else(missing)?;
        Ok(match self.caller_name(head) {
            Some(caller) => service.of_caller(caller.into()),
            None => service,
        })
    }

    /// `GET /v1/calls`, unless the server has upgraded the connection.
    pub(crate) fn list_calls(&self, request: &Request) -> RouteResult {
        let (commands, queries) = self.call_service(request)?.names();
        let document = serde_json::json!({ "commands": commands, "queries": queries });
        Ok(Response::json(200, &document))
    }

    /// `POST /v1/calls/{name}`.
    pub(crate) async fn call_json(&self, request: &Request, name: String) -> RouteResult {
        let service = self.call_service(request)?;
        let number = |name, max| {
            let is_given = request.query().text(name).is_some();
            let parsed = is_given.then(|| params::number(request, name, 0, &(0..=max)));
            parsed.transpose()
        };
        let count = self.formed()?.view.topology.partition_count();
        let request_id = request.header_bytes(headers::IDEMPOTENCY_KEY);
        let call = JsonCall {
            name,
            caller: None,
            input: Bytes::copy_from_slice(params::json_body(request)?),
            request_id: request_id.map(|id| String::from_utf8_lossy(id).into_owned()),
            partition: number("partition", count - 1)?.map(PartitionId),
            max_age: number("max_age_ms", u32::MAX)?.map(|ms| Duration::from_millis(ms.into())),
        };
        Ok(Response::json_bytes(200, service.call_json(call).await?))
    }
}
