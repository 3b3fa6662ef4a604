//! Compares this agent's flags with those that its cluster has recorded.
//!
//! If the agents had different `--key` flags, two nodes would serve one key. With different
//! `--hooks`, or without `--state`, a node would count as in sync although it has copied nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use clusterkit::ClusterKit;
use clusterkit::cluster::{Cas, Drain};
use clusterkit::disk::Directory;
use clusterkit::error::{JoinError, StartError};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::args::Args;
use crate::health::set_warning;
use crate::key::KeySource;

/// The key of the record in the custom data.
const RECORD: &str = "clusterkit:agent";

/// The entry that represents `--state` in the recorded list of `--key` values.
const STATE: &str = "--state";

/// Marks a data directory that may have objects.
const STATE_FILE: &str = "agent.state";

const STATE_IS_MISSING: &str =
    "--state is missing: this cluster has objects, so each of its agents needs the flag";

const OTHER_KEYS: &str = "the newest agent has another --key, --sticky or --state, so two nodes \
                          may serve one key: stop all agents, and start them with the same flags";
const OTHER_HOOKS: &str = "the newest agent has other --hooks, so a node may count as in sync \
                           without any data: restart the agents with the same flags";
const OTHER_LOCAL: &str = "the newest agent has other --local paths, so requests for them may \
                           fail: restart the agents with the same flags";

const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The timeout for leaving the cluster. A node without data needs only a few commits to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Flags {
    keys: Vec<String>,
    hooks: Option<String>,
    /// The `--local` paths. A rolling restart may change them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    local: BTreeSet<String>,
}

impl Flags {
    pub(crate) fn of(args: &Args) -> Self {
        let routes = args.routes();
        let keys = routes.keys.iter().map(KeySource::as_flag);
        Self {
            keys: keys.chain(args.state.then(|| STATE.to_owned())).collect(),
            hooks: routes.hooks,
            local: routes.local.into_iter().collect(),
        }
    }

    fn has_state(&self) -> bool {
        self.keys.iter().any(|key| key == STATE)
    }

    /// Fails if `directory` may have objects but `--state` is missing. The node would announce an
    /// empty store, and its replicas would count as lost.
    pub(crate) fn check_directory(&self, directory: &dyn Directory) -> anyhow::Result<()> {
        ensure!(
            self.has_state() || !matches!(directory.read(STATE_FILE), Ok(Some(_))),
            "--state is missing: the data directory {} has objects",
            directory.path().display()
        );
        Ok(())
    }

    /// Marks the directory for [`Self::check_directory`].
    pub(crate) fn mark_directory(&self, directory: &dyn Directory) -> anyhow::Result<()> {
        if self.has_state() && directory.read(STATE_FILE)?.is_none() {
            directory
                .publish(STATE_FILE, &[])
                .with_context(|| format!("cannot write {STATE_FILE}"))?;
        }
        Ok(())
    }

    /// Waits for a quorum, and compares these flags with the cluster's record. Fails if they
    /// conflict. Records these flags if there is no record yet, if the record has no `--hooks`, or
    /// if its `--local` paths differ.
    pub(crate) async fn agree(&self, node: &ClusterKit) -> anyhow::Result<()> {
        let remedy = format!(
            "To change the flags, run `clusterkit data delete {RECORD}`, and stop all agents \
             before you start one"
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
                }
                let version = found.map(|entry| entry.version);
                let value = serde_json::to_vec(self)?;
                let recording = async {
                    if self.has_state() && version.is_none() {
                        // An agent without `--state` may have bootstrapped the cluster, with a
                        // lower default for `min_in_sync`.
                        node.admin().raise_min_in_sync().await?;
                    }
                    node.compare_and_set(RECORD, version, value).await
                };
                match recording.await {
                    Ok(Cas::Written(_)) => return Ok(()),
                    Ok(Cas::Mismatch(_)) => {}
                    Err(error) => tracing::warn!(%error, "could not record the flags; retrying"),
                }
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Warns in the status while a later agent has recorded other flags. Returns when the node has
    /// left.
    pub(crate) async fn show_differences(&self, node: &ClusterKit) {
        let mut record = node.watch_data(RECORD);
        while let Ok(found) = record.next().await {
            let recorded: Option<Self> =
                found.and_then(|found| serde_json::from_slice(&found.value).ok());
            let recorded = recorded.as_ref().unwrap_or(self);
            for (warning, applies) in [
                (OTHER_KEYS, recorded.keys != self.keys),
                (OTHER_HOOKS, recorded.hooks != self.hooks),
                (OTHER_LOCAL, recorded.local != self.local),
            ] {
                if set_warning(node, warning, applies) {
                    tracing::warn!("{warning}");
                }
            }
        }
    }

    fn check(&self, recorded: &Self, remedy: &str) -> anyhow::Result<()> {
        ensure!(self.has_state() || !recorded.has_state(), STATE_IS_MISSING);
        ensure!(
            !self.has_state() || recorded.has_state(),
            "--state is set, but the first agent of this cluster lacked it. If the cluster is \
             unused, start all agents with the flag on new data directories. {remedy}"
        );
        let [ours, theirs] = [self, recorded].map(|flags| flags.keys.join(", "));
        ensure!(
            self.keys == recorded.keys,
            "--key is {ours}, must be as in its cluster: {theirs}. {remedy}"
        );
        let [ours, theirs] =
            [self, recorded].map(|flags| flags.hooks.as_deref().unwrap_or("not set"));
        ensure!(
            recorded.hooks.is_none() || recorded.hooks == self.hooks,
            "--hooks is {ours}, must be as in its cluster: {theirs}. {remedy}"
        );
        Ok(())
    }
}

/// Makes a new node leave the cluster after its flags were refused. If it remained as a dead voter,
/// it could cost the cluster its quorum.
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
        let id = clusterkit::internal::shell_word(node.node_id().as_str());
        tracing::warn!(
            "this node is still a member: start it with the right flags, or run `clusterkit \
             remove {id}`"
        );
    }
}

/// Rewords the error with which a cluster that has objects refuses a node without them, so that it
/// names the missing `--state`.
pub(crate) fn explain_refusal(error: StartError) -> anyhow::Error {
    if matches!(error, StartError::Join(JoinError::OlderApplication { .. })) {
        return anyhow!(STATE_IS_MISSING);
    }
    error.into()
}
