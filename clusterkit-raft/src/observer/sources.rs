//! Chooses the node from which an observer pulls the Raft log (its *source*), and backs off from
//! failed ones.
//!
//! This module does no IO, and time is an argument. `follow.rs` sends the requests.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::collections::SharedSort as _;
use clusterkit_core::id::RaftId;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::rpc::peers::ANY_NODE;

/// How often the backoff of a failed source can double.
const DOUBLINGS_MAX: u32 = 4;

/// A node that can be polled for committed entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    /// [`ANY_NODE`] for a seed.
    pub(crate) id: RaftId,
    pub(crate) address: Arc<str>,
}

/// A possible source, with the properties that decide its rank.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) source: Source,
    /// Whether the node is a Raft member and is not known to be down or drained.
    pub(crate) member: bool,
    pub(crate) leader: bool,
    pub(crate) same_zone: bool,
}

/// The current source, and the sources that failed.
#[derive(Debug)]
pub(crate) struct Sources {
    this: RaftId,
    /// How long a source is avoided after its first failure.
    backoff: Duration,
    failed: BTreeMap<Source, Failed>,
    /// The source that [`choose`](Self::choose) returned last.
    current: Option<Source>,
    /// Whether the current source has sent anything new since the last cross-check.
    useful: bool,
    cross_checks: usize,
}

#[derive(Clone, Copy, Debug)]
struct Failed {
    times: u32,
    avoid_until: Instant,
}

impl Sources {
    pub(crate) fn new(this: RaftId, backoff: Duration) -> Self {
        Self {
            this,
            backoff,
            failed: BTreeMap::new(),
            current: None,
            useful: false,
            cross_checks: 0,
        }
    }

    /// Chooses the source to poll.
    ///
    /// Raft members come before other nodes, the leader is the last of the members, and nodes in
    /// the same zone come first. A hash of the ids decides the rest, so that observers do not all
    /// poll the same node. A source that failed is avoided for a while, unless there is no other.
    pub(crate) fn choose(&mut self, candidates: &[Candidate], now: Instant) -> Option<Source> {
        self.failed.retain(|source, _| {
            candidates
                .iter()
                .any(|candidate| candidate.source == *source)
        });
        let best = candidates.iter().min_by_key(|candidate| {
            let until = self
                .failed
                .get(&candidate.source)
                .map(|failed| failed.avoid_until)
                .filter(|until| *until > now);
            (until, self.rank(candidate))
        })?;
        let best = best.source.clone();
        if self.current.as_ref() != Some(&best) {
            self.current = Some(best.clone());
            self.useful = false;
        }
        Some(best)
    }

    /// Chooses another source for a cross-check, in order to detect that the current source is
    /// stale. Alternates between Raft members and other nodes.
    pub(crate) fn cross_check(&mut self, candidates: &[Candidate]) -> Option<Source> {
        self.cross_checks = self.cross_checks.wrapping_add(1);
        let of = |member: bool| {
            let mut some: Vec<&Candidate> = candidates
                .iter()
                .filter(|candidate| {
                    candidate.member == member && Some(&candidate.source) != self.current.as_ref()
                })
                .collect();
            some.order_by_key(|candidate| self.rank(candidate));
            some
        };
        let wants_member = self.cross_checks % 2 == 1;
        let mut some = of(wants_member);
        if some.is_empty() {
            some = of(!wants_member);
        }
        let at = (self.cross_checks / 2).checked_rem(some.len())?;
        some.get(at).map(|candidate| candidate.source.clone())
    }

    /// Records that `source` responded, and whether the response had anything new.
    pub(crate) fn answered(&mut self, source: &Source, news: bool) {
        if news {
            self.failed.remove(source);
            self.useful |= self.current.as_ref() == Some(source);
        }
    }

    /// Records that a cross-check found something new. The current source is then treated as
    /// failed, unless it has sent something new itself.
    pub(crate) fn found_newer(&mut self, now: Instant) {
        let useful = std::mem::take(&mut self.useful);
        if let Some(current) = self.current.clone().filter(|_| !useful) {
            self.fail(&current, now);
        }
    }

    /// Records that `source` did not respond, or that this node cannot use its response.
    pub(crate) fn fail(&mut self, source: &Source, now: Instant) {
        let failed = self.failed.entry(source.clone()).or_insert(Failed {
            times: 0,
            avoid_until: now,
        });
        let doublings = failed.times.min(DOUBLINGS_MAX);
        failed.avoid_until = now + self.backoff * (1 << doublings);
        failed.times = failed.times.saturating_add(1);
    }

