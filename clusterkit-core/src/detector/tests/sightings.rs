//! Tests of sightings: how reports by other members delay a verdict.

use alloc::vec;

use super::*;

impl Scene {
    /// Node `by` reports that it probed node `of` at `sent` and got a response.
    fn see(&mut self, millis: u64, by: u64, of: u64, sent: u64) -> Heard {
        let age = Duration::from_millis(millis - sent);
        let by = RaftId(by);
        let of = RaftId(of);
        self.detector
            .handle_sighting(by, of, Incarnation::first(0), age, at(millis))
    }

    /// Polls and returns the nodes that are down, the nodes that are vouched for, and the members
    /// that reach the latter.
    fn judge(&mut self, millis: u64) -> (Vec<u64>, Vec<u64>, Vec<u64>) {
        let verdicts = self.detector.poll(at(millis));
        let ids = |nodes: &[RaftId]| nodes.iter().map(|node| node.0).collect::<Vec<u64>>();
        (
            ids(&verdicts.down),
            ids(&verdicts.seen_by_others),
            ids(&verdicts.hearers),
        )
    }

    /// Sends heartbeats of `nodes` every 100 ms from `from` to `to`, each with a sighting of node
    /// 2, and returns the first verdict that reports a node down.
    fn seen_by(&mut self, nodes: &[u64], from: u64, to: u64) -> Option<(u64, Verdicts)> {
        for now in (from..=to).step_by(50) {
            if now % 100 == 0 {
                self.hear(now, nodes);
                for &by in nodes {
                    assert_eq!(self.see(now, by, 2, now - 50), Heard::Counted);
                }
            }
            let verdicts = self.detector.poll(at(now));
            if !verdicts.down.is_empty() {
                return Some((now, verdicts));
            }
        }
        None
    }
}

#[test]
fn a_leader_cut_off_from_one_node_cannot_remove_it() {
    let mut scene = Scene::new(&[2, 3, 4]);
    assert_eq!(scene.seen_by(&[3, 4], 100, 20_000), None);
    let (down, seen_by_others, hearers) = scene.judge(20_000);
    assert_eq!(
        (down, seen_by_others, hearers),
        (vec![], vec![2], vec![3, 4])
    );
    assert_eq!(
        scene.detector.liveness(RaftId(2), at(20_000)),
        Some(Liveness::Suspect),
        "the leader does not hear it and gives it no lease"
    );
    // Its heartbeats are back: the sightings are not needed any more.
    scene.hear(20_050, &[2, 3, 4]);
    assert_eq!(scene.judge(20_100), (vec![], vec![], vec![]));
}

#[test]
fn a_joining_node_that_the_leader_reaches_stays_up_and_no_other_leader_is_proposed() {
    let mut scene = Scene::new(&[2]);
    let limit = scene.detector.config().seen_by_others_limit;
    let mut down_at = None;
    for now in (100..=30_000).step_by(100) {
        assert_eq!(scene.see(now, ME.0, 2, now - 50), Heard::Counted);
        let verdicts = scene.detector.poll(at(now));
        assert_eq!(verdicts.hearers, []);
        if !verdicts.down.is_empty() {
            down_at.get_or_insert_with(|| at(now));
        }
    }
    // The wait has a limit, because the node may answer probes and never become active.
    let waited = down_at.unwrap().saturating_since(at(0));
    assert!((limit..limit + Duration::from_secs(1)).contains(&waited));
    // A joining node that dies is reported down like any other.
    let mut scene = Scene::new(&[2]);
    assert_eq!(scene.see(500, ME.0, 2, 450), Heard::Counted);
    scene.poll(1_050, "suspect:2 next:1350");
    assert!(scene.judge(1_350).0.is_empty());
    assert!(scene.judge(1_500).0.is_empty());
    assert_eq!(scene.judge(1_800).0, [2]);
}

#[test]
fn a_sighting_from_before_the_death_of_a_node_does_not_delay_the_verdict() {
    // Node 2 dies at 1000, just after it answered a probe; its last heartbeat arrived at 905.
    let mut scene = Scene::new(&[2, 3]);
    scene.hear(905, &[2, 3]);
    scene.hear(1_001, &[3]);
    assert_eq!(scene.see(1_001, 3, 2, 999), Heard::Counted);
    scene.poll(1_955, "suspect:2 next:2049");
    scene.hear(2_000, &[3]);
    // The sighting expires at 2049; the verdict comes at the same time as without it.
    scene.poll(2_049, "suspect:2 next:2255");
    scene.poll(2_255, "down:2 suspect:2 next:3050");
}

#[test]
fn a_vouched_node_that_dies_is_reported_down_one_window_after_its_last_sighting_expires() {
    let mut scene = Scene::new(&[2, 3, 4]);
    assert_eq!(scene.seen_by(&[3, 4], 100, 5_000), None);
    let mut next = at(5_000);
    let mut down_at = None;
    while down_at.is_none() && next < at(10_000) {
        scene.hear(next.as_nanos() / 1_000_000, &[3, 4]);
        let verdicts = scene.detector.poll(next);
        down_at = (!verdicts.down.is_empty()).then_some(next);
        next = verdicts.next;
    }
    // The last probe was sent at 4950.
    assert_eq!(down_at, Some(at(4_950 + 1_050 + 300)));
}

#[test]
fn only_sightings_by_live_nodes_of_the_present_process_count() {
    let mut scene = Scene::new(&[2, 3, 4]);
    scene.hear(900, &[2, 3, 4]);
    // Node 3 dies together with node 2. Its sighting stays valid until node 3 is silent itself.
    scene.hear(1_000, &[3]);
    assert_eq!(scene.see(1_000, 3, 2, 1_000), Heard::Counted);
    for now in [1_300, 1_900, 2_250] {
        scene.hear(now, &[4]);
    }
    scene.poll(1_950, "suspect:2 next:2050");
    scene.poll(2_050, "suspect:2,3 next:2250");
    scene.poll(2_250, "down:2,3 suspect:2,3 next:3250");

    let mut scene = Scene::new(&[2, 3]);
    let _ = scene
        .detector
        .handle_heartbeat(RaftId(2), Incarnation::first(0).next(0), at(100));
    assert_eq!(scene.see(200, 3, 2, 200), Heard::Stale);
    assert_eq!(scene.see(200, 3, 9, 200), Heard::Unknown);
    assert_eq!(scene.see(200, 9, 3, 200), Heard::Unknown);
    assert_eq!(scene.see(200, 2, 2, 200), Heard::Unknown);
}

#[test]
fn an_old_sighting_that_arrives_late_does_not_replace_a_newer_one() {
    let mut scene = Scene::new(&[2, 3]);
    scene.hear(1_900, &[3]);
    assert_eq!(scene.see(1_900, 3, 2, 1_890), Heard::Counted);
    assert_eq!(scene.see(1_910, 3, 2, 1_000), Heard::Counted);
    scene.poll(1_920, "suspect:2 next:2220");
    scene.hear(2_200, &[3]);
    assert_eq!(scene.judge(2_220), (vec![], vec![2], vec![]));
}

#[test]
fn a_silent_node_is_reported_down_at_the_limit_although_others_see_it() {
    let mut scene = Scene::new(&[2, 3, 4]);
    let (when, verdicts) = scene.seen_by(&[3, 4], 100, 60_000).unwrap();
    assert_eq!(verdicts.down, [RaftId(2)]);
    assert_eq!(verdicts.down_although_seen, [RaftId(2)]);
    // 20 times the heartbeat timeout, plus one window.
    assert!((21_300..=21_400).contains(&when), "at {when} ms");
}
