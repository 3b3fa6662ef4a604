//! Which nodes are voters, and which are standbys. The Raft control plane applies both choices; the
//! engine for etcd uses only the choice of standbys.

mod standbys;
mod voters;

pub use standbys::{StandbyCandidate, choose_standbys};
pub use voters::{VoterCandidate, choose_voters, without_retiring};
