//! Injects the faults that destroy, replace or copy the data of a node, and checks that a member
//! loses its log only through such faults.

use std::sync::atomic::Ordering;
use std::time::Duration;

use clusterkit_core::event::EventKind;
use clusterkit_core::id::RaftId;

use super::durability::Damage;
use super::faults::{Change, Found};
use super::machine::TURN;
use super::status::wording;
use super::world::{Node, World};
use crate::coverage::{Cause, Checker};
use crate::disk::SimDisk;
use crate::{Fault, FaultKind, Unsynced, Violation};

/// Longest time until the members of a partition have found each other after a start.
const REGROUPED: Duration = Duration::from_secs(4);

/// How long the original node is stopped while a process runs on a copy of its directory. The
/// supervisor of the copy tries to start it twice in that time.
const ORIGINAL_AWAY: Duration = Duration::from_millis(900);

/// The prefix of the file names of the application's store.
const STORE_FILES: &str = "replica.";

impl World {
    /// Passes the newest cluster state to `durability`.
    pub(super) fn watch_durability(&mut self) {
        let Some(state) = self.oracle.newest() else {
            return;
        };
        let is_announced = |number: u32| {
            let mut nodes = self.nodes.iter().filter(|node| node.number == number);
            nodes.any(|node| {
                node.probe.cluster().is_some_and(|cluster| {
                    let known = state.node_by_id(cluster.node_id().as_str());
                    known.is_some_and(|known| known.incarnation == cluster.incarnation())
                })
            })
        };
        self.durability.observe(state, self.now, &is_announced);
        self.durability
            .destroyed
            .retain(|&number| !is_announced(number));
    }

    /// Checks that node `index`, which is the member `me`, has not replaced the member `former`
    /// that it was on the same disk. A node does that when it has lost acknowledged entries, and
    /// the cluster's recovery must not hide the loss.
    pub(super) fn check_replacement(
        &self,
        index: usize,
        former: RaftId,
        me: RaftId,
    ) -> Result<(), Violation> {
        let node = &self.nodes[index];
        // A member's id is the log index of its join.
        let mut of_join = self.committed.iter().filter(|event| event.index.0 == me.0);
        let was_replaced = of_join
            .any(|event| matches!(&event.kind, EventKind::NodeLeft(left) if left.node == former));
        // A process that runs on a copy of the directory makes the original directory stale.
        let is_damaged = self.damage == Some(Damage::Done(index));
        if !was_replaced {
            return Ok(());
        }
        if is_damaged || self.faults.has(FaultKind::CopyDirectory) {
            Checker::MembersKeepTheirLog.skip(Cause::StaleDirectory);
            return Ok(());
        }
        let number = node.number;
        let detail = format!("node-{number} replaced member {former}, although its disk is intact");
        Err(Violation::new("member-lost-its-log", detail, self.now))
    }

    /// Records that all data of node `number` is lost.
    pub(super) fn wiped(&mut self, number: u32) {
        self.durability.destroy(number);
        self.count_lost_disk(number);
    }

    pub(super) fn count_lost_disk(&mut self, number: u32) {
        self.wiped.insert(number);
        let disks_lost = &self.shared.disks_lost;
        disks_lost.store(self.wiped.len(), Ordering::Relaxed);
    }

    /// Copies the data directory of `node`, for [`Self::restore_directory`].
    pub(super) fn back_up(&mut self, node: u32) {
        if let Some(index) = self.running(node) {
            let rng = self.rng.split("backup");
            let node = &mut self.nodes[index];
            if node.probe.cluster().is_some() {
                let backup = node.disk.duplicate(format!("node-{}", node.number), rng);
                node.backups.push((self.now, backup));
            }
        }
    }

    /// Ends the process of `node`, and restores the copy of its data directory that was made at
    /// `made`.
    pub(super) fn restore_directory(&mut self, node: u32, made: Duration, until: Duration) {
        // It is safe for a voter to forget the entries that it has acknowledged only while the
        // other voters have them.
        let is_safe = self.is_undisturbed(until) && self.nodes.len() >= 3;
        let Some(index) = self.running(node).filter(|_| is_safe) else {
            return;
        };
        let backups = &mut self.nodes[index].backups;
        let Some(at) = backups.iter().position(|(at, _)| *at >= made) else {
            return;
        };
        let (_, backup) = backups.remove(at);
        self.wiped(node);
        self.lose_disk(index);
        self.take_down(index, Unsynced::Lost, true);
        self.nodes[index].disk = backup;
        self.plan(until, Change::Start(index));
    }

