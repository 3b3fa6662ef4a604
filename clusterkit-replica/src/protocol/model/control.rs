//! The control plane of the model: a short version of core's rules for one partition.

use super::*;

impl World {
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Self, &mut Partition)) {
        let mut record = self.record();
        change(self, &mut record);
        assert_eq!(record.broken_invariant(), None, "the model is wrong");
        self.add_version(record);
    }

    fn add_version(&mut self, record: Partition) {
        self.trace(|| format!("version {}: {record:?}", self.versions.len()));
        self.versions.push(record);
    }

    /// Gives the partition another primary, if a live one is in sync.
    pub(super) fn promote(&mut self, record: &mut Partition) {
        let in_sync = record.in_sync().filter(|node| !self.down[number(*node)]);
        let next = self.rng.choice(in_sync.collect::<Vec<_>>());
        let mut members: Vec<RaftId> = record.members().collect();
        members.retain(|member| Some(*member) != next);
        record.primary = next;
        record.replicas = members;
        record.epoch.0 += 1;
    }

    pub(super) fn mark_down(&mut self, node: usize) {
        if self.down[node] {
            return;
        }
        self.down[node] = true;
        self.change(|world, record| {
            if record
                .joining()
                .iter()
                .any(|joining| joining.node == id(node))
            {
                record.stage = Stage::Stable;
                record.epoch.0 += 1;
            }
            for behind in &mut record.behind {
                if behind.node == id(node) {
                    behind.stage = None;
                }
            }
            let others = record.in_sync().filter(|other| *other != id(node)).count();
            if record.is_in_sync(id(node)) && others > 0 {
                record.behind.push(OutOfSync {
                    node: id(node),
                    since: record.epoch,
                    diverged: false,
                    empty: false,
                    stage: None,
                    asked_at: WALL,
                });
            }
            if record.primary == Some(id(node)) {
                record.primary = None;
                record.replicas.push(id(node));
                world.promote(record);
            }
        });
    }

    /// Notes that `node`, which is behind, has lost its disk.
    pub(super) fn distrust(&mut self, node: usize) {
        self.change(|_, record| {
            let behind = record
                .behind
                .iter_mut()
                .find(|member| member.node == id(node));
            behind.unwrap().since = Epoch(0);
        });
    }

    /// Counts `node` as live again. With `is_new`, it returns as a new process, whose start is now
    /// in the log.
    pub(super) fn mark_up(&mut self, node: usize, is_new: bool) {
        if is_new {
            self.mark_down(node);
        }
        if !self.down[node] {
            return;
        }
        self.down[node] = false;
        let stage = self.stage();
        self.change(|world, record| {
            for behind in &mut record.behind {
                if behind.node == id(node) {
                    behind.stage = Some(stage);
                }
            }
            if record.primary.is_none() {
                world.promote(record);
            }
        });
        if is_new {
            self.show(node, self.versions.len() - 1);
        }
    }

    pub(super) fn take_report(&mut self, report: &Report) {
        let stage = self.stage();
        let mut record = self.record();
        match *report {
            Report::Unreached(by, epoch, node) => {
                if record.primary != Some(id(by)) || record.epoch != epoch || node == id(by) {
                    return;
                }
                let stage = (!self.down[number(node)]).then_some(stage);
                if record.is_in_sync(node) {
                    record.behind.push(OutOfSync {
                        node,
                        since: epoch,
                        diverged: false,
                        empty: false,
                        stage,
                        asked_at: WALL,
                    });
                } else if let Some(behind) =
                    record.behind.iter_mut().find(|member| member.node == node)
                {
                    behind.stage = stage;
                } else if let Stage::Syncing(migration) = &mut record.stage
                    && let Some(joining) = migration
                        .joining
                        .iter_mut()
                        .find(|joining| joining.node == node)
                    && let Some(stage) = stage
                {
                    joining.stage = stage;
                    joining.synced = false;
                } else {
                    return;
                }
            }
            Report::Admitted(node, stage, epoch) => {
                if record.epoch != epoch || !record.is_syncing(id(node), stage) {
                    return;
                }
                record.behind.retain(|behind| behind.node != id(node));
                if let Stage::Syncing(migration) = &mut record.stage {
                    for joining in &mut migration.joining {
                        joining.synced |= joining.node == id(node);
                    }
                }
            }
        }
        self.add_version(record);
    }

    /// Begins, ends or cancels a move, or hands the partition over.
    pub(super) fn place(&mut self) {
        let stage = self.stage();
        let choice = self.rng.u32(0..4);
        let record = self.record();
        let joining = match &record.stage {
            Stage::Syncing(migration) => migration.joining.clone(),
            _ => Vec::new(),
        };
        let spare = (0..NODES).find(|node| !record.is_member(id(*node)) && !self.down[*node]);
        if record.primary.is_none() {
        } else if let Some(joining) = joining.first() {
            if joining.synced {
                self.change(|world, record| {
                    let Stage::Syncing(migration) = std::mem::take(&mut record.stage) else {
                        return;
                    };
                    record
                        .behind
                        .retain(|member| migration.target.contains(&member.node));
                    record.primary = None;
                    record.replicas = migration.target;
                    world.promote(record);
                });
            } else if choice == 0 {
                self.change(|_, record| {
                    record.stage = Stage::Stable;
                    record.epoch.0 += 1;
                });
            }
        } else if choice == 1 {
            self.change(Self::promote);
        } else if let Some(spare) = spare {
            let mut target: Vec<RaftId> = record.members().collect();
            let replaced = self.rng.usize(0..target.len());
            target[replaced] = id(spare);
            let joining = Joining {
                node: id(spare),
                stage,
                synced: false,
                source: None,
                asked_at: WALL,
            };
            self.change(|_, record| {
                record.stage = Stage::Syncing(Migration {
                    id: stage,
                    target,
                    joining: vec![joining],
                    leaving: Vec::new(),
                    reason: clusterkit_core::event::ChangeReason::Rebalance,
                });
            });
        }
    }
}
