//! The machines on which the nodes run, and the failure domains that are derived from the machines
//! and the zones.

use alloc::sync::Arc;

use crate::id::RaftId;
use crate::node::Node;
use crate::state::ClusterState;

impl ClusterState {
    /// Returns the machine that `node` runs on, if it has named one.
    #[must_use]
    pub fn machine_of(&self, node: RaftId) -> Option<&Arc<str>> {
        self.application.machines.get(&node)
    }

    /// Returns a function that gives the failure domain of a node. Replicas and voters are spread
    /// over these domains. A node's domain is its zone, or its machine if all nodes are in one
    /// zone. A node that names no machine is then assumed to have a machine of its own.
    pub fn failure_domains(&self) -> impl Fn(&Node) -> Arc<str> {
        let are_machines = !self.application.machines.is_empty()
            && self
                .nodes()
                .zip(self.nodes().skip(1))
                .all(|(node, next)| node.zone == next.zone);
        move |node| {
            if !are_machines {
                return Arc::clone(&node.zone);
            }
            self.machine_of(node.raft_id)
                .map_or_else(|| node.id.as_str().into(), Arc::clone)
        }
    }

    pub(in crate::state) fn set_machine(&mut self, node: RaftId, machine: Option<Arc<str>>) {
        let machines = &mut Arc::make_mut(&mut self.application).machines;
        machines.retain(|known, _| *known != node && self.nodes.contains_key(known));
        machines.extend(machine.map(|machine| (node, machine)));
    }
}