    /// Ends the process of `node`, or all processes with `all`, and replaces the store of its
    /// application. The processes start again at `until`.
    pub(super) fn spoil_store(&mut self, node: u32, all: bool, found: &Found, until: Duration) {
        let Some(index) = self.running(node).filter(|_| self.has_store) else {
            return;
        };
        let copies = self.nodes[index].copies.iter();
        let is_found = |at: Duration| matches!(found, Found::Copy(made) if *made == at);
        let copy = copies.rev().find(|(at, ..)| is_found(*at)).cloned();
        let foreign = match found {
            Found::Other(of) => self.index(*of).filter(|&of| of != index),
            Found::Nothing | Found::Copy(_) => None,
        };
        let foreign = foreign.map(|of| self.nodes[of].disk.clone());
        // If a copy was made while the last process ran, the label does not show that the copy is
        // old. The application must then compare its records with the records of the other members,
        // so all members must return soon.
        let young = copy
            .as_ref()
            .is_some_and(|&(_, starts, _)| starts == self.nodes[index].starts);
        let is_last = self.was_spoiled || !self.others_hold(index);
        let is_compared = !is_last && (!all || self.is_undisturbed(until));
        let copy = copy.filter(|_| !young || is_compared);
        self.durability.destroy(node);
        if is_last {
            self.count_lost_disk(node);
        }
        self.was_spoiled = true;
        for other in 0..self.nodes.len() {
            if other == index || all && self.nodes[other].machine.is_running() {
                self.crash(other, Unsynced::Kept);
                self.plan(until, Change::Start(other));
            }
        }
        let what = match (&copy, &foreign) {
            (Some(_), _) => "an old",
            (None, Some(_)) => "a foreign",
            (None, None) => "no",
        };
        self.note(format_args!("node-{node} has {what} store, young: {young}"));
        let copy = copy.map(|(.., copy)| copy).or(foreign);
        let disk = &self.nodes[index].disk;
        let names = copy
            .iter()
            .chain([disk])
            .flat_map(SimDisk::names_with_content);
        for name in Vec::from_iter(names.filter(|name| name.starts_with(STORE_FILES))) {
            disk.put(
                &name,
                copy.as_ref().and_then(|source| source.copy(&name)).as_ref(),
            );
        }
    }

    /// Starts a process on a copy of the data directory of `node`. With `down`, the process of the
    /// node dies first and returns while the copy runs.
    pub(super) fn copy_directory(&mut self, node: u32, down: bool, lasts: Duration) {
        let until = self.now + lasts;
        // A process that reaches no member cannot detect that it runs on a copy.
        let Some(index) = self.running(node).filter(|_| self.is_undisturbed(until)) else {
            return;
        };
        if !self.has_other_members(index) {
            return;
        }
        if down {
            self.crash(index, Unsynced::Kept);
            self.plan(self.now + lasts / 2, Change::Start(index));
        }
        let host = self.new_host();
        let zone = self.nodes[index].zone;
        let rng = self.rng.split_at("copy", self.nodes.len() as u64);
        let disk = self.nodes[index]
            .disk
            .duplicate(format!("copy of node-{node}"), rng);
        self.add_on(disk, node, zone, host);
        let copy = self.nodes.len() - 1;
        self.nodes[copy].is_copy = true;
        self.start(copy);
        self.plan(until, Change::Discard(copy));
    }

    /// Restarts the original node after the copy on machine `index` has been refused for the first
    /// time. The copy's supervisor keeps trying.
    pub(super) fn handle_refused_copy(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        if node.is_copy && !std::mem::replace(&mut node.was_refused, true) {
            let number = node.number;
            self.stop(number, false, self.now + ORIGINAL_AWAY);
        }
    }

    /// Deletes all files of `node` while its process runs. The operator checks the status at the
    /// time `until`.
    pub(super) fn delete_directory(&mut self, node: u32, until: Duration) {
        if let Some(index) = self.running(node) {
            let disk = &self.nodes[index].disk;
            for name in disk.names_with_content() {
                disk.put(&name, None);
            }
            self.lasting.deleted = Some((index, until));
            let lasts = Duration::ZERO;
            self.plan(until + TURN, Change::Fault(Fault::Wipe { node, lasts }));
        }
    }

