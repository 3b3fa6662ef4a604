//! The commands. `args` defines their options, and `main` dispatches to them.

pub(crate) mod backup;
pub(crate) mod change;
pub(crate) mod completions;
pub(crate) mod config;
pub(crate) mod data;
#[cfg(unix)]
mod death;
pub(crate) mod dev;
pub(crate) mod events;
pub(crate) mod inspect;
pub(crate) mod load;
pub(crate) mod new;
pub(crate) mod objects;
pub(crate) mod prestop;
#[cfg(unix)]
pub(crate) mod run;
