//! Tests of [`Departure`], on states that commands have built.

use alloc::vec::Vec;
use alloc::{format, vec};

use super::*;
use crate::command::Command;
use crate::config::ClusterConfig;
use crate::copying::ProgressTracker;
use crate::event::PlanTrigger;
use crate::id::{ClusterId, DiskId, Incarnation, LogIndex, NodeId, PartitionId, RaftId};
use crate::node::NodeSpec;
use crate::operation::{OperationKind, operations};
use crate::state::ClusterState;
use crate::status::{Status, Votes};

const AT: UnixMillis = UnixMillis(0);
const REQUEST_EXPIRES: UnixMillis = UnixMillis(30_000);
const RESTART: Intent = Intent::Restart { ttl_ms: 1_200_000 };

/// The departing node, `n2`.
const NODE: RaftId = RaftId(2);

/// What the commands store about the departing node.
#[derive(Clone, Copy, Debug, Default)]
struct Flags {
    drain: Drain,
    intent: Option<Intent>,
    stop: Option<bool>,
    is_ephemeral: bool,
    is_asked: bool,
    is_down: bool,
    is_evicted: bool,
}

impl Flags {
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for drain in [Drain::No, Drain::Empty, Drain::Leave] {
            for intent in [None, Some(Intent::Handover), Some(RESTART)] {
                for stop in [None, Some(false), Some(true)] {
                    all.extend((0..16).map(|bits| Self {
                        drain,
                        intent,
                        stop,
                        is_ephemeral: bits & 1 != 0,
                        is_asked: bits & 2 != 0,
                        is_down: bits & 4 != 0,
                        is_evicted: bits & 8 != 0,
                    }));
                }
            }
        }
        all.retain(|flags| flags.is_down || !(flags.is_evicted || flags.stop == Some(true)));
        all
    }

    /// Returns `state` after the commands that set these flags.
    fn set(self, mut state: ClusterState) -> ClusterState {
        let node = NODE;
        let incarnation = Incarnation::first(0);
        let at = AT;
        let report = ApplicationReport {
            is_ephemeral: self.is_ephemeral,
            stop_request: self.is_asked.then_some(REQUEST_EXPIRES),
            ..ApplicationReport::default()
        };
        let commands = [
            Some(Command::ReportApplication {
                node,
                incarnation,
                report,
                at,
            }),
            Some(Command::Drain {
                node,
                on: self.drain != Drain::No,
                leave: self.drain == Drain::Leave,
                at,
                by: None,
            }),
            Some(Command::SetIntent {
                node,
                intent: self.intent,
                force: true,
                promotions: Vec::new(),
                at,
                by: None,
            }),
            self.stop.map(|_| Command::Stop {
                node,
                incarnation,
                promotions: Vec::new(),
                at,
            }),
            (self.stop == Some(true)).then(|| Command::Goodbye {
                node,
                incarnation,
                promotions: Vec::new(),
                at,
            }),
            self.is_down.then(|| Command::MarkDown {
                nodes: vec![node],
                promotions: Vec::new(),
                at,
            }),
            self.is_evicted.then(|| Command::Evict {
                nodes: vec![node],
                at,
            }),
        ];
        for command in commands.iter().flatten() {
            apply(&mut state, command);
        }
        state
    }
}

fn apply(state: &mut ClusterState, command: &Command) {
    state
        .apply(LogIndex(state.applied().0 + 1), command)
        .unwrap();
}

/// Returns a cluster of `nodes` active members.
fn formed(nodes: u8) -> ClusterState {
    let spec = |number: u8| {
        let id = NodeId::new(format!("n{number}")).unwrap();
        NodeSpec::new(
            id,
            DiskId::from_bytes([number; 16]),
            &format!("n{number}:1"),
        )
    };
    let mut state = ClusterState::new();
    let bootstrap = Command::Bootstrap {
        cluster: ClusterId::from_bytes([1; 16]),
        config: ClusterConfig {
            partition_count: 1,
            replication_factor: 2,
            ..ClusterConfig::default()
        },
        node: spec(1),
        at: AT,
    };
    apply(&mut state, &bootstrap);
    for number in 2..=nodes {
        let node = spec(number);
        let replaces = None;
        let at = AT;
        apply(&mut state, &Command::Join { node, replaces, at });
        let node = RaftId(state.applied().0);
        apply(&mut state, &Command::Activate { node, at });
    }
    state
}

