//! Checks views with the verifier of the placement module: whether they are balanced, and how many
//! replica transfers are needed to get from one view to another.
//!
//! It checks the views that real nodes return over HTTP, not the plans that they report.

use anyhow::{Context, ensure};
use clusterkit_core::id::NodeId;
use clusterkit_core::placement::{
    Availability, MinimalMove, Placement, PlacementInput, PlacementNode, PlacementStrategy, Rows,
    shares, verify,
};

use crate::harness::View;

/// Checks that every node has its share of replicas and primaries by weight and zone, and that a
/// new plan would change nothing.
pub fn balanced(view: &View) -> anyhow::Result<()> {
    let input = input(view, view)?;
    let shares = shares(&input)?;
    for (id, share) in view.nodes.keys().zip(&shares.nodes) {
        let share = share.unwrap_or_default();
        let check = |what: &str, count: usize, floor: u32, ceil: u32| {
            let fair = (floor as usize..=ceil as usize).contains(&count);
            ensure!(
                fair,
                "not balanced: {id} has {count} {what}, expected {floor} to {ceil}"
            );
            Ok(())
        };
        let led = view.primaries_of(id);
        check(
            "replicas",
            led + view.replicas_of(id),
            share.floor,
            share.ceil,
        )?;
        check(
            "primaries",
            led,
            share.primaries_floor,
            share.primaries_ceil,
        )?;
    }
    let proven = prove(&input)?;
    ensure!(
        proven.moves == 0 && proven.primary_changes == 0,
        "not balanced: a new plan would move {} replicas and change {} primaries",
        proven.moves,
        proven.primary_changes
    );
    Ok(())
}

/// Returns the smallest number of new replicas that lead from the rows of `before` to a balanced
/// placement on the nodes of `after`. A certificate proves the number and is checked here.
pub fn minimum(before: &View, after: &View) -> anyhow::Result<usize> {
    Ok(prove(&input(before, after)?)?.moves as usize)
}

fn prove(input: &PlacementInput) -> anyhow::Result<Placement> {
    let placement = MinimalMove::new().place(input)?;
    verify(input, &placement).context("the certificate does not hold")?;
    Ok(placement)
}

/// Returns the placement input: the nodes of `view`, with the rows of `before` as the current ones.
fn input(before: &View, view: &View) -> anyhow::Result<PlacementInput> {
    let active = view.active();
    let nodes = view.nodes.iter().map(|(id, row)| {
        let is_active = active.contains(id.as_str());
        // A node that is down and has its replicas is expected back. An evicted node has none.
        let holds = view.primaries_of(id) + view.replicas_of(id) > 0;
        let availability = match (is_active, row.status == "down" && holds) {
            (true, _) => Availability::Eligible,
            (false, true) => Availability::Absent,
            (false, false) => Availability::Draining,
        };
        let node = PlacementNode::new(NodeId::new(id.as_str())?)
            .with_weight(row.weight)
            .with_zone(row.zone.as_str())
            .with_availability(availability)
            .with_reluctance(row.primary_halvings);
        Ok(node.with_may_be_primary(is_active))
    });
    let nodes: Vec<PlacementNode> = nodes.collect::<anyhow::Result<_>>()?;
    let position = |id: &String| {
        let at = view.nodes.keys().position(|known| known == id)?;
        u16::try_from(at).ok()
    };
    let mut current = Rows::new();
    for row in &before.partitions {
        let primary = row.primary.as_ref().and_then(position);
        current.push_with_primary(primary, row.replicas.iter().filter_map(position));
    }
    let partitions = u32::try_from(view.partitions.len())?;
    let copies = u32::try_from(view.replication_factor)?;
    Ok(PlacementInput::new(partitions, copies, nodes).with_current(current))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::convergence::tests::view;

    #[test]
    fn shares_follow_weight() {
        let rows: [&[&str]; 4] = [&["a", "b"], &["b", "a"], &["a", "c"], &["c", "b"]];
        let mut uneven = view(&["a", "b", "c"], &rows);
        let says = |view: &View| balanced(view).map_err(|error| error.to_string());
        assert_eq!(says(&uneven), Ok(()));
        uneven.nodes.get_mut("c").unwrap().weight = 2;
        assert_eq!(
            says(&uneven),
            Err("not balanced: a has 3 replicas, expected 2 to 2".to_owned())
        );
        let fair = view(
            &["a", "b", "c"],
            &[&["a", "c"], &["b", "c"], &["c", "a"], &["c", "b"]],
        );
        assert_eq!(
            minimum(
                &uneven,
                &View {
                    nodes: uneven.nodes.clone(),
                    ..fair
                }
            )
            .unwrap(),
            2
        );
    }

    #[test]
    fn the_minimum_counts_copies_and_not_primaries() {
        let before = view(&["a", "b"], &[&["a", "b"], &["b", "a"], &["a", "b"]]);
        let after = view(&["a", "b", "c"], &[&["a", "b"], &["b", "c"], &["c", "a"]]);
        assert_eq!(minimum(&before, &after).unwrap(), 2);
        assert_eq!(minimum(&after, &after).unwrap(), 0);
        // A node that is down keeps its copies and gets no new ones.
        let mut down = view(&["a", "b", "c"], &[&["a", "b"], &["b", "a"], &["c", "a"]]);
        down.nodes.get_mut("c").unwrap().status = "down".into();
        assert_eq!(minimum(&down, &down).unwrap(), 0);
        let mut gone = after.clone();
        gone.nodes.remove("c");
        assert_eq!(minimum(&after, &gone).unwrap(), 2);
    }
}
