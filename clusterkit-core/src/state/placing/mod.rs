//! Placement changes: plans and their moves, and how they are paused, retargeted or cancelled.

mod cancelled_moves;
mod load;
pub(super) mod moves;
mod pauses;
mod retarget;
mod synced;
