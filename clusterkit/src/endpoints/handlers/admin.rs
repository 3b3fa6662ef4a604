//! The endpoints that change a node, such as drain and remove, and the details of one node.
//! The endpoints about placement are in `placement.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::adjust::Adjustment;
use clusterkit_core::collections::CollectTree as _;
use clusterkit_core::command::Applied;
use clusterkit_core::id::{NodeId, PartitionId, RaftId};
use clusterkit_core::intent::{Intent, RESTART_TTL_MAX, RESTART_TTL_MIN};
use clusterkit_core::node::Node;
use clusterkit_http::Method;
use clusterkit_http::api::v1::{
    ChangedDocument, IntentDocument, NodeDetailDocument, NodeListDocument, RecoveryDocument,
    RecoveryRequest, UnhealthyDocument,
};
use clusterkit_http::api::{MemberDocument, Problem, ProblemCode};
use clusterkit_http::server::{Request, Response};

use crate::endpoints::{ClusterApi, Formed, RouteResult, Shares, params};

impl ClusterApi {
    /// `GET /v1/nodes`.
    pub(crate) fn members(&self) -> RouteResult {
        let formed = self.formed()?;
        let document = NodeListDocument::new(formed.view.topology.epoch(), self.details(&formed));
        Ok(Response::json(200, &document))
    }

    pub(crate) fn node(&self, id: &NodeId) -> RouteResult {
        let found = self
            .details(&self.formed()?)
            .into_iter()
            .find(|document| document.node.id == *id);
        let document = found.ok_or_else(|| unknown(id))?;
        Ok(Response::json(200, &document))
    }

    pub(crate) async fn drain(&self, request: &Request, id: &NodeId) -> RouteResult {
        let on = request.method() == Method::Post;
        let leave = params::flag(request, "leave")?;
        self.known(id)?;
        if params::flag(request, "dry_run")? {
            let node = id.clone();
            let adjustment = Adjustment::Drain { node, on };
            return self.adjust(request, &adjustment).await;
        }
        let operator = self.operator(request)?;
        let applied = self.node.planner.drain(id, on, leave, operator.as_deref());
        let applied = applied.await?;
        self.changed(&applied).await
    }

    /// `POST` and `DELETE /v1/nodes/{id}/handover`.
    pub(crate) async fn handover(&self, request: &Request, id: &NodeId) -> RouteResult {
        self.set_intent(request, id, Intent::Handover).await
    }

    /// `POST /v1/nodes/{id}/restart-intent?ttl_ms=`, and `DELETE`.
    pub(crate) async fn restart_intent(&self, request: &Request, id: &NodeId) -> RouteResult {
        let mut ttl_ms = 0;
        if request.method() == Method::Post {
            let [least, most] = [RESTART_TTL_MIN, RESTART_TTL_MAX]
                .map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
            if request.query().text("ttl_ms").is_none() {
                let limit = format!("given: {least} to {most}");
                return Err(Problem::invalid("ttl_ms", "", limit));
            }
            ttl_ms = params::number(request, "ttl_ms", least, &(least..=most))?;
            if params::flag(request, "reserve")? {
                if params::flag(request, "force")? {
                    return Err(Problem::invalid("force", "true", "false with `reserve`"));
                }
                self.known(id)?;
                let node = id.clone();
                let reservation = Adjustment::ReserveStop { node, ttl_ms };
                return self.adjust(request, &reservation).await;
            }
        }
        self.set_intent(request, id, Intent::Restart { ttl_ms })
            .await
    }

    /// Announces `intent` for the node (`POST`), or withdraws any announced intent (`DELETE`).
    async fn set_intent(&self, request: &Request, id: &NodeId, intent: Intent) -> RouteResult {
        let on = request.method() == Method::Post;
        let force = params::flag(request, "force")?;
        self.known(id)?;
        let adjustment = Adjustment::Intent {
            node: id.clone(),
            intent: on.then_some(intent),
            force,
        };
        self.adjust(request, &adjustment).await
    }

    pub(crate) async fn remove(&self, request: &Request, id: &NodeId) -> RouteResult {
        let force = params::flag(request, "force")?;
        self.known(id)?;
        let operator = self.operator(request)?;
        let applied = self
            .node
            .planner
            .remove(id, force, operator.as_deref())
            .await?;
        self.changed(&applied).await
    }

    /// `POST /peer/v1/death`, from the supervisor of a node. The notice proves itself, so its
    /// sender is not authenticated.
    pub(crate) fn death(&self, request: &Request) -> RouteResult {
        self.node.deaths.handle_notice(&params::json(request)?)?;
        Ok(Response::empty(204))
    }

