//! [`Planner`]: explains a placement, previews a change, and makes the change.
//!
//! `clusterkit_core::explain` makes explanations and previews from a newly computed plan and from
//! the plans in the Raft log, which every node remembers. To apply a preview, this file computes
//! the plan again, compares its id, and proposes the plan against the epoch on which it was
//! computed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use clusterkit_base::clock::Clock;
use clusterkit_base::tasks::Execution;
use clusterkit_core::adjust::{Adjustment, MayStop, dry_run, may_stop};
use clusterkit_core::command::{Applied, Command, Rejected};
use clusterkit_core::config::ConfigError;
use clusterkit_core::control::ProposeError;
use clusterkit_core::coordinator::{PlanRequest, plan_request, promotions_without};
use clusterkit_core::event::LeaveReason;
use clusterkit_core::event::PlanTrigger;
use clusterkit_core::explain::{ExplainError, Explanation, PlanRecord, Preview, PreviewId};
use clusterkit_core::id::{Epoch, LogIndex, NodeId, PartitionId, PlanId, RaftId};
use clusterkit_core::node::Node;
use clusterkit_core::placement::{Placement, Rows};
use clusterkit_core::state::ClusterState;

use crate::config::options::Settings;
use crate::error::NodeError;
use crate::member::parts::SharedParts;
use crate::member::raft::RaftHandle;

/// The result of a rebalance, or of a preview.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebalanceReport {
    /// The epoch on which the plan was computed.
    pub epoch: Epoch,
    /// How many replicas are copied.
    pub moves: u32,
    /// The fewest moves that any placement within the same bounds needs, proven by the certificate.
    /// `None` for strategies that promise no minimum.
    pub minimum: Option<u32>,
    /// How many partitions change their primary.
    pub primary_changes: u32,
    /// Whether the plan was proposed and accepted.
    pub applied: bool,
    /// The id of the plan that this rebalance has put in force. `None` for a preview, or when there
    /// was nothing to do.
    pub plan: Option<PlanId>,
    /// The id with which [`Admin::apply_rebalance`](crate::admin::Admin::apply_rebalance) carries
    /// out exactly this plan. `None` for the preview of another change.
    pub id: Option<PreviewId>,
    /// The moves, the primary changes, the loads before and after, and the limits that apply.
    pub preview: Preview,
}

/// An explanation of where data is, and why it moved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Explained {
    /// The explanation from a plan that was computed for this request: why data is where it is,
    /// and what a rebalance would move now.
    pub present: Explanation,
    /// The explanation from the newest plan in the Raft log that affected the partition or node:
    /// why data moved. `None` if this node remembers no plan that did.
    pub recorded: Option<Explanation>,
    /// This node remembers the plans after this log index, up to
    /// [`PLANS_KEPT`](clusterkit_core::explain::PLANS_KEPT) of them; 0 means the whole log. A node
    /// that started from a snapshot does not remember the plans before it.
    pub recorded_after: LogIndex,
}

impl std::fmt::Display for Explained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.present.fmt(f)
    }
}

/// A rebalance that was computed, and may have been proposed.
pub(crate) struct Rebalance {
    pub(crate) report: RebalanceReport,
    pub(crate) record: Arc<PlanRecord>,
}

/// Computes plans, and proposes the changes that operators request.
pub(crate) struct Planner {
    fallbacks: AtomicU64,
    settings: Arc<Settings>,
    clock: Arc<dyn Clock>,
    raft: Arc<RaftHandle>,
}

impl Planner {
    pub(crate) fn new(shared: &SharedParts) -> Self {
        Self {
            fallbacks: AtomicU64::new(0),
            settings: Arc::clone(&shared.settings),
            clock: Arc::clone(&shared.clock),
            raft: Arc::clone(&shared.raft),
        }
    }

    /// Returns how often the systematic layout was used instead of a computed placement.
    pub(crate) fn fallbacks(&self) -> u64 {
        self.fallbacks.load(Ordering::Relaxed)
    }

