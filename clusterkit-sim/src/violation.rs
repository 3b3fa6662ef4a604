//! [`Violation`]: what a checker returns when an invariant does not hold.

// xtask compiles this file too, with `check/owners.rs`. It must import nothing from this crate.

use std::fmt;
use std::time::Duration;

/// An invariant that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Violation {
    /// Short name of the invariant, without spaces. The same for every seed that violates it.
    pub rule: String,
    /// The components involved and what the checker observed, in one line.
    pub detail: String,
    /// Virtual time since the start of the run.
    pub at: Duration,
}

impl Violation {
    /// Returns a violation of `rule`, found at `at`. Each run of white space becomes a single space
    /// in `detail`, and a hyphen in `rule`.
    #[must_use]
    pub fn new(rule: &str, detail: impl fmt::Display, at: Duration) -> Self {
        let words = |text: &str, between: &str| {
            let words: Vec<&str> = text.split_whitespace().collect();
            words.join(between)
        };
        Self {
            rule: words(rule, "-"),
            detail: words(&detail.to_string(), " "),
            at,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.at.as_secs_f64();
        write!(f, "{} at {at:.6} s: {}", self.rule, self.detail)
    }
}
