//! Tests the ownership checker on examples, and against a naive comparison of all pairs of claims.

use std::time::Duration;

use clusterkit_core::id::{Epoch, PartitionId, RaftId};
use clusterkit_sim::Rng;
use clusterkit_sim::check::owners::{PrimaryClaim, check_epochs, check_tokens};

fn claim(node: u64, epoch: u64, from: u64, until: u64) -> PrimaryClaim {
    PrimaryClaim {
        node: RaftId(node),
        partition: PartitionId(3),
        epoch: Epoch(epoch),
        from: Duration::from_millis(from),
        until: Duration::from_millis(until),
    }
}

#[test]
fn one_epoch_has_one_primary() {
    let renewed = [claim(1, 5, 0, 10), claim(1, 5, 4, 20), claim(2, 6, 15, 30)];
    assert_eq!(check_epochs(&renewed), Ok(()));
    let elsewhere = PrimaryClaim {
        partition: PartitionId(4),
        ..claim(2, 5, 0, 9)
    };
    assert_eq!(check_epochs(&[renewed[0], elsewhere]), Ok(()));
    let violation = check_epochs(&[claim(1, 5, 0, 10), claim(2, 5, 50, 60)]).unwrap_err();
    assert_eq!(
        violation.to_string(),
        "two-primaries at 0.050000 s: node 1 owns partition 3 under epoch 5 [0.000000 to \
         0.010000], and under the same epoch node 2 owns partition 3 under epoch 5 [0.050000 to \
         0.060000]"
    );
}

#[test]
fn tokens_of_two_nodes_do_not_overlap() {
    let rule = |claims: &[PrimaryClaim]| check_tokens(claims).map_err(|found| found.rule);
    // Touching claims do not overlap, and a node may renew at any time.
    let good = [claim(1, 5, 0, 10), claim(1, 5, 4, 20), claim(2, 6, 20, 30)];
    assert_eq!(rule(&good), Ok(()));
    let overlap = Err(String::from("tokens-overlap"));
    assert_eq!(rule(&[claim(1, 5, 0, 21), claim(2, 6, 20, 30)]), overlap);
    // The claim overlaps an older claim, not the previous one.
    let hidden = [claim(1, 5, 0, 99), claim(1, 5, 1, 2), claim(2, 6, 50, 60)];
    assert_eq!(rule(&hidden), overlap);
    let past = [claim(2, 6, 0, 5), claim(1, 5, 9, 12)];
    assert_eq!(rule(&past), Err(String::from("token-of-the-past")));
    assert_eq!(
        rule(&[claim(1, 5, 8, 8), claim(2, 6, 0, 20)]),
        Ok(()),
        "never valid"
    );
}

#[test]
fn overlaps_are_found_as_by_comparing_all_pairs() {
    let mut verdicts = [0_u32; 2];
    for seed in 0..3_000 {
        let mut rng = Rng::new(seed).split("owners");
        let mut claims: Vec<PrimaryClaim> = (0..rng.within(2..=6))
            .map(|_| {
                let node = rng.within(1..=3);
                let from = rng.below(40);
                claim(node, from * 3 + node, from, from + rng.within(1..=8))
            })
            .collect();
        rng.shuffle(&mut claims);
        let expected = claims.iter().any(|a| {
            claims
                .iter()
                .any(|b| a.node != b.node && a.from < b.until && b.from < a.until)
        });
        let found = check_tokens(&claims).map_err(|found| found.rule);
        assert_eq!(
            found == Err(String::from("tokens-overlap")),
            expected,
            "seed {seed}"
        );
        verdicts[usize::from(expected)] += 1;
    }
    assert!(verdicts.iter().all(|&count| count > 300), "{verdicts:?}");
}
