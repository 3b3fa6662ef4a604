//! Other systems and processors. `target` builds for them, and `emulated` runs what it can. `dist` packs the binaries, with
//! the `notices` of the crates in them.

pub(crate) mod dist;
pub(crate) mod emulated;
mod notices;
pub(crate) mod target;