    pub(crate) async fn drain(
        &self,
        node: &NodeId,
        on: bool,
        leave: bool,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let node = self.find(node)?;
        let command = Command::Drain {
            node: node.raft_id,
            on,
            leave,
            at: self.clock.wall(),
            by: None,
        };
        Ok(self.raft.propose_for(operator, command).await?)
    }

    pub(crate) async fn remove(
        &self,
        node: &NodeId,
        force: bool,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let node = self.find(node)?;
        let command = Command::Remove {
            node: node.raft_id,
            reason: LeaveReason::Removed,
            force,
            at: self.clock.wall(),
            by: None,
        };
        Ok(self.raft.propose_for(operator, command).await?)
    }

    pub(crate) fn find(&self, node: &NodeId) -> Result<Arc<Node>, NodeError> {
        let view = self.raft.view();
        let found = view.state.node_by_id(node.as_str()).cloned();
        found.ok_or_else(|| NodeError::UnknownNode {
            node: node.to_string(),
        })
    }

    /// Runs the placement strategy on a thread of its own.
    pub(crate) async fn compute(
        &self,
        request: PlanRequest,
    ) -> Result<(PlanRequest, Placement), NodeError> {
        let strategy = Arc::clone(&self.settings.strategy);
        let computed = self.settings.environment.execution.run(move || {
            let placement = request.compute(&*strategy);
            (request, placement)
        });
        let (request, placement) = match computed.await {
            Ok((request, Ok(placement))) => (request, placement),
            Ok((_, Err(error))) => {
                return Err(NodeError::Placement {
                    reason: error.to_string(),
                });
            }
            Err(panicked) => return Err(NodeError::Placement { reason: panicked }),
        };
        let (placement, refuted) = placement;
        if let Some(error) = refuted {
            tracing::error!(
                %error,
                "the certificate of a placement is wrong: using the systematic layout"
            );
        } else if placement.flags.fallback {
            tracing::error!("the placement search gave up: using the systematic layout");
        }
        if placement.flags.fallback {
            self.fallbacks.fetch_add(1, Ordering::Relaxed);
        }
        Ok((request, placement))
    }

    /// Computes a placement for `state`. Returns the request and the record of the plan.
    async fn plan(
        &self,
        state: &ClusterState,
    ) -> Result<(PlanRequest, Arc<PlanRecord>), NodeError> {
        let request =
            plan_request(state, state.plan_basis(), self.clock.wall()).ok_or_else(|| {
                NodeError::Placement {
                    reason: String::from("no node takes data"),
                }
            })?;
        let (request, placement) = self.compute(request).await?;
        let strategy = self.settings.strategy.name();
        let record = PlanRecord::new(state, &request, placement, strategy);
        Ok((request, Arc::new(record)))
    }

    pub(crate) async fn rebalance(
        &self,
        dry_run: bool,
        operator: Option<&str>,
    ) -> Result<Rebalance, NodeError> {
        let (request, record) = self.plan(&self.raft.view().state).await?;
        let mut done = report(self.settings.environment.execution, record).await?;
        if !dry_run {
            self.propose_plan(request, &mut done, operator).await?;
        }
        Ok(done)
    }

    pub(crate) async fn apply_rebalance(
        &self,
        id: PreviewId,
        operator: Option<&str>,
    ) -> Result<Rebalance, NodeError> {
        let mut view = self.raft.view();
        if view.state.epoch() < id.epoch {
            // The preview may come from a node that has applied more of the Raft log.
            self.raft.control().read_barrier().await?;
            view = self.raft.view();
        }
        let stale = || NodeError::StalePreview {
            id,
            current: view.state.epoch(),
        };
        if view.state.epoch() != id.epoch {
            return Err(stale());
        }
        let (request, record) = self.plan(&view.state).await?;
        if record.preview_id() != id {
            return Err(stale());
        }
        let mut done = report(self.settings.environment.execution, record).await?;
        match self.propose_plan(request, &mut done, operator).await {
            // The topology changed after this node had compared the ids.
            Err(NodeError::Propose(ProposeError::Rejected(Rejected::StaleEpoch {
                current,
                ..
            }))) => Err(NodeError::StalePreview { id, current }),
            Err(NodeError::Propose(ProposeError::Rejected(Rejected::StaleRoles { .. }))) => {
                Err(stale())
            }
            proposed => proposed.map(|()| done),
        }
    }

