//! Checks whether a cluster has converged, from the views of all its nodes.
//!
//! These are pure functions: they take views and return the first problem. The harness waits and
//! repeats the checks. `demo` and `scenarios` compare the records.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};

use crate::balance;
use crate::harness::{Movement, PartitionRow, View};

/// Checks that all views are equal and show a fully recovered cluster with exactly the nodes
/// `expected`.
pub fn healed(views: &BTreeMap<String, View>, expected: &[String]) -> anyhow::Result<()> {
    let expected: BTreeSet<&str> = expected.iter().map(String::as_str).collect();
    let asked: BTreeSet<&str> = views.keys().map(String::as_str).collect();
    ensure!(
        asked == expected,
        "got views of {asked:?}, expected {expected:?}"
    );
    agreed(views)?;
    if let Some(view) = views.values().next() {
        whole(view, &expected)?;
        balance::balanced(view)?;
    }
    Ok(())
}

/// Checks that every node sees the same topology at the same epoch.
pub fn agreed(views: &BTreeMap<String, View>) -> anyhow::Result<()> {
    let Some((first, view)) = views.first_key_value() else {
        bail!("no node shows a topology");
    };
    for (id, other) in views {
        ensure!(
            other.cluster == view.cluster,
            "{first} is in cluster {}, but {id} is in {}",
            view.cluster,
            other.cluster
        );
        ensure!(
            other.epoch == view.epoch,
            "{first} is at epoch {}, but {id} is at {}",
            view.epoch,
            other.epoch
        );
        let same = view.partitions.len() == other.partitions.len();
        let differs = view
            .partitions
            .iter()
            .zip(&other.partitions)
            .position(|(a, b)| a != b);
        if let Some(partition) = differs {
            bail!(
                "{first} and {id} show different rows for partition {partition} at epoch {}",
                view.epoch
            );
        }
        ensure!(
            same,
            "{first} and {id} show different numbers of partitions"
        );
        ensure!(
            other.nodes == view.nodes,
            "{first} and {id} show different nodes at epoch {}",
            view.epoch
        );
    }
    Ok(())
}

/// Checks that every partition has a primary and all its replicas, in sync and on different live
/// nodes, and that no move is in progress.
pub fn whole(view: &View, expected: &BTreeSet<&str>) -> anyhow::Result<()> {
    let active = view.active();
    ensure!(
        active == *expected,
        "the active nodes are {active:?}, expected {expected:?}"
    );
    ensure!(!view.partitions.is_empty(), "the view has no partitions");
    let copies = view.replication_factor.min(active.len());
    for (partition, row) in view.partitions.iter().enumerate() {
        let Some(primary) = &row.primary else {
            bail!("partition {partition} has no primary");
        };
        let holders: Vec<&str> = row.holders().map(String::as_str).collect();
        let distinct: BTreeSet<&str> = holders.iter().copied().collect();
        ensure!(
            distinct.len() == holders.len(),
            "partition {partition} names a node twice: {holders:?}"
        );
        let dead: Vec<&&str> = distinct.difference(&active).collect();
        ensure!(
            dead.is_empty(),
            "partition {partition} has replicas on {dead:?}, which are not active"
        );
        ensure!(
            !row.is_moving(),
            "partition {partition} is moving: joining {:?}, leaving {:?}",
            row.joining,
            row.leaving
        );
        ensure!(
            holders.len() == copies,
            "partition {partition} has {} replicas, expected {copies}",
            holders.len()
        );
        ensure!(
            !row.behind.contains(primary),
            "the primary of partition {partition}, {primary}, is behind"
        );
        ensure!(
            row.behind.is_empty(),
            "partition {partition} has replicas that are behind on {:?}",
            row.behind
        );
    }
    Ok(())
}

