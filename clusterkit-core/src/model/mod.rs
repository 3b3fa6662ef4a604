//! The plain data that the higher parts share with the lower ones, above all with commands and the state.
//!
//! The state contains the records of tokens, for example, while `security` reads the state to authenticate a peer. With
//! the records here, that dependency has one direction. Each part re-exports its types, so users never see this module.

pub(crate) mod balancing;
pub(crate) mod clocks;
pub mod codes;
pub(crate) mod credentials;
pub(crate) mod lease_terms;
pub(crate) mod slow_node;
pub(crate) mod stop_risk;
