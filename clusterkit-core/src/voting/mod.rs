//! Which nodes vote, and which stand by to take over. Raft applies both choices, and the engine for etcd the second.

mod standbys;
mod voters;

pub use standbys::{StandbyCandidate, choose_standbys};
pub use voters::{VoterCandidate, choose_voters, without_retiring};