/// Checks that the cluster copied no more replicas than necessary, and returns the number that it
/// copied. Each plan must prove its minimum. The sum of these minimums must be the smallest number
/// of transfers that leads from `before` to a balanced placement on the nodes of `after`.
pub fn moved_the_minimum(
    before: &View,
    after: &View,
    movement: &Movement,
) -> anyhow::Result<usize> {
    let moved = movement.copied;
    let proven = movement.minimum()?;
    let reasons = movement.plans.iter().map(|plan| plan.trigger);
    ensure!(
        moved <= proven,
        "the cluster copied {moved} replicas, the minimum is {proven}; plans: {:?}",
        reasons.collect::<Vec<_>>()
    );
    let least = balance::minimum(before, after)?;
    ensure!(
        proven == least,
        "the plans prove a minimum of {proven} transfers, but {least} are enough"
    );
    let there = after.copies_since(before);
    ensure!(
        there == proven,
        "the cluster has {there} new replicas, but the plans asked for {proven}"
    );
    Ok(moved)
}

/// Returns the number of in-sync replicas on the right nodes, and the number that there should be.
/// This shows the progress of the recovery. Replicas beyond a node's share by weight do not count.
pub fn replicas_in_place(view: &View, expected: &[String]) -> (usize, usize) {
    let nodes = expected.len().max(1);
    let wanted = view.partitions.len() * view.replication_factor.min(nodes);
    let weight = |id: &String| view.nodes.get(id).map_or(1, |node| node.weight as usize);
    let weights: usize = expected.iter().map(weight).sum();
    let current = |id: &String| {
        let is_current = |row: &&PartitionRow| {
            row.holders().any(|holder| holder == id) && !row.behind.contains(id)
        };
        let share = (wanted * weight(id)).div_ceil(weights.max(1));
        view.partitions.iter().filter(is_current).count().min(share)
    };
    (
        expected.iter().map(current).sum::<usize>().min(wanted),
        wanted,
    )
}

