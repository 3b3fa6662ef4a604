//! Starts the process of a node, with the seeds, clock and profile that it has at that moment.

use std::sync::Arc;

use super::{Node, World};
use crate::full::hooks::{CURSOR_FILE, Cursor, Notes, Recorder};
use crate::full::profiles;
use crate::full::program::{self, HTTP_PORT, Start};

/// This many of the first nodes always stay in the seed lists.
const FIRST_SEEDS: u32 = 3;

impl World {
    /// Returns the nodes that appear in the seed list of a process that starts now: the first
    /// members, and later ones that are not being removed.
    pub(super) fn seeds(&self) -> impl Iterator<Item = &Node> {
        // A platform's name resolves only to the pods that exist.
        let first =
            self.shared.begun_with.min(FIRST_SEEDS) * u32::from(self.shared.platform.is_none());
        let nodes = || self.nodes.iter().filter(|node| !node.is_copy);
        // Some lists name only the first node.
        let gone = nodes().filter(move |node| node.dismissed && node.number <= first);
        let is_terminating =
            |node: &Node| self.shared.platform.is_some() && node.machine.is_running();
        nodes()
            .filter(move |node| !node.dismissed || is_terminating(node))
            .chain(gone)
    }

    /// Starts node `index`, unless it runs or must stay away.
    pub(in crate::full) fn start(&mut self, index: usize) {
        let seeds = self.seeds();
        let seeds = seeds.map(|node| format!("{}:{HTTP_PORT}", node.host));
        let seeds = seeds.collect();
        self.name_nodes();
        if self.nodes[index].machine.is_running() || self.nodes[index].retired {
            return;
        }
        self.damage_files(index);
        let node = &mut self.nodes[index];
        let number = node.number;
        let newest = self.oracle.newest();
        let earlier = newest
            .zip(node.member)
            .and_then(|(state, me)| state.node(me));
        node.earlier = earlier.map(|earlier| earlier.incarnation);
        node.known_since = None;
        let boot = self.fabric.boot(node.host);
        node.starts += 1;
        node.seen = 0;
        node.applied = 0;
        node.told_to_stop = None;
        (node.probe, node.wall_shift) = (Arc::default(), Arc::new(node.clock_error.into()));
        let mut rng = self.rng.split_at(&format!("node-{number}"), node.starts);
        let recorder = Recorder::new(Arc::clone(&self.fabric), node.disk.clone());
        let found = node.disk.directory().read(CURSOR_FILE).ok().flatten();
        node.notes = self.notes.len();
        self.notes.push(Notes {
            recorder: Arc::clone(&recorder),
            cursor: found.as_deref().and_then(Cursor::parse),
            member: None,
        });
        let profiles = profiles::at(&self.faults, self.now);
        let start = Start {
            profile: profiles[rng.split("profile").index(profiles.len())],
            number,
            host: node.host,
            boot,
            zone: match node.zone {
                0 => String::new(),
                zone => format!("zone-{zone}"),
            },
            began: self.now,
            wall_shift: Arc::clone(&node.wall_shift),
            may_form: !self.formed,
            older: node.older,
            seeds,
            lists: self.lists,
            shared: Arc::clone(&self.shared),
            directory: node.disk.directory(),
            rng: rng.split("identities"),
            probe: Arc::clone(&node.probe),
            recorder,
        };
        node.machine
            .start(self.now, &mut rng, || program::run(start));
        self.trace
            .line(self.now, format_args!("node-{number} starts"));
    }
}
