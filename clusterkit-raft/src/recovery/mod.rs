//! Recovery from what Raft itself does not tolerate: a lost quorum, and storage that went back in
//! time.

pub(crate) mod divergence;
pub(crate) mod previous;
pub(crate) mod quorum_loss;
pub(crate) mod reversion;