/// Checks that every partition has a live primary, even if the cluster has not fully recovered.
pub fn served(view: &View, dead: &str) -> anyhow::Result<()> {
    let active = view.active();
    for (partition, row) in view.partitions.iter().enumerate() {
        match &row.primary {
            None => bail!("partition {partition} has no primary"),
            Some(primary) if primary == dead || !active.contains(primary.as_str()) => {
                bail!("the primary of partition {partition} is still {primary}")
            }
            Some(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
pub mod tests {
    use clusterkit_http::api::v1::PlanDocument;

    use super::*;
    use crate::harness::NodeRow;

    /// Returns a view with the active nodes `nodes`. Each partition has the given holders, the
    /// primary first.
    pub fn view(nodes: &[&str], partitions: &[&[&str]]) -> View {
        let node = |id: &&str| {
            let row = NodeRow {
                status: "active".into(),
                address: format!("{id}:1"),
                kv: None,
                weight: 1,
                zone: String::new(),
                feature_level: 1,
                primary_halvings: 0,
            };
            ((*id).to_owned(), row)
        };
        let partition = |holders: &&[&str]| PartitionRow {
            primary: holders.first().map(|id| (*id).to_owned()),
            replicas: holders.iter().skip(1).map(|id| (*id).to_owned()).collect(),
            ..PartitionRow::default()
        };
        View {
            cluster: "one".into(),
            epoch: 7,
            replication_factor: 2,
            nodes: nodes.iter().map(node).collect(),
            partitions: partitions.iter().map(partition).collect(),
        }
    }

    fn good() -> View {
        view(&["a", "b", "c"], &[&["a", "b"], &["b", "c"], &["c", "a"]])
    }

    /// Checks a cluster whose nodes all show a good view with `change` applied.
    fn check_after(change: impl Fn(&mut View)) -> String {
        let mut view = good();
        change(&mut view);
        let ids = ["a", "b", "c"].map(str::to_owned);
        let views = ids.iter().map(|id| (id.clone(), view.clone())).collect();
        healed(&views, &ids).map_or_else(|wrong| wrong.to_string(), |()| "healed".into())
    }

    #[test]
    fn the_first_problem_is_named() {
        assert_eq!(check_after(|_| {}), "healed");
        assert_eq!(
            check_after(|v| v.partitions[1].primary = None),
            "partition 1 has no primary"
        );
        assert_eq!(
            check_after(|v| v.partitions[0].replicas = vec![]),
            "partition 0 has 1 replicas, expected 2"
        );
        assert_eq!(
            check_after(|v| v.partitions[0].replicas = vec!["a".into()]),
            "partition 0 names a node twice: [\"a\", \"a\"]"
        );
        assert_eq!(
            check_after(|v| v.partitions[2].behind = vec!["a".into()]),
            "partition 2 has replicas that are behind on [\"a\"]"
        );
        assert!(check_after(|v| v.partitions[2].joining = vec!["b".into()]).contains("is moving"));
        assert!(
            check_after(|v| v.nodes.get_mut("b").unwrap().status = "down".into())
                .starts_with("the active nodes are")
        );
        assert!(
            check_after(|v| v.partitions[1].primary = Some("a".into())).contains("not balanced")
        );
    }

    #[test]
    fn nodes_must_agree() {
        let mut other = good();
        other.epoch = 8;
        let views = [("a".to_owned(), good()), ("b".to_owned(), other)].into();
        assert_eq!(
            agreed(&views).unwrap_err().to_string(),
            "a is at epoch 7, but b is at 8"
        );
        let mut other = good();
        other.partitions[1].replicas.clear();
        let views = [("a".to_owned(), good()), ("b".to_owned(), other)].into();
        assert!(
            agreed(&views)
                .unwrap_err()
                .to_string()
                .contains("different rows for partition 1")
        );
    }

    #[test]
    fn moved_copies_are_compared_with_the_proven_minimum() {
        let before = view(&["a", "b"], &[&["a", "b"], &["b", "a"], &["a", "b"]]);
        let after = good();
        let plan: PlanDocument = serde_json::from_value(serde_json::json!({
            "plan": 9, "epoch": 7, "at": "", "trigger": "node_join", "trigger_node": "c",
            "copies": 2, "minimum": 2, "primary_changes": 1,
        }))
        .unwrap();
        let check_after = |copied, plans: &[PlanDocument]| {
            let plans = plans.to_vec();
            moved_the_minimum(&before, &after, &Movement { copied, plans })
                .map_err(|wrong| wrong.to_string())
        };
        assert_eq!(check_after(2, std::slice::from_ref(&plan)), Ok(2));
        assert_eq!(
            check_after(3, std::slice::from_ref(&plan)),
            Err("the cluster copied 3 replicas, the minimum is 2; plans: [NodeJoin]".to_owned())
        );
        let twice = check_after(4, &[plan.clone(), plan.clone()]).unwrap_err();
        assert!(twice.contains("prove a minimum of 4"), "{twice}");
        let mut unproven = plan;
        unproven.minimum = None;
        let refused = check_after(2, &[unproven]).unwrap_err();
        assert!(refused.contains("is not proven"), "{refused}");
    }

    #[test]
    fn progress_counts_in_sync_copies_up_to_the_share() {
        let ids = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(replicas_in_place(&good(), &ids), (6, 6));
        let uneven = view(&["a", "b", "c"], &[&["a", "b"], &["a", "b"], &["a", "b"]]);
        assert_eq!(replicas_in_place(&uneven, &ids), (4, 6));
        let mut behind = good();
        behind.partitions[0].behind = vec!["b".into()];
        assert_eq!(replicas_in_place(&behind, &ids), (5, 6));
    }

    #[test]
    fn a_dead_primary_does_not_serve() {
        assert!(served(&good(), "x").is_ok());
        assert!(
            served(&good(), "a")
                .unwrap_err()
                .to_string()
                .contains("partition 0 is still a")
        );
    }
}
