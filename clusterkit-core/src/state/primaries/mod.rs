//! Which replica is the primary: handovers, and the nodes that should not have that role.

mod fitness;
mod handovers;
mod policy;
mod slow_nodes;
