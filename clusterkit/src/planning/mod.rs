//! The parts that change where data is: plans, the balancer, the preparation of a stop, and the
//! recovery from a lost quorum.
//!
//! Each type owns its state. `admin/` and `endpoints/` call them for operators.

pub(crate) mod balancer;
pub(crate) mod planner;
pub(crate) mod prestop;
pub(crate) mod recovery;
