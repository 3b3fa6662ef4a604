//! The run with [`Fault::RestoreMajority`](crate::Fault::RestoreMajority): most nodes continue from
//! old copies of their directories, and the others then return with another history.
//!
//! The checkers of other runs assume a single history, so this run has its own checks. An
//! acknowledged write that a disk still had must be in the cluster, or be set aside with an alarm.
//! All replicas must be equal at the end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit::ClusterKit;
use clusterkit::alarm::AlarmKind;
use clusterkit_http::api::v1::RecoveryRequest;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};

use super::equality::await_equal;
use super::faults::Change;
use super::scenes::millis;
use super::volumes::is_last_holder;
use super::world::{QUIET_MAX, World};
use crate::coverage::{Cause, Checker};
use crate::{Unsynced, Violation};

/// How long the operator waits for the cluster before the next command.
const OPERATOR_DELAY: Duration = Duration::from_secs(8);

/// The maximum number of operator commands that a run may need.
const COMMANDS_MAX: usize = 6;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(300);

/// After this time, each replica has recorded in its WAL that a write is committed.
const CHECKPOINTED: Duration = Duration::from_millis(500);

/// The world's checks that assume a single history, and so stop at the fork.
const NEED_ONE_HISTORY: &[Checker] = &[
    Checker::StateInvariants,
    Checker::ReplicasAgree,
    Checker::FeatureLevelsNeverFall,
    Checker::OnePrimaryAnEpoch,
    Checker::OneTokenAPartition,
    Checker::OneLeaderATerm,
    Checker::OneCluster,
    Checker::AppliedIsCommitted,
    Checker::LastCopyStays,
    Checker::HookDelivery,
];

impl World {
    pub(super) fn play_fork(&mut self) -> Result<(), Violation> {
        // Without a load, the balancer moves nothing.
        self.shared.closing.store(true, Ordering::Relaxed);
        self.recover(self.now + QUIET_MAX)?;
        let mut copied = self.write_keys("copied")?;
        self.wait(Duration::from_secs(1))?;
        let all = Vec::from_iter(0..self.nodes.len());
        let restored = self.choose_majority();
        self.note(format_args!(
            "the nodes with the indexes {restored:?} are copied"
        ));
        if self.rng.chance(600) {
            self.stop_all()?;
        }
        let copy = |&index: &usize| {
            self.nodes[index]
                .disk
                .duplicate(format!("copy {index}"), self.rng.split("copy"))
        };
        let copies = Vec::from_iter(restored.iter().map(copy));

        self.start_repeatedly(&all)?;
        self.recover(self.now + QUIET_MAX)?;
        let mut kept = self.write_keys("first")?;
        kept.retain(|key| {
            all.iter()
                .any(|index| !restored.contains(index) && self.is_in_sync_for(*index, key))
        });
        self.wait(CHECKPOINTED)?;
        self.stop_all()?;

        self.has_forked = true;
        Cause::Fork.skips(NEED_ONE_HISTORY);
        for (&index, copy) in restored.iter().zip(copies) {
            self.nodes[index].disk = copy;
        }
        self.start_repeatedly(&restored)?;
        kept.extend(self.write_keys("second")?);
        if self.reunite()? {
            kept.append(&mut copied);
        }
        self.check_kept(&copied, &kept)
    }

    /// Returns a majority of the voters, and some nodes without a vote.
    fn choose_majority(&mut self) -> Vec<usize> {
        let voters = self
            .clusters()
            .next()
            .map(|cluster| cluster.metrics().log.voters)
            .unwrap_or_default();
        let votes = |index: &usize| {
            self.nodes[*index]
                .member
                .is_some_and(|member| voters.contains(&member))
        };
        let (mut chosen, others): (Vec<_>, Vec<_>) = (0..self.nodes.len()).partition(votes);
        self.rng.shuffle(&mut chosen);
        chosen.truncate(voters.len() / 2 + 1);
        chosen.extend(others.into_iter().filter(|_| self.rng.chance(500)));
        chosen
    }

    pub(super) fn clusters(&self) -> impl Iterator<Item = ClusterKit> {
        self.nodes.iter().filter_map(|node| node.probe.cluster())
    }

    fn is_in_sync_for(&self, index: usize, key: &str) -> bool {
        let node = &self.nodes[index];
        node.probe
            .cluster()
            .zip(node.member)
            .is_some_and(|(cluster, member)| {
                let view = cluster.log_view();
                view.state.partitions()[view.topology.partition(key.as_bytes()).index()]
                    .is_in_sync(member)
            })
    }

    /// Kills all processes, or shuts them down.
    fn stop_all(&mut self) -> Result<(), Violation> {
        if self.rng.chance(500) {
            self.nodes.iter().for_each(|node| node.probe.stop());
            self.wait(Duration::from_secs(3))?;
        }
        for index in 0..self.nodes.len() {
            self.crash(index, Unsynced::Kept);
        }
        Ok(())
    }

