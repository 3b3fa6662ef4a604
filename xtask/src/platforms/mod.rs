//! Support for other operating systems and processors. `target` builds for them, and `emulated`
//! runs the builds that can be emulated. `dist` packs the binaries, with the `notices` of the
//! crates in them.

pub(crate) mod dist;
pub(crate) mod emulated;
mod notices;
pub(crate) mod target;
