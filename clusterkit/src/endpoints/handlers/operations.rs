//! The endpoints about running operations and paused work.

use std::sync::Arc;

use clusterkit_base::input;
use clusterkit_core::adjust::Adjustment;
use clusterkit_core::id::NodeId;
use clusterkit_core::pause::Work;
use clusterkit_core::platform::DesiredSize;
use clusterkit_core::state::ClusterState;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    HeldDocument, MayStopDocument, OperationDocument, OperationsDocument, PauseRequest,
    PausesDocument, PrestopDocument, SettledDocument,
};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::server::{Request, Response};

use super::watch::NO_EPOCH;
use crate::endpoints::{ClusterApi, RouteResult, params};

/// Largest and default number of operations in one response.
const OPERATIONS_MAX: usize = 10_000;
const OPERATIONS_DEFAULT: usize = 200;

impl ClusterApi {
    /// `GET /v1/operations`.
    pub(crate) fn operations(&self, request: &Request) -> RouteResult {
        let range = 1..=OPERATIONS_MAX;
        let limit = params::number(request, "limit", OPERATIONS_DEFAULT, &range)?;
        let view = self.formed()?.view;
        let operations = self.node.operations();
        // Only the leader knows whether re-replication is suspended.
        let member = self.node.member.published.load();
        let protected = member.as_ref().and_then(|member| member.protected);
        let document = OperationsDocument::new(&view.state, &operations, protected, limit);
        Ok(Response::json(200, &document))
    }

    /// `GET` and `DELETE /v1/operations/{id}`.
    pub(crate) async fn operation(&self, request: &Request, id: &str) -> RouteResult {
        self.formed()?;
        let operations = self.node.operations();
        let Some(operation) = operations.iter().find(|operation| operation.id == id) else {
            return Err(not_running(id));
        };
        if request.method() != Method::Delete {
            return Ok(Response::json(200, &OperationDocument::from(operation)));
        }
        if !operation.cancellable {
            let message = format!("a {} cannot be cancelled", operation.kind);
            return Err(Problem::new(ProblemCode::Rejected, message));
        }
        let operator = self.operator(request)?;
        let applied = self.node.cancel(operation, operator.as_deref()).await?;
        if applied.refused.is_empty() {
            self.changed(&applied).await
        } else {
            Err(not_running(id))
        }
    }

    /// `GET /v1/may-stop?nodes=a,b`.
    pub(crate) async fn may_stop(&self, request: &Request) -> RouteResult {
        let given = request.query().text("nodes").unwrap_or_default();
        let nodes = node_ids("nodes", &given)?;
        let mut nodes: Vec<NodeId> = nodes.into_iter().map(|id| self.member_id(id)).collect();
        if let Ok(formed) = self.formed() {
            add_ids_with_commas(&mut nodes, &given, &formed.view.state);
        }
        if nodes.is_empty() {
            return Err(Problem::invalid(
                "nodes",
                "",
                "one or more ids, separated by commas",
            ));
        }
        self.formed()?;
        let result = self.node.planner.may_stop(&nodes).await?;
        Ok(Response::json(200, &MayStopDocument::new(nodes, result)))
    }

    /// `POST /v1/prestop?size=3&surplus=a,b`.
    pub(crate) async fn prestop(&self, request: &Request) -> RouteResult {
        let surplus = params::text(request, "surplus").unwrap_or_default();
        let desired = match params::text(request, "size") {
            Some(_) => Some(DesiredSize {
                nodes: params::number(request, "size", 0, &(0..=u32::MAX))?,
                surplus: node_ids("surplus", &surplus)?,
            }),
            None if surplus.is_empty() => None,
            None => {
                return Err(Problem::invalid(
                    "size",
                    "",
                    "given together with `surplus`",
                ));
            }
        };
        let waits_for = self.node.prestop.step(desired).await;
        let may_stop = waits_for.is_none();
        Ok(Response::json(
            200,
            &PrestopDocument {
                may_stop,
                waits_for,
            },
        ))
    }

    /// `GET /v1/settled`.
    pub(crate) fn settled(&self) -> Response {
        let epoch = self.node.served_control();
        let epoch = epoch.map_or(NO_EPOCH, |control| control.view().topology.epoch());
        let document = SettledDocument::new(self.node.unsettled(), epoch);
        Response::json(if document.settled { 200 } else { 503 }, &document)
    }

    /// `GET /v1/status`.
    pub(crate) fn status(&self) -> RouteResult {
        let view = self.formed()?.view;
        Ok(Response::json(200, &self.node.status_document(&view)))
    }

    /// `GET /v1/pauses`.
    pub(crate) async fn pauses(&self) -> RouteResult {
        let mut document = PausesDocument::from(&*self.formed()?.view.state);
        for pause in &mut document.paused {
            let resumed = Adjustment::Resume { work: pause.work };
            // If no node accepts data, there is no plan.
            let plan = self.preview(&resumed).await.ok();
            pause.held = plan.as_ref().map(HeldDocument::from);
        }
        Ok(Response::json(200, &document))
    }

    /// `PUT`, `POST` and `DELETE /v1/pauses/{work}`.
    pub(crate) async fn pause(&self, request: &Request, work: Work) -> RouteResult {
        self.formed()?;
        if request.method() == Method::Delete {
            return self.adjust(request, &Adjustment::Resume { work }).await;
        }
        let PauseRequest { reason } = if request.body().is_empty() {
            PauseRequest::default()
        } else {
            params::json(request)?
        };
        let reason = Arc::from(reason);
        self.adjust(request, &Adjustment::Pause { work, reason })
            .await
    }

    /// Applies an `adjustment` that does not refer to a specific node.
    pub(crate) async fn adjust_cluster(
        &self,
        request: &Request,
        adjustment: &Adjustment,
    ) -> RouteResult {
        self.formed()?;
        self.adjust(request, adjustment).await
    }
}

fn not_running(id: &str) -> Problem {
    let message = format!("no operation `{id}` is running");
    Problem::new(ProblemCode::UnknownOperation, message)
}

/// Parses `list`, the value of the parameter `name`.
fn node_ids(name: &str, list: &str) -> Result<Vec<NodeId>, Problem> {
    let ids = input::list(list).map_err(|limit| Problem::invalid(name, list, limit))?;
    Ok(ids.into_iter().map(NodeId::new).collect::<Result<_, _>>()?)
}

/// Finds the member ids that contain commas and occur in `list`, and adds them to `nodes` in place
/// of their comma-separated parts. A part stays if it is also a member's id, because it is safer to
/// assume that more nodes will stop.
fn add_ids_with_commas(nodes: &mut Vec<NodeId>, list: &str, state: &ClusterState) {
    let list = format!(",{list},");
    let ids = state.nodes().map(|node| &node.id);
    for id in ids.filter(|id| id.as_str().contains(',') && list.contains(&format!(",{id},"))) {
        let is_part = |node: &NodeId| {
            id.as_str()
                .split(',')
                .any(|part| *node == input::clean(part))
        };
        nodes.retain(|node| !is_part(node) || state.node_by_id(node.as_str()).is_some());
        nodes.push(id.clone());
    }
}
