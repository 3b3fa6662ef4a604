//! How a process becomes a member without a leader that admits it: it forms the cluster, or adopts
//! an abandoned one.

use clusterkit_base::clock;
use clusterkit_core::command::{Command, Rejected};
use clusterkit_core::control::ProposeError;
use clusterkit_core::id::{LogIndex, RaftId};
use clusterkit_core::node::NodeSpec;
use clusterkit_core::state::ClusterState;
use tokio::time::sleep;

use super::append::{Fence, append, failed, unavailable};
use super::layout::{self, Leader, Root, Stored, written_at};
use super::leadership::{begin_term, confirm, if_current, replace_leader, suspect};
use super::shared::Shared;
use crate::client::messages::{RequestOp, TxnRequest};

/// Creates the log with `bootstrap` as its first entry, unless the log exists. Returns whether this
/// process has formed the cluster.
pub(super) async fn form(shared: &Shared, bootstrap: &Command) -> Result<bool, ProposeError> {
    let keys = &shared.keys;
    let context = &shared.context;
    // A rejected first entry would leave a log without a cluster.
    let mut formed = ClusterState::new();
    let applied = formed.apply(LogIndex(1), bootstrap);
    applied.map_err(ProposeError::Rejected)?;
    let cluster = formed.cluster();
    let cluster = cluster.ok_or(ProposeError::Rejected(Rejected::NotFormed))?;
    let leader = Stored::new(Leader {
        term: 1,
        member: Some(RaftId::BOOTSTRAP),
        incarnation: context.incarnation,
    });
    let name = layout::name(0, &shared.next_id());
    let root = RequestOp::put(&keys.root, Stored::new(Root::new(cluster)).bytes);
    let entry = keys.append(&name, context.state.encode(bootstrap)?);
    let txn = TxnRequest {
        compare: vec![written_at(&keys.root, 0), written_at(&keys.head, 0)],
        success: [vec![root], entry, replace_leader(shared, &leader)].concat(),
        failure: Vec::new(),
    };
    if shared.running().await?.log.root.is_none() {
        let sent = shared.link.send(&txn).await;
        sent.result.as_ref().map_err(|error| failed(&sent, error))?;
    }
    if shared
        .catch_up(|known| known.log.root.is_some())
        .await
        .is_none()
    {
        let reason = String::from("etcd has a cluster, but this node has not read it");
        return Err(ProposeError::Unknown { reason });
    }
    let state = &shared.running().await?.state;
    let founder = state.node(RaftId::BOOTSTRAP).map(|node| node.disk);
    let has_formed = (state.cluster(), founder) == (Some(cluster), Some(context.disk));
    if has_formed {
        shared.belongs(RaftId::BOOTSTRAP);
    }
    Ok(has_formed)
}

/// Admits the node `spec` and makes it the leader, unless a member is alive. Returns the id of the
/// new member.
pub(super) async fn adopt(shared: &Shared, spec: NodeSpec) -> Result<Option<RaftId>, ProposeError> {
    let context = &shared.context;
    let Some(vacancy) = vacate(shared).await? else {
        return Ok(None);
    };
    // A member that is alive fills the vacancy at once. The confirmations delete the suspicions of
    // other new nodes, so that they do not adopt the cluster too.
    let leases_expire = clock::now() + context.leases.wait();
    while clock::now() < leases_expire {
        if shared.known().log.leader.as_ref() != Some(&vacancy) {
            return Ok(None);
        }
        let _ = confirm(shared, &vacancy, shared.link.timeout * 2).await;
        sleep(context.heartbeat).await;
    }
    let state = &shared.known().state;
    let at = context.clock.wall();
    let live = state.nodes().filter(|node| node.status.is_live());
    let down = Command::MarkDown {
        nodes: live.map(|node| node.raft_id).collect(),
        promotions: Vec::new(),
        at,
    };
    let holder = state.node_by_id(spec.id.as_str());
    let replaces = holder
        .filter(|node| node.disk != spec.disk)
        .map(|node| node.raft_id);
    let join = Command::Join {
        node: spec,
        replaces,
        at,
    };
    let fence = Fence::new(shared, &vacancy);
    let admitting = async {
        append(shared, &down, &fence).await?;
        append(shared, &join, &fence).await
    };
    let member = match admitting.await {
        Err(ProposeError::NotLeading { .. }) => None,
        admitted => admitted?.node,
    };
    if let Some(me) = member {
        tracing::warn!("no member is alive: this node has marked all of them down, and joined");
        // If this fails, the election fills the vacancy.
        let _ = begin_term(shared, &vacancy, me, context.incarnation, None).await;
        shared.belongs(me);
    }
    Ok(member)
}

/// Deposes a leader that does not delete a suspicion. Returns the new `leader` record, which names
/// no member.
async fn vacate(shared: &Shared) -> Result<Option<Stored<Leader>>, ProposeError> {
    let known = shared.running().await?;
    // A secured cluster cannot be adopted, because the key of its CA is never in etcd.
    let record = known.log.leader.as_ref();
    let Some(record) = record.filter(|_| !known.state.is_secured()) else {
        return Ok(None);
    };
    let key = format!("{}new-{}", shared.keys.suspicions, shared.process);
    let begun = clock::now();
    let written = suspect(shared, record, &key, true).await;
    let Some(revision) = written.map_err(|error| unavailable(&error))? else {
        return Ok(None);
    };
    sleep(shared.link.timeout + (clock::now() - begun) * 2).await;
    let vacancy = Stored::new(Leader {
        term: record.value.term,
        member: None,
        incarnation: shared.context.incarnation,
    });
    let Some(mut txn) = if_current(shared, record) else {
        return Ok(None);
    };
    txn.compare.push(written_at(&key, revision));
    txn.success = replace_leader(shared, &vacancy);
    txn.failure = vec![RequestOp::get(&shared.keys.leader)];
    let response = shared.link.send(&txn).await.result;
    let response = response.map_err(|error| unavailable(&error))?;
    let is_repeated = || {
        response
            .kvs(0)
            .iter()
            .any(|stored| stored.value == vacancy.bytes)
    };
    if !response.succeeded && !is_repeated() {
        return Ok(None);
    }
    let seen =
        shared.catch_up(|current| current.log.leader != known.log.leader || *record == vacancy);
    seen.await.ok_or_else(|| shared.behind())?;
    Ok(Some(vacancy))
}
