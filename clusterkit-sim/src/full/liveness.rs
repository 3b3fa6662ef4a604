//! Lasting faults, modelled on TigerBeetle's liveness mode: a quorum that has the data must serve
//! without the other nodes.
//!
//! At the fault `stay`, the world chooses that quorum. The faults of its nodes end as scheduled.
//! The faults of the other nodes, and the settings of the operator, last until every partition has
//! accepted a write through every ready node. The run then ends as usual, so the other checks see
//! those nodes return.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use clusterkit::alarm::AlarmKind;
use clusterkit_core::control::View;
use clusterkit_core::id::RaftId;
use clusterkit_core::pause::Work;
use clusterkit_http::api::backup::RESTORE_KEY;
use clusterkit_http::client::{ClientLimits, HttpClient, HttpRequest};
use futures_util::future::join_all;

use super::ending::takers;
use super::faults::Change;
use super::status::{SHOWN_WITHIN, wording};
use super::world::World;
use crate::Violation;
use crate::coverage::{Cause, Checker};

/// How long after the repair of the quorum all writes must succeed.
const SERVES_WITHIN: Duration = Duration::from_secs(60);

/// The timeout of one write, and the pause between two rounds of them.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_PAUSE: Duration = Duration::from_millis(500);

/// How long each fsync takes on a disk that keeps hanging.
const HUNG_FSYNC: Duration = Duration::from_secs(8);

/// Returns the machine whose fault is ended by `change`, if that fault can be a lasting one.
const fn repaired_machine(change: &Change) -> Option<usize> {
    match change {
        Change::Start(index)
        | Change::Resume(index)
        | Change::Wake(index)
        | Change::Room(index)
        | Change::Fast(index)
        | Change::Hang(index, _)
        | Change::Heal(index) => Some(*index),
        _ => None,
    }
}

impl World {
    /// Returns `change`, unless it would end a lasting fault. Such a change is deferred.
    pub(super) fn unless_deferred(&mut self, change: Change) -> Option<Change> {
        let Some(outside) = &self.lasting.outside else {
            return Some(change);
        };
        let stays = match &change {
            Change::Lift(_) => true,
            Change::Mend(links) => links
                .iter()
                .all(|(from, to)| outside.values().any(|host| host == from || host == to)),
            other => repaired_machine(other).is_some_and(|index| outside.contains_key(&index)),
        };
        if !stays {
            return Some(change);
        }
        if let Change::Hang(index, _) = change {
            self.nodes[index].disk.hang(HUNG_FSYNC);
        }
        self.deferred.push(change);
        None
    }

