//! The endpoints below `/v1/load`, and `/v1/move`. Only the leader has the load samples, so the
//! balancer queries the leader.

use std::sync::Arc;

use clusterkit_core::config::PARTITIONS_MAX;
use clusterkit_core::id::{LogIndex, NodeId, RaftId};
use clusterkit_core::load::rules::manual_step;
use clusterkit_core::state::ClusterState;
use clusterkit_http::Method;
use clusterkit_http::api::Problem;
use clusterkit_http::api::load::BalancingRequest;
use clusterkit_http::server::{Request, Response};

use super::placement::requested_partition;
use crate::endpoints::{ClusterApi, RouteResult, params};
use crate::planning::balancer::LoadBalancer;

/// The number of partitions in `GET /v1/load`, unless the request sets another limit.
const PARTITIONS_SHOWN: usize = 1_000;

impl ClusterApi {
    fn balancer(&self) -> Result<&LoadBalancer, Problem> {
        self.formed()?;
        Ok(&self.node.balancer)
    }

    /// `GET /v1/load`, and `GET /v1/load/keys`, which also includes the names of keys.
    pub(crate) async fn load(&self, request: &Request, has_names: bool) -> RouteResult {
        let limits = 0..=PARTITIONS_MAX as usize;
        let limit = params::number(request, "limit", PARTITIONS_SHOWN, &limits)?;
        let document = self.balancer()?.load(limit, has_names).await?;
        Ok(Response::json(200, &document))
    }

    /// `GET /v1/load/plan`.
    pub(crate) async fn load_plan(&self) -> RouteResult {
        Ok(Response::json(200, &self.balancer()?.preview(None).await?))
    }

    /// `GET` and `POST /v1/load/balancing`.
    pub(crate) async fn balancing(&self, request: &Request) -> RouteResult {
        if request.method() != Method::Post {
            return Ok(Response::json(200, &self.formed()?.view.state.balancing()));
        }
        let change: BalancingRequest = params::json(request)?;
        if change == BalancingRequest::default() {
            let limit = "mode, measure or threshold_percent";
            return Err(Problem::invalid("body", "{}", limit));
        }
        let mode = change.mode.as_deref().map(str::parse).transpose()?;
        let measure = change.measure.as_deref().map(str::parse).transpose()?;
        let mut balancing = self.consistent_view().await?.state.balancing();
        balancing.mode = mode.unwrap_or(balancing.mode);
        balancing.measure = measure.unwrap_or(balancing.measure);
        balancing.threshold_percent = change
            .threshold_percent
            .unwrap_or(balancing.threshold_percent);
        let balancer = self.balancer()?;
        let operator = self.operator(request)?;
        let applied = balancer
            .set_balancing(balancing, operator.as_deref())
            .await?;
        self.changed(&applied).await
    }

    /// `POST /v1/move`.
    pub(crate) async fn move_partition(&self, request: &Request) -> RouteResult {
        let dry_run = params::flag(request, "dry_run")?;
        let balancer = self.balancer()?;
        let operator = self.operator(request)?;
        let partition = requested_partition(request, &self.formed()?.view.topology)?;
        let partition =
            partition.ok_or_else(|| Problem::invalid("partition", "", "given, or `key`"))?;
        let state = Arc::clone(&self.consistent_view().await?.state);
        let to = self.named_member(request, "to", &state)?;
        let to = to.ok_or_else(|| Problem::invalid("to", "", "the id of a member"))?;
        let from = self.named_member(request, "from", &state)?;
        let steps = Vec::from_iter(manual_step(&state, partition, from, to)?);
        let mut document = balancer.preview(Some(steps.clone())).await?;
        if !dry_run && !steps.is_empty() {
            let plan = balancer.take(&state, steps, operator.as_deref()).await?;
            self.wait_applied(&*self.formed()?.control, LogIndex(plan.0))
                .await;
            document.plan = Some(plan);
        }
        Ok(Response::json(200, &document))
    }

    fn named_member(
        &self,
        request: &Request,
        name: &str,
        state: &ClusterState,
    ) -> Result<Option<RaftId>, Problem> {
        let find = |text: String| {
            let id = NodeId::new(&text).ok().map(|id| self.member_id(id));
            let node = id.and_then(|id| Some(state.node_by_id(id.as_str())?.raft_id));
            node.ok_or_else(|| Problem::invalid(name, text, "the id of a member, see /v1/nodes"))
        };
        params::text(request, name).map(find).transpose()
    }
}
