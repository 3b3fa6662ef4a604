//! [`Turns`]: who has held the lock of one object, and when. Until the first failover, at most one
//! caller may hold the lock at a time.

use std::ops::Range;
use std::time::Duration;

use clusterkit::id::RaftId;
use clusterkit_sim::Checker;
use clusterkit_sim::internal::Verdict;

use clusterkit_core::collections::SharedSort as _;

/// The key of the object whose lock is checked.
pub(super) const LOCKED: &str = "locked";

/// The longest time for which a new owner can serve before its application learns of the ownership.
const TAKEOVER_MAX: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Turns {
    pub(super) blocks: Vec<Range<Duration>>,
    pub(super) ownerships: Vec<Ownership>,
}

pub(super) struct Ownership {
    pub(super) node: RaftId,
    pub(super) begun: Duration,
    /// When the ownership ended. `None` while it lasts, or if the owner's process has died.
    pub(super) ended: Option<Duration>,
    /// The node to which the owner has given its locks in a planned handover.
    pub(super) heir: Option<RaftId>,
}

impl Turns {
    pub(super) fn check(&self) -> Verdict {
        let failover = self.first_failover().unwrap_or(Duration::MAX);
        let mut blocks = Vec::from_iter(self.blocks.iter().filter(|block| block.start < failover));
        blocks.order_by_key(|block| block.start);
        let spans_handover = |block: &&Range<Duration>| {
            self.ownerships
                .iter()
                .any(|next| next.begun < failover && block.contains(&next.begun))
        };
        Checker::HandoversKeepLocks.ran_if(blocks.iter().any(spans_handover));
        let overlap = blocks.windows(2).find(|pair| pair[1].start < pair[0].end);
        overlap.map_or(Ok(()), |pair| Err(("blocks-overlap", format!("{pair:?}"))))
    }

    fn first_failover(&self) -> Option<Duration> {
        self.ownerships
            .iter()
            .enumerate()
            .find_map(|(index, ownership)| {
                let Some(next) = self.ownerships.get(index + 1) else {
                    return ownership.ended;
                };
                let takeover = next.begun.saturating_sub(TAKEOVER_MAX);
                if ownership.heir != Some(next.node) {
                    Some(takeover.min(ownership.ended.unwrap_or(takeover)))
                } else {
                    None
                }
            })
    }
}