    /// Leaves as many faulty machines outside the quorum as the cluster can spare. It begins with
    /// the machines whose faults end last.
    pub(super) fn keep_faults(&mut self) {
        if !self.shared.has_lasting_faults {
            return;
        }
        let mut faulty = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let repairs = self.changes.iter().filter(|(_, change)| match change {
                Change::Mend(links) => links
                    .iter()
                    .any(|(from, to)| [from, to].contains(&&node.host)),
                other => repaired_machine(other) == Some(index),
            });
            let ends_at = repairs.map(|((at, _), _)| *at).chain(node.returns).max();
            faulty.extend(ends_at.map(|at| (at, index)));
        }
        faulty.sort_unstable();
        let impaired = Vec::from_iter(
            faulty
                .iter()
                .filter_map(|(_, index)| self.nodes[*index].member),
        );
        let mut outside = BTreeMap::new();
        for (_, index) in faulty.into_iter().rev() {
            outside.insert(index, self.nodes[index].host);
            if !self.can_spare(&outside, &impaired) {
                outside.remove(&index);
            }
        }
        let numbers = Vec::from_iter(outside.keys().map(|index| self.nodes[*index].number));
        self.note(format_args!("the faults of the nodes {numbers:?} stay"));
        self.lasting.outside = Some(outside);
        self.lasting.prolonged = numbers;
    }

    /// Returns whether the other machines have a quorum, every acknowledged write, and room for
    /// `min_in_sync` replicas.
    fn can_spare(&self, outside: &BTreeMap<usize, IpAddr>, impaired: &[RaftId]) -> bool {
        let Some(state) = self.oracle.newest().filter(|state| state.is_placed()) else {
            return false;
        };
        let inside = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(index, _)| !outside.contains_key(index));
        let inside = Vec::from_iter(inside.filter_map(|(_, node)| node.member));
        let has_quorum = self.lasting.voters.values().all(|voters| {
            voters.is_empty()
                || voters.iter().filter(|voter| inside.contains(voter)).count() * 2 > voters.len()
        });
        let has_data = state.partitions_by_id().all(|(id, partition)| {
            let eligible = state.eligible_replicas(id).iter().copied();
            // The nodes outside the quorum may still accept writes, without a member of the quorum
            // that has a fault of its own.
            let others = partition
                .members()
                .filter(|node| !inside.contains(node) && state.is_live(*node));
            let may_fall_behind = others.count() >= state.replicas_needed(partition);
            let mut complete = partition.in_sync().chain(eligible);
            let members = partition.members().filter(|node| inside.contains(node));
            members.count() >= self.durability.read_quorum(partition.members().count())
                && complete.any(|node| {
                    inside.contains(&node) && !(may_fall_behind && impaired.contains(&node))
                })
        });
        let takers = state
            .nodes()
            .filter(|node| inside.contains(&node.raft_id) && (node.takes_data() || node.evicted));
        has_quorum && has_data && takers.count() >= state.config().min_in_sync as usize
    }

    pub(super) fn watch_awaited_replicas(&mut self) {
        if let Some(state) = self
            .oracle
            .newest()
            .filter(|_| self.shared.has_lasting_faults)
        {
            self.lasting.was_awaited |= state
                .alarms()
                .iter()
                .any(|alarm| alarm.kind == AlarmKind::AwaitsReplica);
        }
    }

    /// Waits until the cluster serves in spite of the lasting faults, and then ends these faults.
    pub(super) fn check_liveness(&mut self) -> Result<(), Violation> {
        let checker = Checker::QuorumServes;
        let begun = self.now;
        let Some(outside) = self.lasting.outside.clone() else {
            return Ok(());
        };
        self.spare_disks();
        loop {
            let Some(failure) = self.probe(&outside)? else {
                checker.ran();
                break;
            };
            // Even if an exception applies, the status must have had time to show the failures.
            if let Some(cause) = self
                .exception()
                .filter(|_| self.now > begun + SHOWN_WITHIN * 3 / 2)
            {
                checker.skip(cause);
                break;
            }
            if self.now > begun + SERVES_WITHIN {
                let status = self
                    .statuses()
                    .into_iter()
                    .find(|(index, _)| !outside.contains_key(index));
                let told = status
                    .map(|(_, status)| wording(&status))
                    .unwrap_or_default();
                return Err(Violation::new(
                    checker.name(),
                    format!("{failure}; the status is {told}"),
                    self.now,
                ));
            }
            self.run_for(PROBE_PAUSE)?;
        }
        if let [sick] = Vec::from_iter(outside.keys())[..]
            && self.exception().is_none()
        {
            self.check_isolation(*sick)?;
        }
        let took = self.now - begun;
        self.note(format_args!("the faults that stayed end after {took:?}"));
        self.lasting.outside = None;
        for change in std::mem::take(&mut self.deferred) {
            self.plan(self.now, change);
        }
        self.turn()
    }

    /// Returns the operator's action that excuses partitions from serving, if there is one. The
    /// manual's page "Guarantees" lists these actions.
    fn exception(&self) -> Option<Cause> {
        let state = self.oracle.newest()?;
        if state.is_paused(Work::Repair) {
            Some(Cause::PausedRepair)
        } else if state.data(RESTORE_KEY).is_some() {
            Some(Cause::Restore)
        } else {
            let is_drained = state
                .nodes()
                .any(|node| node.status.is_live() && !node.takes_data());
            if is_drained && takers(state) < state.config().min_in_sync as usize {
                Some(Cause::TooFewNodes)
            } else {
                None
            }
        }
    }

    /// Writes to every partition through every ready node. Returns a description of a failed write,
    /// or of a node of the quorum that is not ready.
    fn probe(&mut self, outside: &BTreeMap<usize, IpAddr>) -> Result<Option<String>, Violation> {
        let mut ready = Vec::new();
        let mut unready = None;
        for (index, node) in self.nodes.iter().enumerate() {
            let _entered = node.machine.enter();
            let Some(cluster) = node
                .probe
                .cluster()
                .filter(|cluster| !node.machine.is_paused() && cluster.is_ready())
            else {
                if !outside.contains_key(&index) {
                    unready = Some(format!("node-{} is not ready", node.number));
                }
                continue;
            };
            ready.push(cluster.log_view());
        }
        let results = self.write_everywhere(&ready)?;
        Ok(unready.or_else(|| results.into_iter().find_map(Result::err)))
    }

    /// Writes to every partition through each of `nodes`. Returns how long each write took, or why
    /// it failed.
    pub(super) fn write_everywhere(
        &mut self,
        nodes: &[Arc<View>],
    ) -> Result<Vec<Result<Duration, String>>, Violation> {
        let mut writes = Vec::new();
        for topology in nodes.iter().map(|view| &view.topology) {
            for partition in 0..topology.partition_count() {
                let mut keys = (0..u32::MAX).map(|number| format!("probe{number}"));
                let key = keys.find(|key| topology.partition(key.as_bytes()).0 == partition);
                writes.extend(topology.this_node().cloned().zip(key));
            }
        }
        self.run_client(|client| async move {
            let http = &HttpClient::over(client.network(), ClientLimits::default());
            let client = &client;
            let mut sending = Vec::new();
            for (node, key) in writes {
                sending.push(async move {
                    let address = client.service(&node, "kv");
                    let subject = format!("{key} through {}", node.id);
                    let request = HttpRequest::post(format!("/kv/set?key={key}"))
                        .body("0")
                        .timeout(PROBE_TIMEOUT);
                    let begun = client.true_time();
                    let result = http
                        .send(address, request)
                        .await
                        .and_then(|response| response.require_success(address));
                    client.record_request(&subject, result.is_ok());
                    result
                        .map(|_| client.true_time() - begun)
                        .map_err(|error| format!("cannot write {subject}: {error}"))
                });
            }
            join_all(sending).await
        })
    }
}
