//! The oracles: checkers that watch a run from outside.

pub(crate) mod commands;
pub(crate) mod convergence;
pub(crate) mod decisions;
pub(crate) mod facts;
pub(crate) mod tokens;
pub(crate) mod violation;
