//! Tests of the rule on synthetic samples. Node 3 has the fault.

use alloc::vec;

use super::rule::diagnose;
use super::*;

const GROUP: ProbeGroup = [RaftId(1), RaftId(2), RaftId(3)];

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a round of fast nodes, after `change` was applied to the sample of each node.
fn round(change: impl Fn(u64, &mut Sample)) -> GroupSamples {
    let sample = |node: RaftId| {
        let peers = GROUP.into_iter().filter(|peer| *peer != node);
        let mut sample = Sample {
            pings: peers.map(|peer| (peer, vec![ms(1); 30])).collect(),
            stalls: vec![ms(1); 90],
            fsyncs: vec![ms(2); 10],
            bytes: 0,
        };
        change(node.0, &mut sample);
        (node, sample)
    };
    GROUP.map(sample).into()
}

/// Returns a round in which `count` pings take 200 ms on each link for which `is_bad` holds.
fn links(count: usize, is_bad: impl Fn([u64; 2]) -> bool) -> GroupSamples {
    round(|node, sample| {
        for (_, pings) in sample
            .pings
            .iter_mut()
            .filter(|(peer, _)| is_bad([node, peer.0]))
        {
            pings[..count].fill(ms(200));
        }
    })
}

fn on_third(mut round: GroupSamples, change: impl FnOnce(&mut Sample)) -> GroupSamples {
    change(round.get_mut(&RaftId(3)).unwrap());
    round
}

fn fast() -> GroupSamples {
    round(|_, _| ())
}

fn verdicts(rounds: &[GroupSamples]) -> [Option<Resource>; 3] {
    GROUP.map(|node| diagnose(GROUP, node, rounds))
}

#[test]
fn a_few_rounds_name_the_node_and_the_resource() {
    let far = links(30, |ends| ends.contains(&3));
    for (resource, round) in [
        (
            Resource::Disk,
            on_third(fast(), |sample| sample.fsyncs.fill(ms(50))),
        ),
        (Resource::Network, far.clone()),
        (Resource::PacketLoss, links(2, |ends| ends.contains(&3))),
        (
            Resource::Cpu,
            on_third(far, |sample| sample.stalls[..10].fill(ms(75))),
        ),
    ] {
        let mut rounds = vec![
            round;
            if resource == Resource::PacketLoss {
                3
            } else {
                4
            }
        ];
        assert_eq!(verdicts(&rounds[1..]), [None; 3], "{resource:?}");
        assert_eq!(verdicts(&rounds), [None, None, Some(resource)]);
        rounds.push(fast());
        assert_eq!(verdicts(&rounds), [None; 3], "{resource:?} has recovered");
    }
}

#[test]
fn other_delays_name_no_node() {
    for (cause, round) in [
        (
            "all disks",
            round(|node, sample| sample.fsyncs.fill(ms(100 * node))),
        ),
        (
            "all CPUs",
            round(|node, sample| sample.stalls[..10].fill(ms(20 * node))),
        ),
        ("all links", links(30, |_| true)),
        ("loss on all links", links(2, |_| true)),
        ("one link", links(30, |ends| !ends.contains(&1))),
        ("loss on one link", links(4, |ends| !ends.contains(&1))),
        (
            "a short delay",
            on_third(fast(), |sample| sample.fsyncs.fill(ms(19))),
        ),
        (
            "some fsyncs",
            on_third(fast(), |sample| sample.fsyncs[..4].fill(ms(200))),
        ),
        (
            "a stall",
            on_third(links(1, |ends| ends.contains(&3)), |sample| {
                sample.stalls[0] = ms(200)
            }),
        ),
        (
            "more load",
            on_third(fast(), |sample| {
                (sample.fsyncs, sample.bytes) = (vec![ms(50)], 1 << 20)
            }),
        ),
    ] {
        assert_eq!(verdicts(&vec![round; 6]), [None; 3], "{cause}");
    }
}

#[test]
fn a_long_pause_is_not_slowness() {
    let mut silent = round(|_, sample| drop(sample.pings.remove(&RaftId(3))));
    silent.remove(&RaftId(3));
    let edge = on_third(fast(), |sample| sample.stalls[0] = ms(900));
    let mut rounds = vec![silent; 6];
    rounds[0] = edge.clone();
    rounds[5] = edge;
    assert_eq!(verdicts(&rounds), [None; 3]);
}