    /// `POST /v1/recovery`.
    pub(crate) async fn recovery(&self, request: &Request) -> RouteResult {
        let state = Arc::clone(&self.formed()?.view.state);
        let wanted: RecoveryRequest = params::json(request)?;
        let dry_run = params::flag(request, "dry_run")?;
        let partitions = self.node.recovery.give_up(&wanted.lost, dry_run).await?;
        let is_lost = |node| {
            let node = state.node(node);
            node.is_none_or(|node| wanted.lost.contains(&node.id))
        };
        let has_no_replica = |id: &PartitionId| {
            let partition = state.partition(*id);
            partition.is_none_or(|partition| partition.members().all(is_lost))
        };
        let without_copy = partitions.iter().copied().filter(has_no_replica).collect();
        let last_sync = self.node.last_sync();
        // A process that has never reached a quorum knows only what its Raft log says.
        let since_sync = self.node.clock.wall().saturating_since(last_sync);
        let known_at = if since_sync + Duration::from_millis(1) < self.node.uptime() {
            last_sync
        } else {
            (state.events().next_back()).map_or(last_sync, |event| event.at)
        };
        let document = RecoveryDocument::new(
            self.node.local.spec.id.clone(),
            partitions,
            without_copy,
            known_at,
        );
        Ok(Response::json(200, &document))
    }

    fn details(&self, formed: &Formed) -> Vec<NodeDetailDocument> {
        let known = Context {
            this: self.node.local.raft_id(),
            leader: self.leadership(&formed.view).leader,
            shares: self.shares(&formed.view),
        };
        details(formed, &known)
    }

    pub(crate) fn known(&self, id: &NodeId) -> Result<(), Problem> {
        let view = self.formed()?.view;
        let node = view.state.node_by_id(id.as_str());
        node.map(|_| ()).ok_or_else(|| unknown(id))
    }

    /// Returns the response to a committed change, after this node has applied it.
    pub(crate) async fn changed(&self, applied: &Applied) -> RouteResult {
        if let Some(control) = self.node.served_control() {
            self.wait_applied(&*control, applied.index).await;
        }
        Ok(Response::json(200, &ChangedDocument::from(applied)))
    }
}

/// The inputs, other than the view, from which the details of the members are built.
struct Context {
    /// The responding node.
    this: Option<RaftId>,
    leader: Option<RaftId>,
    shares: Shares,
}

/// Returns the details of each member.
fn details(formed: &Formed, known: &Context) -> Vec<NodeDetailDocument> {
    let Formed { control, view } = formed;
    let leader = known.leader;
    let state = &view.state;
    let topology = &view.topology;
    let stats = control.stats();
    let halvings = |node: &Node| state.primary_share_halvings(node.raft_id, state.planned_at());
    let document = |node: &Arc<Node>| NodeDetailDocument {
        node: MemberDocument::from(&**node),
        is_leader: leader == Some(node.raft_id),
        log: String::from(match node.raft_id {
            id if leader == Some(id) => "leader",
            id if stats.voters.contains(&id) => "voter",
            id if stats.learners.contains(&id) => "standby",
            _ => "observer",
        }),
        primaries: 0,
        replicas: 0,
        behind: 0,
        joining: 0,
        share_floor: known
            .shares
            .get(&node.raft_id)
            .map_or(0, |share| share.floor),
        share_ceil: known
            .shares
            .get(&node.raft_id)
            .map_or(0, |share| share.ceil),
        version: (known.this == Some(node.raft_id)).then(|| env!("CARGO_PKG_VERSION").into()),
        applied: (known.this == Some(node.raft_id)).then_some(view.applied),
        epoch: topology.epoch(),
        unhealthy: UnhealthyDocument::of(state, node),
        intent: state.intent(node.raft_id).map(IntentDocument::from),
        primary_halvings: halvings(node),
    };
    let mut documents: BTreeMap<RaftId, _> = topology
        .nodes()
        .iter()
        .map(|node| (node.raft_id, document(node)))
        .collect_tree();
    let mut count = |node: &Node, add: fn(&mut NodeDetailDocument)| {
        documents.get_mut(&node.raft_id).map(add);
    };
    for partition in topology.partitions() {
        if let Some(primary) = topology.primary(partition) {
            count(primary, |details| details.primaries += 1);
        }
        for replica in topology.replicas(partition) {
            count(replica, |details| details.replicas += 1);
        }
        for joining in topology.joining(partition) {
            count(joining, |details| details.joining += 1);
        }
        for member in topology.members(partition) {
            let mut in_sync = topology.in_sync(partition);
            if !in_sync.any(|node| node.raft_id == member.raft_id) {
                count(member, |details| details.behind += 1);
            }
        }
    }
    documents.into_values().collect()
}

fn unknown(id: &NodeId) -> Problem {
    Problem::new(
        ProblemCode::UnknownNode,
        format!("no member is called `{id}`"),
    )
}
