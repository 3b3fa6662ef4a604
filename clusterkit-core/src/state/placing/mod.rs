//! Changes of the placement: plans, their moves, and what pauses, redirects or cancels them.

mod cancelled_moves;
mod load;
pub(super) mod moves;
mod pauses;
mod retarget;
mod synced;
