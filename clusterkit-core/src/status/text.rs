//! The parts of sentences that the rules share.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use crate::node::Node;
use crate::text::counted;

pub(super) fn rounded(left: Duration) -> String {
    const HOUR: u64 = 3_600;
    match left.as_secs() {
        seconds @ ..120 => format!("{} s", seconds.max(1)),
        seconds if seconds < 3 * HOUR => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds / HOUR),
    }
}

/// Returns the ids of up to three nodes, and how many more there are.
pub(super) fn names(nodes: &[&Arc<Node>]) -> String {
    let first: Vec<&str> = nodes.iter().take(3).map(|node| node.id.as_str()).collect();
    match nodes.len() {
        0..=3 => first.join(", "),
        all => format!("{} and {} more nodes", first.join(", "), all - 3),
    }
}

/// Returns "n1 is", or "n1, n2 are".
pub(super) fn nodes_are(nodes: &[&Arc<Node>]) -> String {
    format!("{} {}", names(nodes), verb(nodes.len()))
}

/// Returns "1 partition is", or "2 partitions are".
pub(super) fn partitions_are(count: usize) -> String {
    format!("{} {}", counted(count, "partition"), verb(count))
}

const fn verb(count: usize) -> &'static str {
    if count == 1 { "is" } else { "are" }
}
