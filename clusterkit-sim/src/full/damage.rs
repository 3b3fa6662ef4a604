//! Injects bit rot and lost pages into the files of a node, and plays the operator who replaces a disk on which the
//! node refuses to start.

use std::time::Duration;

use super::durability::{DESTROY_DATA, Damage};
use super::hooks::CURSOR_FILE;
use super::world::World;
use crate::{Fault, FaultKind, ScheduledFault};

/// The file of `OnDisk`. It is hit more often and in more places than the others, because most of its pages are unused.
const DATABASE: &str = "replica.store";
const DATABASE_PERMILLE: u32 = 750;
const DATABASE_PLACES_MAX: u64 = 12;

/// Number of damages in a thousand that aim at the records of the clients, which are decimal numbers. The others hit any
/// byte that is not zero.
const RECORDS_PERMILLE: u32 = 600;

impl World {
    /// Stops `node`, and damages its files before it starts again at `until`. Nothing happens if another fault may
    /// destroy the other replicas: damage is found late, so no checker could tell which loss to excuse.
    pub(super) fn plan_damage(&mut self, node: u32, pages: bool, until: Duration) {
        let destroys = |it: &ScheduledFault| match it.fault.kind() {
            FaultKind::Damage => false,
            FaultKind::LoseCopy | FaultKind::CopyDirectory => true,
            kind => {
                DESTROY_DATA.contains(&kind)
                    || matches!(it.fault, Fault::Remove { force: true, .. })
            }
        };
        let is_alone = self.damage.is_none() && !self.faults.faults().iter().any(destroys);
        let index = self
            .running(node)
            .filter(|_| is_alone && self.nodes.len() >= 3);
        if let Some(index) = index.filter(|&it| self.others_hold(it)) {
            self.damage = Some(Damage::Due(index, pages));
            self.stop(node, false, until);
        }
    }

    /// Damages one file of node `index`, if that is due. No process runs there.
    pub(super) fn damage_files(&mut self, index: usize) {
        let Some(Damage::Due(due, pages)) = self.damage else {
            return;
        };
        if due != index || !self.others_hold(index) {
            return;
        }
        self.damage = Some(Damage::Done(index));
        let (mut rng, disk) = (self.rng.split("damage"), self.nodes[index].disk.clone());
        let mut names = disk.names_with_content();
        names.retain(|name| name != CURSOR_FILE);
        let (name, places) =
            match names.iter().any(|it| it == DATABASE) && rng.chance(DATABASE_PERMILLE) {
                true => (DATABASE, rng.within(1..=DATABASE_PLACES_MAX)),
                false => (rng.pick(&names).map_or("", String::as_str), 1),
            };
        let number = self.nodes[index].number;
        let target: fn(&[u8]) -> bool = match rng.chance(RECORDS_PERMILLE) {
            true => |bytes| bytes.iter().all(u8::is_ascii_digit),
            false => |bytes| bytes[0] != 0,
        };
        for _ in 0..places {
            let at = disk.spoil(name, target, pages, &mut rng);
            self.note(format_args!("node-{number} has damage in {name} at {at:?}"));
        }
        self.durability.destroy(number);
    }

    /// Wipes the disk of node `index` if it has refused to start with `error` because of the damage. Returns whether
    /// it has.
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
