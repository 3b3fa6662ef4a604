//! Runs the command `clusterkit` as a user does: `dev` with real processes, and the other commands
//! against them.
#![allow(
    clippy::unwrap_used,
    reason = "a test stops at the first thing that is wrong"
)]

mod dev;
mod guide;
mod new;
mod quorum;
#[cfg(target_os = "linux")]
mod run;
#[cfg(unix)]
mod scripts;
#[allow(dead_code, reason = "as for `template`")]
#[path = "../../src/commands/new/sqlite.rs"]
mod sqlite;
#[allow(
    dead_code,
    reason = "only its test runs here; `new` runs its `main` as an example"
)]
#[path = "../../src/commands/new/template.rs"]
mod template;
mod typed;
