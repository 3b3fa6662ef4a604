//! [`Broken`]: a violated invariant, as the oracles of this level return it.

use clusterkit_sim::Checker;

/// A violated invariant, before the time is added.
#[derive(Clone, Debug)]
pub(crate) struct Broken {
    pub(crate) rule: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Check = Result<(), Broken>;

/// Counts a run of `checker`, and returns an error with `detail` unless `holds`.
pub(crate) fn ensure(holds: bool, checker: Checker, detail: impl FnOnce() -> String) -> Check {
    checker.ran();
    if holds {
        return Ok(());
    }
    let rule = checker.name();
    let detail = detail();
    Err(Broken { rule, detail })
}
