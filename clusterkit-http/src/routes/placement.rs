//! The endpoints about placement: rebalance and its preview, explanations, and changes of weight,
//! zone and configuration.
//!
//! `clusterkit_core::explain` finds the reasons. This module only reads requests and writes
//! responses.

use std::sync::Arc;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::explain::PreviewId;
use clusterkit_core::id::{LogIndex, NodeId, PartitionId};
use clusterkit_core::topology::Topology;

use super::{ClusterApi, RouteResult, params};
use crate::Method;
use crate::api::Problem;
use crate::api::load::StepDocument;
use crate::api::v1::{ConfigDocument, LocateDocument, NodeChangeDocument, SettingsChangeDocument};
use crate::server::{Request, Response};

impl ClusterApi {
    pub(super) async fn rebalance(&self, request: &Request) -> RouteResult {
        let dry_run = params::flag(request, "dry_run")?;
        let control = self.formed()?.control;
        let operator = self.operator(request)?;
        let operator = operator.as_deref();
        let document = match params::text(request, "apply") {
            Some(_) if dry_run => {
                let limit = "left out where `apply` is given";
                return Err(Problem::invalid("dry_run", true, limit));
            }
            Some(id) => {
                let id: PreviewId = id
                    .parse()
                    .map_err(|_| Problem::invalid("apply", &id, "the `id` of a dry run"))?;
                self.backend.apply_rebalance(id, operator).await?
            }
            None => self.backend.rebalance(dry_run, operator).await?,
        };
        if let Some(plan) = document.plan {
            self.wait_applied(&*control, LogIndex(plan.0)).await;
        }
        Ok(Response::json(200, &document))
    }

    pub(super) async fn explain(&self, request: &Request) -> RouteResult {
        let view = self.formed()?.view;
        let partition = requested_partition(request, &view.topology)?;
        let node = match params::text(request, "node") {
            None => None,
            Some(text) => {
                let id = NodeId::new(&text).map(|id| self.member_id(id));
                let known = id.ok().and_then(|id| view.topology.node(id.as_str()));
                let known = known.ok_or_else(|| {
                    Problem::invalid("node", &text, "the id of a member, see /v1/topology")
                })?;
                Some(known.id.clone())
            }
        };
        let mut document = self.backend.explain(partition, node.as_ref()).await?;
        let member = node.and_then(|id| Some(view.state.node_by_id(id.as_str())?.raft_id));
        let taken = view.state.load_steps().find(|taken| {
            let step = taken.step;
            partition.is_none_or(|wanted| wanted == step.partition)
                && member.is_none_or(|wanted| wanted == step.from || wanted == step.to)
        });
        document.last_step = taken.map(|step| StepDocument::of_taken(&view.state, step));
        if let Some(StepDocument {
            at: Some(at), text, ..
        }) = &document.last_step
        {
            document.text +=
                &format!("\nThe last step that affected it was taken at {at}:\n{text}");
        }
        Ok(Response::json(200, &document))
    }

    /// `GET /v1/locate?key=`.
    pub(super) fn locate(&self, request: &Request) -> RouteResult {
        let view = self.formed()?.view;
        let partition = requested_partition(request, &view.topology)?;
        let partition = partition.ok_or_else(|| Problem::invalid("key", "", "given"))?;
        let document = LocateDocument::new(&view.topology, partition);
        Ok(Response::json(200, &document))
    }

    pub(super) async fn plans(&self) -> RouteResult {
        self.formed()?;
        let document = self.backend.plans().await?;
        Ok(Response::json(200, &document))
    }

    /// `POST /v1/nodes/{id}` with `{"weight","zone"}`.
    pub(super) async fn change_node(&self, request: &Request, id: &NodeId) -> RouteResult {
        let change: NodeChangeDocument = params::json(request)?;
        if change == NodeChangeDocument::default() {
            return Err(Problem::invalid("body", "{}", "weight, zone or both"));
        }
        self.known(id)?;
        let zone = change
            .zone
            .as_deref()
            .map(|zone| params::name("zone", zone));
        let zone = zone.transpose()?.map(Arc::from);
        self.adjust(
            request,
            &Adjustment::Node {
                node: id.clone(),
                weight: change.weight,
                zone,
            },
        )
        .await
    }

    /// `GET` and `POST /v1/config`.
    pub(super) async fn config(&self, request: &Request) -> RouteResult {
        if request.method() != Method::Post {
            let state = &self.formed()?.view.state;
            let mut document = ConfigDocument::from(state.config());
            document.policy.ack = Some(state.ack_mode());
            document.policy.move_bytes_per_second = Some(state.move_bytes_per_second());
            document.policy.bypass_slow_nodes = Some(state.bypasses_slow_nodes());
            document.policy.primary_zones = Some(state.primary_zones().to_vec());
            return Ok(Response::json(200, &document));
        }
        let change: SettingsChangeDocument = params::json(request)?;
        if change == SettingsChangeDocument::default() {
            let limit = "at least one setting, such as replication_factor";
            return Err(Problem::invalid("body", "{}", limit));
        }
        for zone in change.policy.primary_zones.iter().flatten() {
            params::name("primary_zones", zone)?;
        }
        self.formed()?;
        let adjustment = if change.policy.is_empty() {
            Adjustment::Config(change.change)
        } else {
            Adjustment::Policy(change.policy, change.change)
        };
        self.adjust(request, &adjustment).await
    }

    /// Applies `adjustment`. With `dry_run`, only returns the moves that it would cause.
    pub(super) async fn adjust(&self, request: &Request, adjustment: &Adjustment) -> RouteResult {
        if params::flag(request, "dry_run")? {
            let document = self.backend.preview(adjustment).await?;
            return Ok(Response::json(200, &document));
        }
        let operator = self.operator(request)?;
        let applied = self.backend.adjust(adjustment, operator.as_deref()).await?;
        self.changed(&applied).await
    }
}

/// Reads `partition` (`12` or `partition-12`) or `key`.
pub(super) fn requested_partition(
    request: &Request,
    topology: &Topology,
) -> Result<Option<PartitionId>, Problem> {
    let query = request.query();
    let Some(text) = params::text(request, "partition") else {
        return Ok(query.bytes("key").map(|key| topology.partition(&key)));
    };
    if query.bytes("key").is_some() {
        return Err(Problem::invalid(
            "key",
            "given",
            "left out beside `partition`",
        ));
    }
    parse_partition(&text, topology).map(Some)
}

/// Returns the partition that `text` names, if it exists.
pub(super) fn parse_partition(text: &str, topology: &Topology) -> Result<PartitionId, Problem> {
    let number = text.trim_prefix("partition-");
    let last = topology.partition_count().saturating_sub(1);
    let known = number.parse().ok().filter(|number| *number <= last);
    known.map(PartitionId).ok_or_else(|| {
        let limit = format!("a whole number from 0 to {last}");
        Problem::invalid("partition", text, limit)
    })
}
