//! [`Skipped`]: how a check says that it cannot run on this machine. `check` reports it.

use std::fmt;

use anyhow::ensure;
use xtask_launcher::works;

/// The error of a step that cannot run on this machine, with the reason. It is a failure only with
/// `--deny-skips`.
#[derive(Debug)]
pub struct Skipped(pub String);

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Skipped {}

/// Skips the step unless the command `probe` succeeds.
pub fn needs(probe: &str) -> anyhow::Result<()> {
    ensure!(
        works(probe),
        Skipped(format!("`{probe}` does not work here"))
    );
    Ok(())
}
