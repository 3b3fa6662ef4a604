//! The plain data types that the higher layers share with the lower ones, above all with commands
//! and the state.
//!
//! For example, the state contains the records of tokens, while `security` reads the state to
//! authenticate a peer. Keeping the records here avoids a dependency cycle between the two. Each
//! part re-exports its types, so users never see this module.

pub(crate) mod balancing;
pub(crate) mod clocks;
pub mod codes;
pub(crate) mod credentials;
pub(crate) mod lease_terms;
pub(crate) mod slow_node;
pub(crate) mod stop_risk;