#[test]
fn every_combination_has_the_roles_that_its_flags_allow() {
    for flags in Flags::all() {
        let state = flags.set(formed(2));
        let node = state.node(NODE).unwrap();
        let departure = state.departure(node);
        let check = |name: &str, found: bool, expected: bool| {
            assert_eq!(found, expected, "{name}: {flags:?}");
        };
        let stops = flags.stop.is_some();
        let restarts = flags.intent == Some(RESTART);
        let hands_over = stops || flags.intent.is_some();
        let leaves = flags.drain == Drain::Leave;
        let retires = flags.is_evicted || flags.drain != Drain::No;
        let returns = !leaves && !flags.is_ephemeral;
        check("primary", departure.may_be_primary(), !hands_over);
        check("leader", departure.may_lead(), !hands_over && !leaves);
        check("data", departure.takes_data(), !retires);
        check("data, by the record alone", node.takes_data(), !retires);
        check("voter", departure.may_vote(), !retires);
        check(
            "awaited",
            departure.is_awaited(),
            returns && !flags.is_evicted,
        );
        check("running", departure.should_run(), !stops && !restarts);
        check("delay", state.repair_delay(node).is_zero(), !returns);
        check(
            "postponed",
            departure.awaited_until().is_some(),
            restarts && !leaves,
        );
        check(
            "imminent",
            departure.is_imminent(),
            stops || (flags.is_asked && restarts),
        );
        check(
            "forgotten",
            departure.is_forgotten(),
            leaves && flags.is_evicted,
        );
        check("asked", departure.wants_to_stop(AT), flags.is_asked);
        check("expired", departure.wants_to_stop(REQUEST_EXPIRES), false);
    }
}

#[test]
fn only_a_handover_and_a_drain_outlast_a_restart() {
    for flags in Flags::all() {
        let mut state = flags.set(formed(2));
        let mut spec = state.node(NODE).unwrap().spec.clone();
        spec.incarnation = spec.incarnation.next(0);
        let node = NODE;
        let at = AT;
        apply(&mut state, &Command::Announce { node, spec, at });
        let departure = state.departure(state.node(NODE).unwrap());
        for reason in Reason::ALL {
            let lasts = match reason {
                Reason::Handover => flags.intent == Some(Intent::Handover),
                Reason::Draining => flags.drain == Drain::Empty,
                _ => false,
            };
            assert_eq!(departure.has(reason), lasts, "{reason:?}: {flags:?}");
        }
    }
}

fn status(state: &ClusterState, now: UnixMillis) -> Status {
    let votes = Votes {
        has_quorum: true,
        ..Votes::default()
    };
    Status::of(state, &votes, now)
}

#[test]
fn the_status_names_only_the_nodes_that_are_going_away() {
    let mut flags = Flags {
        is_ephemeral: true,
        is_asked: true,
        ..Flags::default()
    };
    let state = flags.set(formed(2));
    assert_eq!(status(&state, AT).departures["n2"], ["stop_requested"]);
    assert!(status(&state, REQUEST_EXPIRES).departures.is_empty());
    flags.stop = Some(true);
    flags.drain = Drain::Leave;
    let shown = status(&flags.set(formed(2)), REQUEST_EXPIRES).departures;
    assert_eq!(shown["n2"], ["ephemeral", "stopped", "leaving"]);
}

#[test]
fn the_manual_has_the_table() {
    let manual = include_str!("../../../docs/concepts/how-it-works.md");
    let roles = [
        Role::Primary,
        Role::Leader,
        Role::Data,
        Role::Voter,
        Role::Awaited,
        Role::Running,
    ];
    for reason in Reason::ALL {
        let cells = roles.map(|role| if reason.allows(role) { "yes" } else { "no" });
        let row = format!("| `{}` | {} |", reason.as_str(), cells.join(" | "));
        assert!(manual.contains(&row), "{row}");
    }
}

/// Returns a cluster whose only partition is on `n1` and `n2`.
fn placed(nodes: u8) -> ClusterState {
    let mut state = formed(nodes);
    let plan = Command::Plan {
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        trigger: PlanTrigger::Bootstrap,
        trigger_node: None,
        basis: state.plan_basis(),
        targets: vec![(PartitionId(0), vec![RaftId::BOOTSTRAP, NODE])],
        at: AT,
        by: None,
    };
    apply(&mut state, &plan);
    state
}

#[test]
fn the_announced_time_of_a_repair_follows_a_restart_unless_the_node_is_leaving() {
    for (drain, deadline, ending) in [
        (Drain::No, 1_200_000, "in 20 min, unless the node returns"),
        (Drain::Leave, 0, "rebuild the missing replicas"),
    ] {
        let flags = Flags {
            drain,
            intent: Some(RESTART),
            is_down: true,
            ..Flags::default()
        };
        let state = flags.set(placed(4));
        let next = status(&state, AT).next.unwrap();
        assert!(next.ends_with(ending), "{next}");
        let all = operations(&state, None, &ProgressTracker::default(), AT);
        let repair = all
            .iter()
            .find(|operation| operation.kind == OperationKind::Repair);
        assert_eq!(repair.unwrap().deadline, UnixMillis(deadline));
    }
}
