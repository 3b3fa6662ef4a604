//! Chooses the voters among the Raft members, as a pure function.
//!
//! There are one, three, five or seven voters, never an even number. On the leader,
//! `clusterkit-raft` finds out which members are alive and caught up, and applies the choice.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use crate::collections::{CollectTree as _, SharedSort as _};
use crate::id::RaftId;

/// One Raft member, as input for [`choose_voters`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "every input of the choice must be given"
)]
pub struct VoterCandidate {
    /// The id of the member.
    pub id: RaftId,
    /// Whether the member responds to the leader.
    pub alive: bool,
    /// Whether the member is currently a voter.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member's Raft log lags the leader's by at most a bounded number of entries.
    pub caught_up: bool,
    /// The failure domain of the member; empty if it has none.
    pub zone: Arc<str>,
}

impl VoterCandidate {
    /// Returns whether this member can be chosen: it is a voter already, or it is alive and caught
    /// up.
    const fn is_eligible(&self) -> bool {
        self.voter || (self.alive && self.caught_up)
    }
}

/// Chooses the voters among `members`, which must be all Raft members that stay in the cluster.
///
/// Order of preference: alive, already a voter, the leader, caught up, then the zone with the
/// fewest voters, then the member that joined first. If at least three zones have a live candidate,
/// no zone holds a quorum. A dead voter is replaced only by a live member that is caught up, in the
/// same change. Returns `None` if no member can be chosen, or if the choice would have no live
/// quorum: the voters must then stay unchanged.
#[must_use]
pub fn choose_voters(members: &[VoterCandidate], max_voters: u32) -> Option<BTreeSet<RaftId>> {
    let eligible: Vec<&VoterCandidate> = members.iter().filter(|m| m.is_eligible()).collect();
    let most = members.len().min(eligible.len());
    let wanted = largest_odd(most.min(usize::try_from(max_voters).unwrap_or(usize::MAX)))?;

    let live_zones: BTreeSet<&str> = eligible
        .iter()
        .filter(|member| member.alive)
        .map(|member| &*member.zone)
        .collect_tree();
    let per_zone = if live_zones.len() >= 3 && wanted >= 3 {
        wanted / 2
    } else {
        wanted
    };

    let mut left = eligible;
    let mut chosen: Vec<&VoterCandidate> = Vec::new();
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    while chosen.len() < wanted {
        let in_zone = |member: &VoterCandidate| zones.get(&*member.zone).copied().unwrap_or(0);
        let best = (0..left.len()).max_by_key(|&at| {
            let member = left[at];
            (
                in_zone(member) < per_zone,
                member.alive,
                member.voter,
                member.leader,
                member.caught_up,
                Reverse(in_zone(member)),
                Reverse(member.id),
            )
        })?;
        let member = left.swap_remove(best);
        *zones.entry(&member.zone).or_default() += 1;
        chosen.push(member);
    }

    let live = chosen.iter().filter(|member| member.alive).count();
    if live <= wanted / 2 {
        return None;
    }
    Some(chosen.iter().map(|member| member.id).collect_tree())
}

/// Returns the `members` that may vote. Members that are `retiring`, because they are drained or
/// evicted, are left out, unless they are needed to keep three voters. If only one member stays, it
/// becomes the only voter, because it would lose the quorum when the others stop. It does so only
/// if `has_whole_log` holds for it: a member that has just died still counts as alive, and making
/// it the only voter would lose the quorum.
pub fn without_retiring(
    members: Vec<VoterCandidate>,
    is_retiring: impl Fn(RaftId) -> bool,
    has_whole_log: impl Fn(RaftId) -> bool,
) -> Vec<VoterCandidate> {
    let (mut retiring, mut staying): (Vec<_>, Vec<_>) = members
        .into_iter()
        .partition(|member| is_retiring(member.id));
    let sound = staying
        .iter()
        .filter(|member| member.alive && member.is_eligible())
        .count();
    let has_taken_over = retiring.iter().all(|member| !member.voter);
    let votes_alone =
        matches!(&staying[..], [only] if sound == 1 && (has_taken_over || has_whole_log(only.id)));
    if !votes_alone {
        retiring.retain(VoterCandidate::is_eligible);
        retiring.order_by_key(|member| Reverse((member.alive, member.voter, member.leader)));
        retiring.truncate(3_usize.saturating_sub(sound));
        staying.append(&mut retiring);
    }
    staying
}

