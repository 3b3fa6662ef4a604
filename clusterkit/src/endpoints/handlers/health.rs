//! `GET /health`, `/ready` and `/health/detailed`: what probes and load balancers read.

use clusterkit_http::api::compat::{DetailedHealthDocument, HealthDocument, ReadyDocument};
use clusterkit_http::api::v1::{PausesDocument, UnhealthyDocument};
use clusterkit_http::api::{go_duration, rfc3339};
use clusterkit_http::server::{Request, Response};

use crate::endpoints::{ClusterApi, RouteResult, params};

impl ClusterApi {
    pub(crate) fn health() -> Response {
        Response::json(
            200,
            &HealthDocument {
                success: true,
                message: String::from("healthy"),
            },
        )
    }

    pub(crate) fn ready(&self, request: &Request) -> RouteResult {
        let synced = params::flag(request, "synced")?;
        let view = self.node.served_control().map(|control| control.view());
        let unsynced = || {
            if synced { self.node.unsynced() } else { None }
        };
        let message = self.node.unready_to_serve().or_else(unsynced);
        let state = view.as_ref().map(|view| &view.state);
        let document = ReadyDocument {
            ready: message.is_none(),
            message,
            nodes: state.map_or(0, |state| state.nodes().len()),
            partitions: state.map_or(0, |state| state.partitions().len()),
            valid_partitions: state.map_or(0, |state| {
                let with_primary = state.partitions().iter().filter(|p| p.primary.is_some());
                with_primary.count()
            }),
        };
        Ok(Response::json(
            if document.ready { 200 } else { 503 },
            &document,
        ))
    }

    pub(crate) fn health_detailed(&self) -> Response {
        let control = self.node.served_control();
        let view = control.as_ref().map(|control| control.view());
        let stats = control.as_ref().map(|control| control.stats());
        let message = self.node.unhealthy();
        let unhealthy = (view.as_ref()).map_or_default(|view| UnhealthyDocument::all(&view.state));
        Response::json(
            200,
            &DetailedHealthDocument {
                healthy: message.is_none(),
                node_id: self.node.local.spec.id.to_string(),
                node_name: self.node.local.spec.name.to_string(),
                is_leader: view.as_ref().is_some_and(|v| self.leadership(v).is_leader),
                node_count: view.as_ref().map_or(0, |v| v.state.nodes().len()),
                partition_count: view.as_ref().map_or(0, |v| v.state.partitions().len()),
                raft_state: stats.map_or_else(|| String::from("Joining"), |stats| stats.state),
                last_sync: rfc3339(self.node.last_sync()),
                uptime: go_duration(self.node.uptime()),
                paused: view
                    .as_ref()
                    .map_or_default(|view| PausesDocument::from(&*view.state).paused),
                unhealthy_nodes: unhealthy,
                message,
                cluster: view
                    .filter(|view| view.state.cluster().is_some())
                    .map(|view| self.node.status_document(&view)),
            },
        )
    }
}