    async fn propose_plan(
        &self,
        request: PlanRequest,
        done: &mut Rebalance,
        operator: Option<&str>,
    ) -> Result<(), NodeError> {
        // The recorded trigger is the operator's request, even if the plan was pending anyway.
        let request = PlanRequest {
            trigger: PlanTrigger::Manual,
            trigger_node: None,
            ..request
        };
        let command = request.command(&done.record.placement);
        let applied = self.raft.propose_for(operator, command).await?;
        let preview = &done.report.preview;
        let moved = !preview.transfers.is_empty() || !preview.primary_changes.is_empty();
        done.report.plan = moved.then_some(PlanId(applied.index.0));
        done.report.applied = true;
        Ok(())
    }

    pub(crate) async fn preview(&self, adjustment: &Adjustment) -> Result<Rebalance, NodeError> {
        let view = self.raft.view();
        let command = self.command(adjustment, &view.state)?;
        let then = dry_run(&view.state, &command).map_err(ProposeError::Rejected)?;
        let record = match command {
            // These commands move roles at once, without a plan.
            Command::SetIntent {
                intent: Some(_), ..
            }
            | Command::ReserveStop { .. } => {
                let (_, record) = self.plan(&view.state).await?;
                Arc::new(successions(&record, &view.state, &then))
            }
            _ => self.plan(&then).await?.1,
        };
        let mut done = report(self.settings.environment.execution, record).await?;
        // The plan is for a state that does not exist, so it cannot be applied by its id.
        done.report.id = None;
        done.report.epoch = view.state.epoch();
        Ok(done)
    }

    pub(crate) async fn adjust(
        &self,
        adjustment: &Adjustment,
        operator: Option<&str>,
    ) -> Result<Applied, NodeError> {
        let command = self.command(adjustment, &self.raft.view().state)?;
        Ok(self.raft.propose_for(operator, command).await?)
    }

    fn command(&self, adjustment: &Adjustment, state: &ClusterState) -> Result<Command, NodeError> {
        let mut command = adjustment
            .command(state, self.clock.wall())
            .ok_or_else(|| unknown(adjustment))?;
        if let Command::ReserveStop { voters, .. } = &mut command {
            *voters = self.raft.control().stats().voters;
        }
        if let Command::SetIntent {
            node, promotions, ..
        }
        | Command::ReserveStop {
            node, promotions, ..
        } = &mut command
        {
            // The strategy chooses the successors. Where it chooses none, `apply` promotes an
            // in-sync replica.
            *promotions =
                promotions_without(&*self.settings.strategy, state, *node, self.clock.wall());
        }
        Ok(command)
    }

    pub(crate) async fn may_stop(&self, nodes: &[NodeId]) -> Result<MayStop, NodeError> {
        let control = self.raft.control();
        control.read_barrier().await?;
        let voters = control.stats().voters;
        may_stop(&self.raft.view().state, nodes, &voters).map_err(|error| NodeError::UnknownNode {
            node: error.node.to_string(),
        })
    }

