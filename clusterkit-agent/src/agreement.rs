//! Compares this agent's flags with those of other agents. With another `--key`, two nodes would serve one key.
//! Without `--hooks`, a node would count as in sync although it has copied nothing.

use std::time::Duration;

use anyhow::bail;
use axum::body::Bytes;
use clusterkit::{Answerer, ClusterKit, RaftId};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::key::Routes;

pub(crate) const PROTOCOL: &str = "agent-flags";

/// How many other agents are asked, and how long each may take.
const ASKED_MAX: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Flags {
    key: String,
    hooks: Option<String>,
}

impl Flags {
    pub(crate) fn of(routes: &Routes) -> Self {
        Self {
            key: routes.describe_keys(),
            hooks: routes.hooks.clone(),
        }
    }

    /// Fails if this agent must stop: others have responded, and all of them contradict it.
    pub(crate) async fn compare(&self, node: &ClusterKit) -> anyhow::Result<()> {
        while node.wait_ready(Duration::from_secs(3_600)).await.is_err() {}
        let mut others = node.nodes();
        others.retain(|it| it.id != *node.node_id() && it.status.is_live());
        let asking = others.iter().take(ASKED_MAX).map(async |other| {
            let flags = node
                .ask(other.raft_id, PROTOCOL, Bytes::new(), TIMEOUT)
                .await;
            Some((
                &other.id,
                serde_json::from_slice::<Self>(&flags.ok()?).ok()?,
            ))
        });
        let known = Vec::from_iter(join_all(asking).await.into_iter().flatten());
        let Some((id, theirs)) = known.first() else {
            return Ok(());
        };
        if known.iter().all(|(_, it)| it.key != self.key) {
            let (ours, theirs) = (&self.key, &theirs.key);
            bail!(
                "--key is {ours}, must be as on {id}: {theirs}. To change it, stop all agents first"
            );
        }
        if let (None, Some(theirs)) = (&self.hooks, &theirs.hooks)
            && known.iter().all(|(_, it)| it.hooks.is_some())
        {
            bail!(
                "--hooks is not set, must be as on {id}: {theirs}. To remove it, stop all agents first"
            );
        }
        // A rolling restart may be adding them.
        if let Some((id, theirs)) = known.iter().find(|(_, it)| it.hooks != self.hooks) {
            let [ours, theirs] =
                [&self.hooks, &theirs.hooks].map(|it| it.as_deref().unwrap_or("not set"));
            tracing::warn!(
                "--hooks is {ours} here, but {theirs} on {id}: a node without hooks counts as in sync without any data"
            );
        }
        Ok(())
    }
}

#[async_trait::async_trait]
impl Answerer for Flags {
    async fn answer(&self, _from: RaftId, _message: Bytes) -> Result<Bytes, String> {
        serde_json::to_vec(self)
            .map(Bytes::from)
            .map_err(|it| it.to_string())
    }
}