    fn rank(&self, candidate: &Candidate) -> (Reverse<bool>, bool, Reverse<bool>, u64) {
        let Candidate {
            source,
            member,
            leader,
            same_zone,
        } = candidate;
        let spread = match source.id {
            ANY_NODE => u64::MAX,
            id => xxh3_64_with_seed(&id.0.to_le_bytes(), self.this.0),
        };
        (Reverse(*member), *leader, Reverse(*same_zone), spread)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clusterkit_base::clock;

    use super::*;

    const BACKOFF: Duration = Duration::from_secs(3);

    /// Parses candidates like `1mL 2mz 3`: `m` Raft member, `L` leader, `z` in the same zone.
    fn candidates(text: &str) -> Vec<Candidate> {
        let candidate = |word: &str| {
            let id: String = word.chars().take_while(char::is_ascii_digit).collect();
            Candidate {
                source: Source {
                    id: RaftId(id.parse().unwrap()),
                    address: Arc::from(format!("n{id}:1")),
                },
                member: word.contains('m'),
                leader: word.contains('L'),
                same_zone: word.contains('z'),
            }
        };
        text.split_whitespace().map(candidate).collect()
    }

    fn sources() -> Sources {
        Sources::new(RaftId(9), BACKOFF)
    }

    #[track_caller]
    fn chooses(sources: &mut Sources, text: &str, now: Instant) -> u64 {
        sources.choose(&candidates(text), now).unwrap().id.0
    }

    #[test]
    fn members_come_first_with_the_same_zone_before_others_and_the_leader_last() {
        let now = clock::now();
        assert_eq!(sources().choose(&[], now), None);
        assert_eq!(chooses(&mut sources(), "1mL 2m 3z 4z", now), 2);
        assert_eq!(chooses(&mut sources(), "1mLz 2m 3mz 4m", now), 3);
        assert_eq!(chooses(&mut sources(), "1mL 3z", now), 1);
        assert_eq!(chooses(&mut sources(), "0 3 4z", now), 4);
        assert_eq!(chooses(&mut sources(), "0 3", now), 3);
    }

    #[test]
    fn observers_ask_different_members() {
        let now = clock::now();
        let asked: BTreeSet<u64> = (10..40)
            .map(|this| {
                let mut sources = Sources::new(RaftId(this), BACKOFF);
                chooses(&mut sources, "1mL 2m 3m 4m 5m", now)
            })
            .collect();
        assert_eq!(asked, BTreeSet::from([2, 3, 4, 5]));
    }

    #[test]
    fn a_source_is_avoided_for_longer_after_each_failure_unless_there_is_no_other() {
        let text = "2mz 3m 4";
        let now = clock::now();
        let mut sources = sources();
        for round in 0..6 {
            assert_eq!(chooses(&mut sources, text, now), 2, "{round}");
            sources.fail(&candidates(text)[0].source, now);
            let away = BACKOFF * (1 << round.min(DOUBLINGS_MAX));
            let almost = now + away - Duration::from_millis(1);
            assert_eq!(chooses(&mut sources, text, almost), 3, "{round}");
            assert_eq!(chooses(&mut sources, text, now + away), 2, "{round}");
            sources
                .failed
                .get_mut(&candidates(text)[0].source)
                .unwrap()
                .avoid_until = now;
        }
        sources.answered(&candidates(text)[0].source, true);
        sources.fail(&candidates(text)[0].source, now);
        assert_eq!(chooses(&mut sources, text, now + BACKOFF), 2);
        // Both members have failed, so the observer is next. Once all sources have failed, the
        // source whose backoff ends first is chosen.
        sources.fail(&candidates(text)[1].source, now);
        assert_eq!(chooses(&mut sources, text, now), 4);
        sources.fail(&candidates(text)[2].source, now);
        assert_eq!(chooses(&mut sources, text, now), 2);
    }

    #[test]
    fn cross_checks_use_all_other_sources_in_turn() {
        let text = "1mL 2m 3m 4 5 0";
        let mut sources = sources();
        let current = chooses(&mut sources, text, clock::now());
        let mut heard = BTreeSet::new();
        for _ in 0..6 {
            let other = sources.cross_check(&candidates(text)).unwrap();
            heard.insert(other.id.0);
        }
        let others: BTreeSet<u64> = (0..6).filter(|id| *id != current).collect();
        assert_eq!(heard, others);
        assert_eq!(sources.cross_check(&[]), None);
        let only_current = candidates(&format!("{current}m"));
        assert_eq!(sources.cross_check(&only_current), None);
    }

    #[test]
    fn a_stale_source_is_replaced_when_another_one_has_new_entries() {
        let text = "1mL 2mz 3m";
        let now = clock::now();
        let mut sources = sources();
        assert_eq!(chooses(&mut sources, text, now), 2);
        let current = candidates(text)[1].source.clone();
        sources.answered(&current, true);
        sources.found_newer(now);
        assert_eq!(chooses(&mut sources, text, now), 2);
        sources.answered(&current, false);
        sources.found_newer(now);
        assert_eq!(chooses(&mut sources, text, now), 3);
    }
}
