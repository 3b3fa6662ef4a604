//! Refused connections shorten only the window.

use alloc::vec;

use super::*;

/// Returns the first nodes that are reported down, and when. `events` runs before the poll of each
/// millisecond.
fn first_verdict(events: impl Fn(&mut Scene, u64)) -> (Vec<u64>, u64) {
    let mut scene = Scene::new(&[7, 8, 9]);
    let mut next = at(0);
    for ms in 0..5_000 {
        scene.hear(ms, &[9]);
        events(&mut scene, ms);
        if at(ms) >= next {
            let verdicts = scene.detector.poll(at(ms));
            if !verdicts.down.is_empty() {
                return (verdicts.down.iter().map(|node| node.0).collect(), ms);
            }
            next = verdicts.next;
        }
    }
    panic!("no verdict");
}

/// Lets `node` send heartbeats until `last`. If `refuses` is set, the node refuses a connection 400
/// ms later.
fn dies(scene: &mut Scene, ms: u64, node: u64, last: u64, refuses: bool) {
    if ms <= last {
        scene.hear(ms, &[node]);
    } else if refuses && ms == last + 400 {
        scene.detector.handle_refused(RaftId(node));
    }
}

#[test]
fn a_refusing_node_is_reported_when_its_lease_and_the_margin_have_expired() {
    let verdict = first_verdict(|scene, ms| {
        scene.hear(ms, &[8]);
        dies(scene, ms, 7, 100, true);
    });
    assert_eq!(verdict, (vec![7], 1_151));
}

#[test]
fn nodes_that_die_together_are_reported_together() {
    for (both_refuse, expected) in [(true, 1_231), (false, 1_450)] {
        let verdict = first_verdict(|scene, ms| {
            dies(scene, ms, 7, 100, true);
            dies(scene, ms, 8, 180, both_refuse);
        });
        assert_eq!(verdict, (vec![7, 8], expected));
    }
}

#[test]
fn a_heartbeat_withdraws_a_refusal() {
    let verdict = first_verdict(|scene, ms| {
        scene.hear(ms, &[8]);
        if ms == 50 {
            scene.detector.handle_refused(RaftId(7));
        }
        dies(scene, ms, 7, 100, false);
    });
    assert_eq!(verdict, (vec![7], 1_450));
}

#[test]
fn a_refusal_does_not_overrule_a_sighting() {
    let verdict = first_verdict(|scene, ms| {
        scene.hear(ms, &[8]);
        dies(scene, ms, 7, 100, true);
        if ms <= 2_000 {
            let by = RaftId(8);
            let of = RaftId(7);
            let process = Incarnation::first(0);
            let detector = &mut scene.detector;
            let _ = detector.handle_sighting(by, of, process, Duration::ZERO, at(ms));
        }
    });
    assert_eq!(verdict, (vec![7], 3_050));
}
