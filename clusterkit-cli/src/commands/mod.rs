//! The commands. `args` defines their options, and `main` dispatches to them.

pub(crate) mod change;
pub(crate) mod completions;
pub(crate) mod data;
pub(crate) mod dev;
pub(crate) mod inspect;
