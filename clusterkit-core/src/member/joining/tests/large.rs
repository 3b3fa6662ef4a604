//! Groups that are large enough for partial rounds: they form one cluster, with a linear number of
//! greetings.

use super::*;

/// Runs `lab` until every node is a member of a settled cluster. Returns the number of greetings up
/// to then.
#[track_caller]
fn greetings_to_form(mut lab: Lab) -> u64 {
    let plan = lab.plan;
    while !lab.nodes.iter().all(|node| node.disk.settled) {
        let ((at, _), event) = lab.agenda.pop_first().unwrap();
        assert!(
            at < Instant::from_millis(180_000),
            "{plan:?}: {:?}",
            lab.notes
        );
        lab.now = at;
        lab.step(event);
        assert!(lab.settled.len() < 2, "{plan:?}: {:?}", lab.notes);
    }
    let searches = lab.nodes.iter().filter_map(|node| node.joining.as_ref());
    searches.map(|search| search.greetings).sum()
}

#[test]
fn the_greetings_per_node_do_not_grow_with_the_number_of_nodes() {
    // Without `expect`, every node contacts all its seeds, so the number of greetings is not linear
    // if one host name resolves to all nodes.
    for (shape, expects) in [
        (Shape::Hub, false),
        (Shape::Hub, true),
        (Shape::OneName, true),
    ] {
        let per_node = |nodes: usize| {
            let plan = Plan {
                shape,
                nodes,
                expect: if expects { nodes } else { 0 },
                loss: 0,
                faults: 0,
            };
            let lab = |seed| Lab::new(plan, &vec![Duration::ZERO; nodes], seed);
            let all: u64 = (1..=5).map(|seed| greetings_to_form(lab(seed))).sum();
            all / 5 / nodes as u64
        };
        let few = per_node(12);
        let many = per_node(60);
        assert!(
            many <= few * 3 / 2,
            "{shape:?}, expects: {expects}: {few} with 12 nodes, {many} with 60"
        );
    }
}

#[test]
fn with_a_number_of_expected_nodes_no_fault_makes_a_second_cluster_of_many_nodes() {
    for seed in 1..=300 {
        let mut rng = Rng(seed * 7_919);
        let nodes = 7 + rng.index(8);
        let plan = Plan {
            shape: SHAPES[rng.index(SHAPES.len())],
            nodes,
            expect: nodes,
            loss: rng.below(30),
            faults: rng.below(6),
        };
        let starts: Vec<_> = (0..nodes).map(|_| rng.millis(6_000)).collect();
        greetings_to_form(Lab::new(plan, &starts, seed));
    }
}

#[test]
fn a_new_node_joins_the_cluster_that_only_its_last_seed_belongs_to() {
    for seed in 1..=20 {
        let plan = Plan {
            shape: Shape::SelfFirst,
            nodes: 10,
            expect: 0,
            loss: 0,
            faults: 0,
        };
        let mut starts = [Duration::from_secs(10); 10];
        starts[9] = Duration::ZERO;
        greetings_to_form(Lab::new(plan, &starts, seed));
    }
}
