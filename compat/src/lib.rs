//! The examples and documentation programs of every release, compiled against today's crates.
//!
//! `cargo xtask release` adds a module. Its code never changes: if it stops compiling, the library
//! has broken an application. The only edits are marked `UPGRADE`. They stand where the first two
//! releases contradict each other, and apply the replacement that `docs/upgrade.md` gives.
#![allow(
    warnings,
    clippy::all,
    reason = "frozen code uses deprecated names, and is never run"
)]
#[rustfmt::skip]
mod release_f3c2f78;
#[rustfmt::skip]
mod release_65e241e;
#[rustfmt::skip]
mod release_92b8cec7;
