//! [`Timeline`]: the log index at which each recent leadership began, like the timeline history of
//! PostgreSQL.
//!
//! If most nodes are restored from copies, they use log indexes, terms and epochs a second time.
//! They elect a leader first, and the time of that election tells the two histories apart.

use alloc::sync::Arc;

use crate::id::LogIndex;
use crate::planted;
use crate::state::ClusterState;
use crate::state::records::{Segment, Timeline};
use crate::state::replay::ALARMS;

/// How many segments a timeline remembers.
const SEGMENTS_MAX: usize = 256;

impl Timeline {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether one of this timeline's leaderships begins at an index, up to `end`, at which
    /// `other` has a different entry.
    fn contradicts(&self, other: &Self, end: LogIndex) -> bool {
        let mut leaderships = self
            .0
            .range(..=end)
            .filter(|(_, segment)| **segment != Segment::Skipped);
        leaderships.any(|own| match other.0.range(..=own.0).next_back() {
            Some((_, Segment::Skipped)) => false,
            Some(theirs) => theirs != own,
            None => other.0.len() < SEGMENTS_MAX,
        })
    }
}

impl ClusterState {
    /// Returns whether this state and `other` are known to have different entries at the same log
    /// index, up to the index `committed`.
    #[must_use]
    pub fn has_forked_from(&self, other: &Self, committed: LogIndex) -> bool {
        planted!(IgnoreFork => return false);
        let end = committed.min(self.applied).min(other.applied);
        self.timeline.contradicts(&other.timeline, end)
            || other.timeline.contradicts(&self.timeline, end)
    }

    /// Begins `segment` after the last command that is applied.
    pub(in crate::state) fn begin_segment(&mut self, segment: Segment) {
        if self.feature_level < ALARMS {
            return;
        }
        let segments = &mut Arc::make_mut(&mut self.timeline).0;
        segments.insert(LogIndex(self.applied.0.max(self.generation) + 1), segment);
        if segments.len() > SEGMENTS_MAX {
            segments.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::UnixMillis;

    const ALL: LogIndex = LogIndex(u64::MAX);

    /// Returns `state` after ten entries of a leader that was elected at the time `at`.
    fn led(state: &ClusterState, at: u64) -> ClusterState {
        let mut next = state.clone();
        next.feature_level = ALARMS;
        next.begin_segment(Segment::Led(UnixMillis(at)));
        next.applied.0 = next.applied.0.max(next.generation) + 10;
        next
    }

    #[test]
    fn only_other_entries_at_the_same_index_are_a_fork() {
        let copy = led(&ClusterState::new(), 1);
        let restored = led(&copy, 3);
        let mut continued = copy.clone();
        let mut recovered = copy.clone();
        continued.applied.0 += 1;
        recovered.begin_generation(&[], copy.applied, UnixMillis(4));
        let much_later = (5..300).fold(restored.clone(), |state, at| led(&state, at));
        for (other, has_forked) in [
            (led(&copy, 2), true),
            (continued, true),
            (copy.clone(), false),
            (led(&recovered, 4), false),
            (much_later, false),
        ] {
            assert_eq!(
                restored.has_forked_from(&other, ALL),
                has_forked,
                "{:?}",
                other.timeline
            );
            assert_eq!(other.has_forked_from(&restored, ALL), has_forked);
            assert!(!other.has_forked_from(&restored, copy.applied));
        }
    }
}
