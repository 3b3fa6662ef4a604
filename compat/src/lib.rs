//! The examples and documentation programs of every release, compiled against today's crates.
//!
//! `cargo xtask compat` generates them from git into `target/compat`; in every other build, this crate is empty. If
//! they stop compiling, the library has broken an application. The only edits are those of `upgrade.patch`.
#![allow(
    warnings,
    clippy::all,
    reason = "frozen code uses deprecated names, and is never run"
)]

#[cfg(frozen_programs)]
include!(env!("FROZEN_PROGRAMS"));
