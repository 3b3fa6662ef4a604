//! The cluster's past: its recent events, its leaderships and its generations.

mod generation;
pub(super) mod recall;
mod timeline;
