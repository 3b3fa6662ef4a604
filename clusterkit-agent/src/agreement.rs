//! Compares this agent's flags with those that its cluster has recorded.
//!
//! With another `--key`, two nodes would serve one key. With other `--hooks`, a node would count as in sync although it
//! has copied nothing.

use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit::{Cas, ClusterKit, Drain};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::key::{KeySource, Routes};

/// The key of the record in the custom data.
const RECORD: &str = "clusterkit:agent";

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A leave without data needs only a few commits.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Flags {
    keys: Vec<String>,
    hooks: Option<String>,
}

impl Flags {
    pub(crate) fn of(routes: &Routes) -> Self {
        Self {
            keys: routes.keys.iter().map(KeySource::as_flag).collect(),
            hooks: routes.hooks.clone(),
        }
    }

    /// Waits for a quorum. Fails if the cluster has other flags; records these if it has none, or only lacks hooks.
    pub(crate) async fn agree(&self, node: &ClusterKit) -> anyhow::Result<()> {
        let remedy = format!(
            "To change the flags, run `clusterkit data delete {RECORD}`, and stop all agents before you start one"
        );
        loop {
            if node.read_barrier().await.is_ok() {
                let found = node.get_data(RECORD);
                if let Some(found) = &found {
                    let recorded = serde_json::from_slice(&found.value).with_context(|| {
                        format!("the custom data `{RECORD}` is not an agent's. {remedy}")
                    })?;
                    if *self == recorded {
                        return Ok(());
                    }
                    self.check(&recorded, &remedy)?;
                    tracing::warn!(
                        "--hooks is new in this cluster: a node without it counts as in sync without any data, so restart all"
                    );
                }
                let (version, value) = (found.map(|it| it.version), serde_json::to_vec(self)?);
                match node.compare_and_set(RECORD, version, value).await {
                    Ok(Cas::Written(_)) => return Ok(()),
                    Ok(Cas::Mismatch(_)) => {}
                    Err(error) => tracing::warn!(%error, "could not record the flags; retrying"),
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    fn check(&self, recorded: &Self, remedy: &str) -> anyhow::Result<()> {
        let [ours, theirs] = [self, recorded].map(|it| it.keys.join(", "));
        ensure!(
            self.keys == recorded.keys,
            "--key is {ours}, must be as in its cluster: {theirs}. {remedy}"
        );
        let [ours, theirs] = [self, recorded].map(|it| it.hooks.as_deref().unwrap_or("not set"));
        ensure!(
            recorded.hooks.is_none(),
            "--hooks is {ours}, must be as in its cluster: {theirs}. {remedy}"
        );
        Ok(())
    }
}

/// Ends the membership of a new node whose flags were refused. As a dead voter, it could cost the cluster its quorum.
pub(crate) async fn leave_if_empty(node: &ClusterKit) {
    let topology = node.topology();
    let mut members = topology
        .partitions()
        .flat_map(|partition| topology.members(partition));
    let is_drained = topology.this_node().is_some_and(|me| me.drain != Drain::No);
    if is_drained || members.any(|member| member.id == *node.node_id()) {
        return;
    }
    if !matches!(timeout(LEAVE_TIMEOUT, node.leave()).await, Ok(Ok(()))) {
        let id = node.node_id();
        tracing::warn!(
            "this node is still a member: start it with the right flags, or run `clusterkit remove {id}`"
        );
    }
}
