//! The endpoints about placement: rebalance and its preview, explanations, and changes of weight,
//! zone and configuration.
//!
//! `clusterkit_core::explain` finds the reasons. This module only reads requests and writes
//! responses.

use std::sync::Arc;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::explain::{PlanRecord, PreviewId};
use clusterkit_core::id::{LogIndex, NodeId, PartitionId};
use clusterkit_core::placement::Rows;
use clusterkit_core::topology::Topology;
use clusterkit_http::Method;
use clusterkit_http::api::load::StepDocument;
use clusterkit_http::api::v1::{
    ConfigDocument, ExplainDocument, LocateDocument, MoveDocument, NodeChangeDocument,
    PlanDocument, PlansDocument, RebalanceDocument, SettingsChangeDocument,
};
use clusterkit_http::api::{Problem, ProblemCode};
use clusterkit_http::server::{Request, Response};

use crate::endpoints::{ClusterApi, RouteResult, params};
use crate::planning::planner::{Explained, Rebalance};

impl ClusterApi {
    pub(crate) async fn rebalance(&self, request: &Request) -> RouteResult {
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
                rebalance_document(
                    self.node.planner.apply_rebalance(id, operator).await?,
                    false,
                )
            }
            None => rebalance_document(
                self.node.planner.rebalance(dry_run, operator).await?,
                dry_run,
            ),
        };
        if let Some(plan) = document.plan {
            self.wait_applied(&*control, LogIndex(plan.0)).await;
        }
        Ok(Response::json(200, &document))
    }

    pub(crate) async fn explain(&self, request: &Request) -> RouteResult {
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
        let Explained {
            present,
            recorded,
            recorded_after,
        } = self.node.planner.explain(partition, node.as_ref()).await?;
        let mut document =
            ExplainDocument::new(partition, node.clone(), present, recorded, recorded_after);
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
    pub(crate) fn locate(&self, request: &Request) -> RouteResult {
        let view = self.formed()?.view;
        let partition = requested_partition(request, &view.topology)?;
        let partition = partition.ok_or_else(|| Problem::invalid("key", "", "given"))?;
        let document = LocateDocument::new(&view.topology, partition);
        Ok(Response::json(200, &document))
    }

    pub(crate) async fn plans(&self) -> RouteResult {
        self.formed()?;
        let after = self.node.view().plans.after();
        let plans = self.node.planner.plans().await?;
        let check = move || plans.iter().map(PlanDocument::from).collect();
        let checked = self.node.settings.environment.execution.run(check).await;
        let checked = checked.map_err(|panic| Problem::new(ProblemCode::Internal, panic))?;
        Ok(Response::json(200, &PlansDocument::new(after, checked)))
    }

    /// Returns the moves that `adjustment` would cause, without applying it.
    pub(super) async fn preview(
        &self,
        adjustment: &Adjustment,
    ) -> Result<RebalanceDocument, Problem> {
        Ok(rebalance_document(
            self.node.planner.preview(adjustment).await?,
            true,
        ))
    }

    /// `POST /v1/nodes/{id}` with `{"weight","zone"}`.
    pub(crate) async fn change_node(&self, request: &Request, id: &NodeId) -> RouteResult {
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
    pub(crate) async fn config(&self, request: &Request) -> RouteResult {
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
    pub(crate) async fn adjust(&self, request: &Request, adjustment: &Adjustment) -> RouteResult {
        if params::flag(request, "dry_run")? {
            let document = self.preview(adjustment).await?;
            return Ok(Response::json(200, &document));
        }
        let operator = self.operator(request)?;
        let applied = self
            .node
            .planner
            .adjust(adjustment, operator.as_deref())
            .await?;
        self.changed(&applied).await
    }
}

/// Reads `partition` (`12` or `partition-12`) or `key`.
pub(crate) fn requested_partition(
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
pub(crate) fn parse_partition(text: &str, topology: &Topology) -> Result<PartitionId, Problem> {
    let number = text.trim_prefix("partition-");
    let last = topology.partition_count().saturating_sub(1);
    let known = number.parse().ok().filter(|number| *number <= last);
    known.map(PartitionId).ok_or_else(|| {
        let limit = format!("a whole number from 0 to {last}");
        Problem::invalid("partition", text, limit)
    })
}

/// Returns the document of a rebalance, or of its preview.
fn rebalance_document(done: Rebalance, dry_run: bool) -> RebalanceDocument {
    let Rebalance { report, record } = done;
    let moves = moves(&record);
    let mut document = RebalanceDocument::new(report.preview);
    document.dry_run = dry_run;
    document.epoch = report.epoch;
    document.id = report.id;
    document.plan = report.plan;
    document.moves = moves;
    document
}

/// Returns the partitions whose members or primary the plan changes.
fn moves(record: &PlanRecord) -> Vec<MoveDocument> {
    let named = |rows: &Rows, at: usize| -> Vec<String> {
        let known = |node: u16| record.input.nodes.get(usize::from(node));
        let row = rows.members(at).filter_map(known);
        row.map(|node| node.id.to_string()).collect()
    };
    let all = (0..record.placement.rows.len()).map(PartitionId::from_index);
    let changed = all.filter(|&partition| record.changes(partition));
    changed
        .map(|partition| {
            let from = named(&record.input.current, partition.index());
            let to = named(&record.placement.rows, partition.index());
            MoveDocument::new(partition, from, to)
        })
        .collect()
}
