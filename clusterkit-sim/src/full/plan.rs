//! [`Plan`]: the application and the faults of one run. `simulation` makes the plan for a user's
//! application.

use super::external::EtcdSite;
use super::program::Cast;
use super::scenes::draw_faults;
use crate::schedule::STORES;
use crate::{FaultKind, FaultSchedule, Rng};

/// What is known of a run before its application is chosen.
#[derive(Debug)]
pub struct Setting<'a> {
    /// The source of all randomness of the run.
    pub root: &'a Rng,
    /// The number of nodes at the start.
    pub nodes: u32,
    /// The number of zones, or 0.
    pub zones: u32,
    /// The faults, if the options of the run specify them.
    pub faults: Option<FaultSchedule>,
}

impl Setting<'_> {
    /// Draws the faults that every application gets, except for those that `cast` does not want.
    #[must_use]
    pub fn draw_faults(&self, cast: &Cast) -> FaultSchedule {
        let mut unwanted = cast.unwanted.clone();
        if !cast.has_store {
            unwanted.extend(STORES.iter().chain(&[FaultKind::Damage]));
        }
        draw_faults(self.root, self.nodes, self.zones, &unwanted)
    }
}

/// The application and the faults of one run.
#[derive(Debug)]
pub struct Plan {
    /// The application.
    pub cast: Cast,
    /// The faults.
    pub faults: FaultSchedule,
    /// The etcd control plane, or `None` if the run uses Raft.
    pub etcd: Option<Box<dyn EtcdSite>>,
}
