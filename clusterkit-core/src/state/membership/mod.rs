//! Cluster membership: joins, stops, removals, tokens and the machines of the nodes.

mod intents;
mod machines;
pub(super) mod members;
pub(super) mod removals;
mod security;
pub(super) mod stop_risks;
mod stops;