    /// Starts `nodes` once or more, so that either history may have the later terms and
    /// incarnations.
    fn start_repeatedly(&mut self, nodes: &[usize]) -> Result<(), Violation> {
        loop {
            for &index in nodes {
                self.start(index);
            }
            self.wait(Duration::from_secs(4))?;
            if self.rng.chance(700) {
                return Ok(());
            }
            self.stop_all()?;
        }
    }

    /// Sends `request` to `cluster`, and returns the HTTP status of the response, if there is a
    /// response.
    pub(super) fn send(
        &mut self,
        cluster: Option<ClusterKit>,
        request: HttpRequest,
    ) -> Result<Option<u16>, Violation> {
        let address = cluster.map(|cluster| cluster.address().to_owned());
        self.run_client(|client| async move {
            let http = HttpClient::over(client.network(), ClientLimits::default());
            Some(http.send(&address?, request).await.ok()?.status())
        })
    }

    /// Returns the keys whose writes were acknowledged.
    fn write_keys(&mut self, prefix: &str) -> Result<Vec<String>, Violation> {
        let mut acknowledged = Vec::new();
        for number in 0..self.rng.within(4..=24) {
            let key = format!("{prefix}-{number:02}");
            let cluster = self.clusters().next();
            let request = HttpRequest::post(format!("/kv/set?key={key}"))
                .body("value")
                .timeout(REQUEST_TIMEOUT);
            if self.send(cluster, request)? == Some(200) {
                acknowledged.push(key);
            }
        }
        self.note(format_args!("acknowledged {acknowledged:?}"));
        Ok(acknowledged)
    }

    /// Starts all nodes, and does what they need from an operator until the cluster is healthy.
    /// Some nodes crash meanwhile. Returns whether the operator has forcibly removed the last
    /// holder of a partition's data.
    fn reunite(&mut self) -> Result<bool, Violation> {
        let mut has_forced = false;
        for index in 0..self.nodes.len() {
            let at = self.now + millis(&mut self.rng, 0, 500);
            self.plan(at, Change::Start(index));
        }
        for _ in 0..COMMANDS_MAX {
            self.wait(Duration::from_millis(500))?;
            if self.rng.chance(500) {
                let index = self.rng.index(self.nodes.len());
                self.nodes[index].disk.crash_after(self.rng.below(200));
                self.nodes[index].dies = Some((Unsynced::Lost, Duration::from_millis(100)));
            }
            self.wait(OPERATOR_DELAY / 2)?;
            self.spare_disks();
            self.wait(OPERATOR_DELAY / 2)?;
            if self.trouble().is_none() {
                break;
            }
            let newest = self
                .clusters()
                .max_by_key(|cluster| cluster.log_view().applied);
            // A stale node returns as a new member, but a new member never replaces the last holder
            // of a partition's data.
            let state = newest
                .as_ref()
                .map(|cluster| Arc::clone(&cluster.log_view().state))
                .unwrap_or_default();
            for node in state
                .nodes()
                .filter(|node| is_last_holder(&state, node.raft_id))
                .take(1)
            {
                let request = HttpRequest::post(format!("/v1/nodes/{}/remove?force=true", node.id));
                has_forced |= self.send(newest.clone(), request)? == Some(200);
            }
            let order = RecoveryRequest::new(Vec::new());
            let status = self.send(newest, HttpRequest::post("/v1/recovery").json_body(&order))?;
            self.note(format_args!("the operator orders a recovery: {status:?}"));
        }
        self.recover(self.now + QUIET_MAX)?;
        Ok(has_forced)
    }

    /// Checks that the cluster has the keys in `copied`, and that the keys in `kept` are either in
    /// the cluster or set aside.
    fn check_kept(&mut self, copied: &[String], kept: &[String]) -> Result<(), Violation> {
        Checker::LostHistoryIsSetAside.ran();
        let mut aside = String::new();
        for node in &self.nodes {
            let names = node.disk.names_with_content();
            for name in names
                .iter()
                .filter(|name| name.starts_with("aside-") && name.matches('.').count() == 1)
            {
                let content = node.disk.directory().read(name).ok().flatten();
                aside += &String::from_utf8_lossy(&content.unwrap_or_default());
            }
        }
        let has_alarm = self
            .clusters()
            .flat_map(|cluster| cluster.log_view().state.alarms())
            .any(|alarm| alarm.kind == AlarmKind::DataLoss);
        for key in copied.iter().chain(kept) {
            let cluster = self.clusters().next();
            let status = self.send(cluster, HttpRequest::get(format!("/kv/get?key={key}")))?;
            let is_aside = aside.contains(key);
            if status != Some(200) && !(is_aside && has_alarm && kept.contains(key)) {
                let detail = format!(
                    "`{key}` has status {status:?}; set aside: {is_aside}, alarm: {has_alarm}"
                );
                return Err(Violation::new(
                    "lost-history-is-set-aside",
                    detail,
                    self.now,
                ));
            }
        }
        self.run_client(|client| async move { await_equal(&client).await })?
    }
}
