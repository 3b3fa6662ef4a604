//! Injects bit rot, lost pages and lost WAL tails into the files of a node. Also plays the operator
//! who replaces a disk on which the node refuses to start.

use std::time::Duration;

use super::durability::{DESTROY_DATA, Damage};
use super::faults::Change;
use super::hooks::CURSOR_FILE;
use super::world::World;
use crate::disk::SimDisk;
use crate::{Fault, FaultKind, ScheduledFault, Unsynced};

/// The file of `OnDisk`. It is damaged more often and in more places than the other files, because
/// most of its pages are unused.
const DATABASE: &str = "replica.store";
const DATABASE_PERMILLE: u32 = 750;
const DATABASE_PLACES_MAX: u64 = 12;

/// How many of a thousand corruptions aim at the records of the clients, which are decimal numbers.
/// The others hit any byte that is not zero.
const RECORDS_PERMILLE: u32 = 600;

impl World {
    /// Returns the index of `node` if the fault `own` may be injected into it. That is not allowed
    /// if another fault can destroy the other replicas: damage is found late, so no checker could
    /// tell which loss to excuse.
    fn only_bad_disk(&self, node: u32, own: FaultKind) -> Option<usize> {
        let destroys = |scheduled: &ScheduledFault| match scheduled.fault.kind() {
            kind if kind == own => false,
            FaultKind::LoseCopy | FaultKind::CopyDirectory => true,
            kind => {
                DESTROY_DATA.contains(&kind)
                    || matches!(scheduled.fault, Fault::Remove { force: true, .. })
            }
        };
        let is_alone = self.damage.is_none() && !self.faults.faults().iter().any(destroys);
        self.running(node)
            .filter(|_| is_alone && self.nodes.len() >= 3)
    }

    /// Kills `node`, and rolls one of its WALs back to the copy that was made for this fault. The
    /// node starts again at `until`.
    pub(super) fn lose_wal_end(&mut self, node: u32, is_raft: bool, until: Duration) {
        let Some(index) = self.only_bad_disk(node, FaultKind::LoseWalEnd) else {
            return;
        };
        let name = if is_raft {
            "clusterkit.wal"
        } else {
            "replica.log"
        };
        let machine = &self.nodes[index];
        let earlier = machine
            .copies
            .last()
            .filter(|(_, starts, _)| *starts == machine.starts);
        let content = |disk: &SimDisk| disk.directory().read(name).ok().flatten();
        let earlier = earlier.filter(|(.., copy)| content(copy) != content(&machine.disk));
        let Some(earlier) = earlier
            .and_then(|(.., copy)| copy.copy(name))
            .filter(|_| content(&machine.disk).is_some())
        else {
            return;
        };
        self.crash(index, Unsynced::Kept);
        self.nodes[index].disk.put(name, Some(&earlier));
        self.note(format_args!("node-{node} has lost the end of {name}"));
        // Without this file, only the comparison with another complete log can reveal the loss.
        if !is_raft && self.others_are_complete(index) && self.rng.split("end file").chance(500) {
            self.nodes[index].disk.put("replica.log.end", None);
            self.note(format_args!("node-{node} has lost replica.log.end too"));
        }
        self.damage = Some(Damage::Done(index));
        self.durability.destroy(node);
        if is_raft {
            // The node returns as a new member.
            self.count_lost_disk(node);
            self.lose_disk(index);
        }
        self.plan(until, Change::Start(index));
    }

    /// Returns whether every partition has all its writes on a node other than `index`, even if
    /// that other node is down.
    fn others_are_complete(&self, index: usize) -> bool {
        self.oracle.newest().is_some_and(|state| {
            state.partitions_by_id().all(|(id, partition)| {
                let eligible = state.eligible_replicas(id).iter().copied();
                let mut complete = partition.in_sync().chain(eligible);
                complete.any(|node| Some(node) != self.nodes[index].member)
            })
        })
    }

    /// Stops `node`, and damages its files before it starts again at `until`.
    pub(super) fn plan_damage(&mut self, node: u32, pages: bool, until: Duration) {
        let index = self.only_bad_disk(node, FaultKind::Damage);
        if let Some(index) = index.filter(|&index| self.others_hold(index)) {
            self.damage = Some(Damage::Due(index, pages));
            self.stop(node, false, until);
        }
    }

    /// Damages one file of node `index`, if damage is planned for that node. No process is running
    /// on it.
    pub(super) fn damage_files(&mut self, index: usize) {
        let Some(Damage::Due(due, pages)) = self.damage else {
            return;
        };
        if due != index || !self.others_hold(index) {
            return;
        }
        self.damage = Some(Damage::Done(index));
        let mut rng = self.rng.split("damage");
        let disk = self.nodes[index].disk.clone();
        let mut names = disk.names_with_content();
        names.retain(|name| name != CURSOR_FILE);
        let (name, places) =
            if names.iter().any(|name| name == DATABASE) && rng.chance(DATABASE_PERMILLE) {
                (DATABASE, rng.within(1..=DATABASE_PLACES_MAX))
            } else {
                (rng.pick(&names).map_or("", String::as_str), 1)
            };
        let number = self.nodes[index].number;
        let target: fn(&[u8]) -> bool = if rng.chance(RECORDS_PERMILLE) {
            |bytes| bytes.iter().all(u8::is_ascii_digit)
        } else {
            |bytes| bytes[0] != 0
        };
        for _ in 0..places {
            let at = disk.spoil(name, target, pages, &mut rng);
            self.note(format_args!("node-{number} has damage in {name} at {at:?}"));
        }
        self.durability.destroy(number);
    }

    /// Wipes the disk of node `index` if the node has refused to start with `error` because of the
    /// damage. Returns whether the disk was wiped.
    pub(super) fn replace_damaged_disk(&mut self, index: usize, error: &str) -> bool {
        let names_damage = error.contains("damaged") || error.contains("the store has kept");
        if self.damage != Some(Damage::Done(index)) || !names_damage {
            return false;
        }
        self.damage = Some(Damage::Replaced);
        self.wiped(self.nodes[index].number);
        self.lose_disk(index);
        self.nodes[index].disk.wipe();
        true
    }
}
