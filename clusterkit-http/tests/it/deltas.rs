//! Deltas of the topology as values. The crate `clusterkit` tests the stream that carries them.

use clusterkit_core::id::{Epoch, RaftId};
use clusterkit_core::topology::{TopologyParts, TopologyRow};
use clusterkit_http::api::{TopologyDelta, TopologyDocument};
use fastrand::Rng;
use serde_json::json;

use crate::topologies::{PARTITIONS, built, first, mutate};

#[test]
fn the_deltas_of_a_random_history_add_up_to_its_topology() {
    let mut deltas = 0;
    for seed in 0..20 {
        let mut rng = Rng::with_seed(seed);
        let mut parts = first();
        let mut sent = built(&parts);
        let mut client = built(&parts);
        for _ in 0..100 {
            // A slow watcher skips epochs.
            for _ in 0..rng.u8(1..=3) {
                mutate(&mut parts, &mut rng);
            }
            let next = built(&parts);
            let whole = TopologyDocument::from(&next);
            client = match TopologyDelta::between(&sent, &next) {
                Some(delta) => {
                    deltas += 1;
                    let text = serde_json::to_string(&delta).unwrap();
                    let received: TopologyDelta = serde_json::from_str(&text).unwrap();
                    received.apply(&client).unwrap()
                }
                None => whole.to_topology().unwrap(),
            };
            assert_eq!(TopologyDocument::from(&client), whole, "seed {seed}");
            sent = next;
        }
    }
    assert!(deltas > 1_900, "{deltas}");
}

#[test]
fn a_changed_setting_or_most_rows_need_the_whole_topology() {
    let has_delta = |change: &dyn Fn(&mut TopologyParts)| {
        let mut next = first();
        change(&mut next);
        TopologyDelta::between(&built(&first()), &built(&next)).is_some()
    };
    assert!(!has_delta(&|document| document.replication_factor = 2));
    assert!(!has_delta(&|document| document.generation = 1));
    assert!(!has_delta(&|document| document.name = "other".into()));
    assert!(!has_delta(&|document| document.rows.truncate(8)));
    let orphan = |count: usize| {
        move |parts: &mut TopologyParts| parts.rows[..count].fill(TopologyRow::default())
    };
    assert!(has_delta(&orphan(PARTITIONS / 2)));
    assert!(!has_delta(&orphan(PARTITIONS / 2 + 1)));
}

#[test]
fn a_delta_that_does_not_fit_its_base_is_refused() {
    let apply = |field: &str, value| {
        let mut delta = json!({
            "cluster": "07".repeat(16), "base_epoch": 1, "epoch": 2,
            "rows": [[5, 2, 2, [1], [1], [3]]],
        });
        delta[field] = value;
        let delta: TopologyDelta = serde_json::from_value(delta).unwrap();
        delta
            .apply(&built(&first()))
            .map_err(|error| error.to_string())
    };
    let row = TopologyRow {
        primary: Some(RaftId(2)),
        replicas: vec![RaftId(1)],
        behind: vec![RaftId(1)],
        joining: vec![RaftId(3)],
        epoch: Epoch(2),
    };
    assert_eq!(apply("later", json!(1)).unwrap().parts().rows[5], row);
    for (field, value, error) in [
        ("base_epoch", json!(0), "base_epoch is `0`, must be 1"),
        ("cluster", json!("08".repeat(16)), "cluster is `0808"),
        ("removed", json!([1]), "partition member is `1`"),
        (
            "rows",
            json!([[32, 2, null, [], [], []]]),
            "partition is `32`, must be below 32",
        ),
    ] {
        let found = apply(field, value).unwrap_err();
        assert!(found.starts_with(error), "{found}");
    }
}
