//! [`Row`]: how the simulator searches for one planted bug. `table` lists the bugs.

use clusterkit_sim::{Checker, Level};

/// One bug of the table.
pub(super) struct Row {
    pub(super) name: &'static str,
    /// The check that must find it.
    pub(super) check: Checker,
    pub(super) level: Level,
    /// Number of seeds within which the simulator must find the bug.
    pub(super) limit: u64,
    /// A seed within the limit that has found the bug. It runs first, and saves a long search for
    /// as long as it still finds the bug.
    pub(super) known_seed: Option<u64>,
    /// Effect of the bug, for humans.
    pub(super) breaks: &'static str,
    /// Number of nodes and a fixed fault schedule, for bugs that random faults trigger too rarely.
    pub(super) scene: Option<(u32, &'static str)>,
    pub(super) is_on_etcd: bool,
    pub(super) has_objects: bool,
}

impl Row {
    pub(super) const fn with_scene(mut self, nodes: u32, faults: &'static str) -> Self {
        self.scene = Some((nodes, faults));
        self
    }

    pub(super) const fn with_known_seed(mut self, seed: u64) -> Self {
        assert!(seed <= self.limit);
        self.known_seed = Some(seed);
        self
    }
}

pub(super) const fn core(
    name: &'static str,
    check: Checker,
    limit: u64,
    breaks: &'static str,
) -> Row {
    let level = Level::Core;
    Row {
        name,
        check,
        level,
        limit,
        known_seed: None,
        breaks,
        scene: None,
        is_on_etcd: false,
        has_objects: false,
    }
}

pub(super) const fn full(
    name: &'static str,
    check: Checker,
    limit: u64,
    breaks: &'static str,
) -> Row {
    Row {
        level: Level::Full,
        ..core(name, check, limit, breaks)
    }
}

pub(super) const fn objects(
    name: &'static str,
    check: Checker,
    limit: u64,
    breaks: &'static str,
) -> Row {
    Row {
        has_objects: true,
        ..full(name, check, limit, breaks)
    }
}

pub(super) const fn etcd(
    name: &'static str,
    check: Checker,
    limit: u64,
    breaks: &'static str,
) -> Row {
    Row {
        is_on_etcd: true,
        ..full(name, check, limit, breaks)
    }
}
