//! [`Broken`]: a violated invariant, as the oracles of this level return it.

/// A violated invariant, before the time is added.
#[derive(Clone, Debug)]
pub(crate) struct Broken {
    pub(crate) rule: &'static str,
    pub(crate) detail: String,
}

pub(crate) type Check = Result<(), Broken>;

/// Returns an error with `rule` and `detail` unless `holds`.
pub(crate) fn ensure(holds: bool, rule: &'static str, detail: impl FnOnce() -> String) -> Check {
    if holds {
        return Ok(());
    }
    let detail = detail();
    Err(Broken { rule, detail })
}
