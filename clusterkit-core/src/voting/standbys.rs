//! Chooses the standbys (Raft learners) among the nodes, as a pure function.
//!
//! The number of members is limited, because the leader sends heartbeats and every entry to each of
//! them. The slots that voters do not use are for standbys, which replace voters that fail. All
//! other nodes are observers. `voters.rs` chooses the voters, and the control plane applies both
//! choices.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::cmp::Reverse;

use crate::collections::CollectTree as _;
use crate::id::RaftId;

use crate::voting::voters::{VoterCandidate, choose_voters};

/// One node of the cluster, as input for [`choose_standbys`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(
    clippy::exhaustive_structs,
    reason = "every input of the choice must be given"
)]
pub struct StandbyCandidate {
    /// The id of the node.
    pub id: RaftId,
    /// Whether the leader considers the node alive.
    pub alive: bool,
    /// Whether the node is currently a voter.
    pub voter: bool,
    /// Whether the node is currently a learner.
    pub learner: bool,
    /// The failure domain of the node; empty if it has none.
    pub zone: Arc<str>,
}

/// Chooses the standbys among `nodes`, which must be all nodes of the cluster.
///
/// The Raft membership has room for `max_voters` plus `standbys` members. The standbys get all
/// slots that the current voters do not use.
///
/// Order of preference: nodes that should become voters (because a zone holds too many votes, or
/// there are too few voters), alive, already a standby, then the zone with the fewest Raft members,
/// then the node that joined first. So a dead standby is replaced only by a live node, and a live
/// standby only by a node that should become a voter.
#[doc(alias = "choose_learners")]
#[must_use]
pub fn choose_standbys(
    nodes: &[StandbyCandidate],
    max_voters: u32,
    standbys: u32,
) -> BTreeSet<RaftId> {
    let voters = nodes.iter().filter(|node| node.voter).count();
    let room = usize::try_from(max_voters.saturating_add(standbys)).unwrap_or(usize::MAX);
    let room = room.saturating_sub(voters);
    let mut left: Vec<&StandbyCandidate> = nodes.iter().filter(|node| !node.voter).collect();
    if left.len() <= room {
        return left.into_iter().map(|node| node.id).collect_tree();
    }
    let future_voters = future_voters(nodes, max_voters);
    let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes.iter().filter(|node| node.voter) {
        *zones.entry(&node.zone).or_default() += 1;
    }
    let mut chosen = BTreeSet::new();
    while chosen.len() < room {
        let best = (0..left.len()).max_by_key(|&at| {
            let node = left[at];
            let in_zone = zones.get(&*node.zone).copied().unwrap_or(0);
            (
                future_voters.contains(&node.id),
                node.alive,
                node.learner,
                Reverse(in_zone),
                Reverse(node.id),
            )
        });
        let Some(best) = best else {
            break;
        };
        let node = left.swap_remove(best);
        *zones.entry(&node.zone).or_default() += 1;
        chosen.insert(node.id);
    }
    chosen
}

/// Returns the nodes that would be voters if every node were caught up.
fn future_voters(nodes: &[StandbyCandidate], max_voters: u32) -> BTreeSet<RaftId> {
    let voters = nodes.iter().map(|node| VoterCandidate {
        id: node.id,
        alive: node.alive,
        voter: node.voter,
        // Prefers standbys to observers.
        leader: node.learner,
        caught_up: true,
        zone: Arc::clone(&node.zone),
    });
    choose_voters(&voters.collect::<Vec<_>>(), max_voters).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use alloc::string::String;

    use super::*;

    /// Parses nodes like `1V 2l 3d 4@a`: `V` voter, `l` learner, `d` dead, `@zone`.
    fn nodes(text: &str) -> Vec<StandbyCandidate> {
        let node = |word: &str| {
            let (flags, zone) = word.split_once('@').unwrap_or((word, ""));
            let id: String = flags.chars().take_while(char::is_ascii_digit).collect();
            StandbyCandidate {
                id: RaftId(id.parse().unwrap()),
                alive: !flags.contains('d'),
                voter: flags.contains('V'),
                learner: flags.contains('l'),
                zone: Arc::from(zone),
            }
        };
        text.split_whitespace().map(node).collect()
    }

    /// Checks the standbys that are chosen with room for three voters and two standbys.
    #[track_caller]
    fn check(text: &str, expected: &[u64]) {
        let expected: BTreeSet<RaftId> = expected.iter().copied().map(RaftId).collect();
        assert_eq!(choose_standbys(&nodes(text), 3, 2), expected, "{text}");
    }

    #[test]
    fn every_node_is_in_the_log_while_there_is_room() {
        check("", &[]);
        check("1V", &[]);
        check("1V 2 3 4 5", &[2, 3, 4, 5]);
        check("1V 2V 3V 4d 5l", &[4, 5]);
        check("1V 2V 3V 4ld", &[4]);
    }

    #[test]
    fn without_room_for_all_the_oldest_nodes_are_standbys() {
        check("1V 2V 3V 4 5 6 7", &[4, 5]);
        // There are slots for two more voters, which standbys take.
        check("1V 2 3 4 5 6 7", &[2, 3, 4, 5]);
        check("1V 2V 3V 4V 5V 6 7", &[]);
    }

    #[test]
    fn a_standby_is_replaced_only_if_it_is_dead_and_another_node_is_alive() {
        check("1V 2V 3V 4 5 6l 7l", &[6, 7]);
        check("1V 2V 3V 4 5 6l 7ld", &[4, 6]);
        check("1V 2V 3V 4d 5d 6l 7ld", &[6, 7]);
        check("1V 2V 3V 4d 5 6ld 7ld", &[5, 6]);
    }

    #[test]
    fn new_voters_come_from_the_standbys_if_one_is_alive() {
        // Two more voters are needed, and four standbys can become voters.
        check("1V 2 3 4l 5l 6l 7l", &[4, 5, 6, 7]);
        // A standby replaces the dead voter, not the oldest node.
        check("1V 2V 3Vd 4 5 6l 7l", &[6, 7]);
        // No standby is alive, so observers take their places.
        check("1V 2V 3Vd 4 5 6ld 7ld", &[4, 5]);
    }

    #[test]
    fn standbys_are_spread_over_the_zones() {
        check("1V@a 2V@b 3V@c 4@a 5@a 6@b 7@c", &[4, 6]);
        check("1V@a 2V@a 3V@b 4@a 5@a 6@b", &[4, 6]);
    }

    #[test]
    fn a_node_whose_vote_would_end_the_majority_of_a_zone_comes_first() {
        // With a third zone no zone may hold two of three votes.
        check("1V@a 2V@a 3V@b 4l@a 5l@b 6@c", &[5, 6]);
        check("1V@a 2V@a 3V@a 4l@a 5l@a 6@b 7@c", &[6, 7]);
        // Once node 6 is a voter, the standbys do not change.
        check("1V@a 2l@a 3V@b 4l@a 5@b 6V@c", &[2, 4]);
    }

    #[test]
    fn the_choice_is_stable() {
        for text in [
            "1V@a 2V@a 3V@b 4l@a 5l@b 6@c 7@c",
            "1V 2V 3V 4 5 6l 7ld 8",
            "1V 2Vd 3V 4d 5 6 7ld 8",
        ] {
            let mut nodes = nodes(text);
            let chosen = choose_standbys(&nodes, 3, 2);
            for node in &mut nodes {
                node.learner = chosen.contains(&node.id);
            }
            assert_eq!(choose_standbys(&nodes, 3, 2), chosen, "{text}");
        }
    }
}
