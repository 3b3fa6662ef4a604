//! Balancing by load: its settings, and the steps that it takes.
//!
//! Each quantity has one owner. The [placement](crate::placement) owns the number of replicas on
//! each node. While balancing is on, the balancer owns the primaries: plans leave them where they
//! are.
//!
//! Nodes count their work (`report`, `sketch`). The leader keeps the last samples (`book`), shows
//! them (`summary`), and decides on steps (`round`, `swap`). Only steps enter the Raft log, never
//! samples. `state/placing/load.rs` applies them.

mod book;
mod manual;
mod obstacle;
mod report;
mod round;
mod sketch;
mod summary;
mod swap;
mod table;

pub use crate::model::balancing::{
    BalanceMode, Balancing, LoadMeasure, LoadStep, StepCause, TakenStep,
};

/// What nodes and the simulator need to measure and to balance.
pub mod rules {
    pub use super::book::{LoadBook, Point};
    pub use super::manual::manual_step;
    pub use super::obstacle::Obstacle;
    pub use super::report::{Counts, HotKey, LATENCY_BUCKETS, Latencies, LoadReport};
    pub use super::round::{Outlook, Round};
    pub use super::sketch::Sketch;
    pub use super::summary::{KeyLoad, NodeSummary, PartitionLoad, Summary};
}

/// Below this number of partitions for each node, load cannot be balanced well.
pub(crate) const PARTITIONS_PER_NODE_MIN: usize = 10;

/// Returns `part` in permille of `whole`.
fn permille(part: u64, whole: u64) -> u32 {
    u32::try_from(u128::from(part) * 1_000 / u128::from(whole.max(1))).unwrap_or(u32::MAX)
}

/// Returns `value * numerator / denominator`.
fn scaled(value: u64, numerator: u64, denominator: u64) -> u64 {
    let exact = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(exact).unwrap_or(u64::MAX)
}