    /// Checks that the status reports a deleted directory to the operator.
    pub(super) fn check_deleted_directory(&mut self) -> Result<(), Violation> {
        let Some((index, _)) = self
            .lasting
            .deleted
            .take_if(|(_, until)| *until <= self.now)
        else {
            return Ok(());
        };
        // If the process needed one of the files, it has exited, which the operator also sees.
        if self.nodes[index].starts > 1 {
            return Ok(());
        }
        let checker = Checker::LostDirectoryIsShown;
        for (_, status) in self.statuses() {
            checker.ran();
            if !status
                .notices
                .iter()
                .any(|notice| notice.kind == "data_directory")
            {
                return Err(Violation::new(checker.name(), wording(&status), self.now));
            }
        }
        Ok(())
    }

    /// Returns true if the log names a live member besides node `index`.
    fn has_other_members(&self, index: usize) -> bool {
        let me = self.nodes[index].member;
        self.oracle.newest().is_some_and(|state| {
            let mut nodes = state.nodes();
            nodes.any(|node| node.status.is_live() && Some(node.raft_id) != me)
        })
    }

    /// Removes the machine with a copied data directory and everything that was written there.
    pub(super) fn discard(&mut self, index: usize) {
        let original = self.index(self.nodes[index].number);
        let original = original.map(|original| &self.nodes[original]);
        let is_back = |machine: &Node| machine.probe.cluster().is_some();
        if let Some(original) =
            original.filter(|original| !is_back(original) && !self.nodes[index].was_refused)
        {
            // Other members may have been in contact with the copy already. Then the copy is the
            // member, and the original is not.
            self.nodes[index].member = self.nodes[index].member.or(original.member);
        }
        self.take_down(index, Unsynced::Lost, true);
        self.nodes[index].retired = true;
        if self.nodes[index].member.is_some() {
            self.wiped(self.nodes[index].number);
            self.lose_disk(index);
        }
    }

    /// Returns true if no other fault of the schedule is in force until the members have found each
    /// other after a start at `until`.
    fn is_undisturbed(&self, until: Duration) -> bool {
        self.faults.is_calm(self.now, until, REGROUPED)
    }

    /// Returns true if another live member has an in-sync replica of every partition that node
    /// `index` has in sync.
    pub(super) fn others_hold(&self, index: usize) -> bool {
        let (Some(me), Some(state)) = (self.nodes[index].member, self.oracle.newest()) else {
            return false;
        };
        let live = |node: &RaftId| *node != me && state.is_live(*node);
        let mut held = state
            .partitions()
            .iter()
            .filter(|partition| partition.is_in_sync(me));
        held.all(|partition| partition.in_sync().any(|node| live(&node)))
    }

    /// Records that the disk of node `index` is lost, or that the node never starts again. The
    /// cluster is lost when no quorum of its voters is left, or no member: see [`Self::find_loss`].
    pub(super) fn lose_disk(&mut self, index: usize) {
        self.without_disk.extend(self.nodes[index].member.take());
        // With a single node, its disk is the whole cluster.
        self.is_lost |= self.nodes.len() == 1;
        self.find_loss();
    }

    /// Records whether the cluster is lost, as far as the running processes know its voters.
    pub(super) fn find_loss(&mut self) {
        let is_gone = |id: &RaftId| self.without_disk.contains(id);
        // Uses the list of voters of every node, because a change of voters may be in progress.
        let accounts = self.nodes.iter().filter_map(|node| node.probe.cluster());
        let accounts: Vec<Vec<RaftId>> = accounts.map(|node| node.metrics().log.voters).collect();
        self.is_lost |= accounts.iter().any(|voters| {
            let gone = voters.iter().filter(|id| is_gone(id));
            gone.count() * 2 >= voters.len() && self.etcd.is_none()
        });
        self.is_lost |= self.oracle.newest().is_some_and(|state| {
            let mut members = state.nodes().map(|node| node.raft_id);
            members.len() > 0 && members.all(|id| is_gone(&id))
        });
    }
}
