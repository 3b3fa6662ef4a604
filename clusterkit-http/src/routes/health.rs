//! `GET /health`, `/ready` and `/health/detailed`: what probes and load balancers read.

use super::{ClusterApi, RouteResult, params};
use crate::api::compat::{DetailedHealthDocument, HealthDocument, ReadyDocument};
use crate::api::v1::{PausesDocument, UnhealthyDocument};
use crate::api::{go_duration, rfc3339};
use crate::server::{Request, Response};

pub(super) fn health() -> Response {
    Response::json(
        200,
        &HealthDocument {
            success: true,
            message: String::from("healthy"),
        },
    )
}

impl ClusterApi {
    pub(super) fn ready(&self, request: &Request) -> RouteResult {
        let synced = params::flag(request, "synced")?;
        let view = self.backend.control().map(|control| control.view());
        let unsynced = || {
            if synced {
                self.backend.unsynced_because()
            } else {
                None
            }
        };
        let message = self.backend.unready_because().or_else(unsynced);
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

    pub(super) fn health_detailed(&self) -> Response {
        let info = self.backend.info();
        let control = self.backend.control();
        let view = control.as_ref().map(|control| control.view());
        let stats = control.as_ref().map(|control| control.stats());
        let message = self.backend.unhealthy_because();
        let unhealthy = (view.as_ref()).map_or_default(|view| UnhealthyDocument::all(&view.state));
        Response::json(
            200,
            &DetailedHealthDocument {
                healthy: message.is_none(),
                node_id: info.id.to_string(),
                node_name: info.name.to_string(),
                is_leader: view.as_ref().is_some_and(|v| self.leadership(v).is_leader),
                node_count: view.as_ref().map_or(0, |v| v.state.nodes().len()),
                partition_count: view.as_ref().map_or(0, |v| v.state.partitions().len()),
                raft_state: stats.map_or_else(|| String::from("Joining"), |stats| stats.state),
                last_sync: rfc3339(info.last_sync),
                uptime: go_duration(info.uptime),
                paused: view
                    .as_ref()
                    .map_or_default(|view| PausesDocument::from(&*view.state).paused),
                unhealthy_nodes: unhealthy,
                message,
                cluster: view
                    .filter(|view| view.state.cluster().is_some())
                    .map(|view| self.backend.status(&view)),
            },
        )
    }
}