fn largest_odd(count: usize) -> Option<usize> {
    count.checked_sub(1).map(|below| below - below % 2 + 1)
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use super::*;

    /// Reads members like `1VL 2vd 3 4c@a`: `V` voter, `L` leader, `c` caught up, `d` dead,
    /// `@zone`. Voters count as caught up.
    fn members(text: &str) -> Vec<VoterCandidate> {
        let member = |word: &str| {
            let (flags, zone) = word.split_once('@').unwrap_or((word, ""));
            let id: String = flags.chars().take_while(char::is_ascii_digit).collect();
            VoterCandidate {
                id: RaftId(id.parse().unwrap()),
                alive: !flags.contains('d'),
                voter: flags.contains('V'),
                leader: flags.contains('L'),
                caught_up: flags.contains('c') || flags.contains('V'),
                zone: Arc::from(zone),
            }
        };
        text.split_whitespace().map(member).collect()
    }

    /// Checks the chosen voters. `expected` is empty if the voters must not change.
    fn check(text: &str, expected: &[u64]) {
        let members = members(text);
        let current: BTreeSet<RaftId> = members.iter().filter(|m| m.voter).map(|m| m.id).collect();
        let chosen = choose_voters(&members, 5).filter(|chosen| *chosen != current);
        let expected: BTreeSet<RaftId> = expected.iter().copied().map(RaftId).collect();
        let expected = (!expected.is_empty()).then_some(expected);
        assert_eq!(chosen, expected, "{text}");
    }

    #[test]
    fn the_number_is_odd_and_grows_with_the_members() {
        check("", &[]);
        check("1VL", &[]);
        check("1VL 2c", &[]);
        check("1VL 2c 3c", &[1, 2, 3]);
        check("1VL 2V 3V 4c", &[]);
        check("1VL 2V 3V 4c 5c", &[1, 2, 3, 4, 5]);
        check("1VL 2V 3V 4V 5V 6c 7c", &[]);
        let seven = choose_voters(&members("1VL 2V 3V 4V 5V 6c 7c"), 7).unwrap();
        assert_eq!(seven.len(), 7);
        let one = choose_voters(&members("1VL 2c 3c"), 1).unwrap();
        assert_eq!(one, BTreeSet::from([RaftId(1)]));
    }

    #[test]
    fn a_member_becomes_a_voter_only_when_it_has_the_log() {
        check("1VL 2 3", &[]);
        check("1VL 2c 3", &[]);
        check("1VL 2c 3cd", &[]);
        check("1VL 2V 3V 4c 5", &[]);
    }

    #[test]
    fn a_dead_voter_is_replaced_in_one_change_and_only_by_a_live_member() {
        check("1VL 2V 3Vd 4c", &[1, 2, 4]);
        check("1VL 2V 3Vd", &[]);
        check("1VL 2V 3Vd 4", &[]);
        check("1VL 2V 3Vd 4cd", &[]);
        check("1VL 2V 3V 4Vd 5Vd 6c", &[1, 2, 3, 4, 6]);
    }

    #[test]
    fn a_live_voter_is_not_replaced_by_a_better_one() {
        check("2V 3V 4VL 1c", &[]);
        check("1VL@a 2V@a 3V@a 4c@b", &[]);
    }

    #[test]
    fn when_members_leave_the_leader_remains_a_voter() {
        // The third voter has left the cluster.
        check("1V 2VL", &[2]);
        check("1V 2VL 4c", &[1, 2, 4]);
        check("1V 2V 4VL 5V", &[1, 2, 4]);
        // The only voter has left: the learner becomes the voter.
        check("2c", &[2]);
        check("2", &[]);
    }

    #[test]
    fn no_change_leaves_voters_without_a_live_majority() {
        check("1VL 2Vd 3Vd", &[]);
        check("1Vd 2Vd 3VL 4V 5Vd", &[]);
        // Four of five voters are left, and three of them are dead.
        check("1VL 2Vd 3Vd 4Vd", &[]);
    }

    #[test]
    fn with_three_zones_no_zone_holds_a_majority() {
        check("1VL@a 2c@a 3c@b 4c@c", &[1, 3, 4]);
        check("1VL@a 2V@a 3V@b 4c@c", &[1, 3, 4]);
        check("1VL@a 2V@a 3V@a 4c@b 5c@c 6c@c", &[1, 2, 4, 5, 6]);
        check("1VL@a 2c@a 3c@b", &[1, 2, 3]);
        // A third zone whose only member is dead does not count.
        check("1VL@a 2V@a 3V@b 4cd@c", &[]);
    }

    #[test]
    fn drained_and_evicted_members_vote_only_to_keep_three_voters() {
        for (text, retiring, expected) in [
            ("1VL 2V 3V 4Vd 5Vd", &[4, 5][..], &[1, 2, 3][..]),
            ("1VL 2V 3V 4V 5Vd", &[5], &[1, 2, 3]),
            ("1VL 2V 3V 4c", &[1], &[2, 3, 4]),
            ("1VL 2V 3Vd", &[3], &[1, 2, 3]),
            ("1VL 2V 3V 4", &[3], &[1, 2, 3]),
            ("1VL 2V 3Vd 4c", &[4], &[1, 2, 4]),
            ("1VL 2V 3V", &[1, 2], &[3]),
            ("1VL 2V 3Vd", &[1, 2], &[1, 2, 3]),
            ("1VL 9c", &[1], &[1]),
            ("1cL 2c 9V", &[1, 2], &[9]),
        ] {
            let members =
                without_retiring(members(text), |id| retiring.contains(&id.0), |id| id.0 != 9);
            let expected = expected.iter().copied().map(RaftId).collect();
            assert_eq!(
                choose_voters(&members, 5),
                Some(expected),
                "{text} {retiring:?}"
            );
        }
    }

    #[test]
    fn the_choice_is_stable() {
        for text in [
            "1VL@a 2c@a 3c@b 4c@c 5c@a 6c@b",
            "1VL 2V 3Vd 4c 5c",
            "1V@a 2VL@b 3Vd@c 4c@c 5c@a",
        ] {
            let mut members = members(text);
            let chosen = choose_voters(&members, 5).unwrap();
            for member in &mut members {
                member.voter = chosen.contains(&member.id);
            }
            assert_eq!(choose_voters(&members, 5), Some(chosen), "{text}");
        }
    }
}