    pub(crate) async fn explain(
        &self,
        partition: Option<PartitionId>,
        node: Option<&NodeId>,
    ) -> Result<Explained, NodeError> {
        let view = self.raft.view();
        // Unknown partitions and nodes are refused before a plan is computed.
        let count = view.state.config().partition_count;
        if let Some(partition) = partition
            && partition.0 >= count
        {
            let limit = format!("a whole number from 0 to {}", count.saturating_sub(1));
            let refused = ConfigError::new("partition", partition, limit);
            return Err(NodeError::Invalid(refused));
        }
        if let Some(node) = node
            && view.state.node_by_id(node.as_str()).is_none()
        {
            let node = node.to_string();
            return Err(NodeError::UnknownNode { node });
        }
        let (_, present) = self.plan(&view.state).await?;
        let node = node.cloned();
        let plans = view.plans.clone();
        let strategy = Arc::clone(&self.settings.strategy);
        let answered = self.settings.environment.execution.run(move || {
            let node = node.as_ref();
            let mut kept = plans.newest_first();
            let recorded = kept.find(|record| record.concerns(partition, node));
            let proven = recorded.map(|record| record.proven(&*strategy)).transpose();
            let recorded = proven.map_err(ExplainError::Input)?;
            let recorded = recorded.map(|record| record.explain(partition, node));
            Ok(Explained {
                present: present.explain(partition, node)?,
                recorded: recorded.transpose()?,
                recorded_after: plans.after(),
            })
        });
        flatten(answered.await)
    }

    pub(crate) async fn plans(&self) -> Result<Vec<PlanRecord>, NodeError> {
        let plans = self.raft.view().plans.clone();
        let strategy = Arc::clone(&self.settings.strategy);
        let proven = self.settings.environment.execution.run(move || {
            let proven = plans.newest_first().map(|record| record.proven(&*strategy));
            proven
                .collect::<Result<_, _>>()
                .map_err(ExplainError::Input)
        });
        flatten(proven.await)
    }
}

/// Returns a copy of `record` whose placement keeps the current members, and changes only the
/// primaries that differ between the states `now` and `then`.
fn successions(record: &PlanRecord, now: &ClusterState, then: &ClusterState) -> PlanRecord {
    let current = &record.input.current;
    let index = |id: RaftId| record.nodes.iter().position(|node| node.member == id);
    let mut rows = Rows::new();
    for (id, partition) in then.partitions_by_id() {
        let at = id.index();
        let successor = then.handover(id).map(|handover| handover.successor);
        let successor = successor.or(partition.primary);
        let changes = now
            .partition(id)
            .is_some_and(|now| now.primary != successor);
        let successor = successor.filter(|_| changes).and_then(index);
        let successor = successor.and_then(|node| u16::try_from(node).ok());
        // If the partition is being moved, its row already lists its future members, which may not
        // include the successor.
        let successor = successor.filter(|&node| current.contains(at, node));
        let primary = successor.or_else(|| current.primary(at));
        let others = current.members(at);
        rows.push_with_primary(primary, others.filter(|&node| Some(node) != primary));
    }
    let mut changed = record.clone();
    changed.placement = Placement::new(&record.input, rows);
    changed
}

/// Returns the report on the plan `record`.
async fn report(execution: Execution, record: Arc<PlanRecord>) -> Result<Rebalance, NodeError> {
    let shared = Arc::clone(&record);
    let preview = flatten(execution.run(move || shared.preview()).await)?;
    let report = RebalanceReport {
        epoch: preview.epoch,
        moves: preview.moves,
        minimum: preview.minimum,
        primary_changes: record.placement.primary_changes,
        applied: false,
        plan: None,
        id: Some(preview.id),
        preview,
    };
    Ok(Rebalance { report, record })
}

/// Converts the result of work on another thread into a result of this crate.
fn flatten<T>(answered: Result<Result<T, ExplainError>, String>) -> Result<T, NodeError> {
    match answered {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(ExplainError::UnknownNode { node })) => Err(NodeError::UnknownNode {
            node: node.to_string(),
        }),
        Ok(Err(error)) => Err(NodeError::Placement {
            reason: error.to_string(),
        }),
        Err(panicked) => Err(NodeError::Placement { reason: panicked }),
    }
}

fn unknown(adjustment: &Adjustment) -> NodeError {
    let node = adjustment.node().map(ToString::to_string);
    NodeError::UnknownNode {
        node: node.unwrap_or_default(),
    }
}
