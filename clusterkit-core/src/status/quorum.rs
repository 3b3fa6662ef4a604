//! The rules about the control plane, as the responding node sees it.

use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use super::facts::Facts;
use super::finding::{Finding, Severity};
use super::text::names;
use crate::text::shell_word;

pub(super) fn control_plane(facts: &Facts<'_>) -> Vec<Finding> {
    let Some(outage) = &facts.local.external_outage else {
        return Vec::new();
    };
    let advice = if outage.needs_recovery {
        String::from("run `clusterkit recover --connect` with all running nodes")
    } else {
        let name = &outage.control_plane;
        format!("repair {name}: the nodes then continue by themselves")
    };
    let (severity, since) = if facts.votes.has_quorum {
        (Severity::Degraded, None)
    } else {
        (Severity::Unavailable, facts.local.last_contact)
    };
    let finding = Finding::new("control_plane", severity, outage.cause.clone());
    vec![finding.since(since).advise(advice)]
}

pub(super) fn missing(facts: &Facts<'_>) -> Vec<Finding> {
    let local = facts.local;
    if facts.votes.has_quorum || local.external_outage.is_some() {
        return Vec::new();
    }
    let finding = if let Some(reason) = &local.down_reason {
        // Such a node requests no lease, so it cannot tell whether there is a quorum.
        let cause = format!("this node reports itself as down: {reason}");
        Finding::new("application_down", Severity::Unavailable, cause)
            .advise("mend its application; another node knows the state of the cluster")
    } else if facts.has_voters() {
        no_majority(facts)
    } else {
        let cause = String::from("no leader responds to this node");
        Finding::new("no_quorum", Severity::Unavailable, cause)
            .advise("check that this node can reach the control plane and the other nodes")
    };
    vec![finding.since(local.last_contact)]
}

fn no_majority(facts: &Facts<'_>) -> Finding {
    let state = facts.state;
    let local = facts.local;
    let cause = String::from("no majority of the voters answers this node");
    if local.has_ordered_recovery {
        return Finding::new("no_quorum", Severity::Unavailable, cause)
            .advise("`clusterkit recover` has been run: stop this node, and start it again");
    }
    // The Raft log records no failure after the loss of the quorum, and may show the responding
    // node itself as down.
    let voters = facts
        .votes
        .voters
        .iter()
        .filter_map(|voter| state.node(*voter));
    let others = voters.filter(|node| Some(&node.id) != local.node.as_ref());
    let down = others.filter(|node| !node.status.is_live() || local.silent.contains(&node.raft_id));
    let down = Vec::from_iter(down);
    let start = if down.is_empty() {
        String::from("start the other voters again, or mend the network between them")
    } else {
        facts.start_again(&names(&down), &down) + ", or mend the network"
    };
    let recovery = recovery(facts).unwrap_or_default();
    let advice = format!("{start}; a node that runs says in /v1/ready what it waits for{recovery}");
    facts.about_absent("no_quorum", Severity::Unavailable, &down, cause, advice)
}

/// Returns advice on the command that continues without the unresponsive members, if no quorum is
/// possible without them.
fn recovery(facts: &Facts<'_>) -> Option<String> {
    let voters = &facts.votes.voters;
    let silent = &facts.local.silent;
    let silent_voters = voters.iter().filter(|voter| silent.contains(voter)).count();
    let nodes = silent.iter().filter_map(|node| facts.state.node(*node));
    let words = Vec::from_iter(nodes.map(|node| shell_word(node.id.as_str()))).join(" ");
    if !words.is_empty() && !voters.is_empty() && silent_voters * 2 >= voters.len() {
        Some(format!(
            ". Only if those nodes and their disks are gone for good, run `clusterkit recover \
             {words}` on this node"
        ))
    } else {
        None
    }
}
