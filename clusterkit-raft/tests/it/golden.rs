//! Checks that this build reads the records that each feature level writes to the Raft log and the
//! data directory.

mod presumed_loss;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use clusterkit_base::codec;
use clusterkit_base::storage::Identity;
use clusterkit_base::testing::{check_own_golden, damaged};
use clusterkit_core::adjust::may_stop;
use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::command::{Applied, Command, Expected, MoveStart, Rejected};
use clusterkit_core::config::{AckMode, ClusterConfig, ConfigChange, ConfigError, WritePolicy};
use clusterkit_core::event::{LeaveReason, PlanTrigger};
use clusterkit_core::health::{Health, HealthReport};
use clusterkit_core::id::{
    ClusterId, DiskId, Epoch, Incarnation, KeyId, LogIndex, NodeId, PartitionId, PlanId, RaftId,
    StageId, StoreId, TokenId,
};
use clusterkit_core::intent::Intent;
use clusterkit_core::lease::LeaseTiming;
use clusterkit_core::load::{BalanceMode, Balancing, LoadMeasure};
use clusterkit_core::member::joining::Peer;
use clusterkit_core::node::{NodeSpec, NodeStatus};
use clusterkit_core::notice::{Impact, Notice};
use clusterkit_core::pause::Work;
use clusterkit_core::security::{Authority, CaRotation, Grant, InvalidToken, TokenRecord};
use clusterkit_core::slowness::Resource;
use clusterkit_core::state::ClusterState;
use clusterkit_core::store::StoreSpec;
use clusterkit_core::time::UnixMillis;
use serde::Serialize;
use serde::de::DeserializeOwned;

const AT: UnixMillis = UnixMillis(1_767_607_200_000);
const P: PartitionId = PartitionId(3);

fn node_id(number: u8) -> NodeId {
    NodeId::new(format!("node-{number}")).unwrap()
}

fn spec(number: u8) -> NodeSpec {
    let address = format!("10.0.0.{number}:8080");
    let mut spec = NodeSpec::new(node_id(number), DiskId::from_bytes([number; 16]), &address);
    spec.incarnation = Incarnation::first(u64::from(number));
    spec.peer_address = Some(Arc::from("10.1.0.1:7000"));
    let services = [(String::from("kv"), String::from("10.0.0.1:9000"))];
    spec.services = Arc::new(BTreeMap::from(services));
    spec.zone = Arc::from("east");
    spec.store = Some(StoreSpec {
        id: StoreId::from_bytes([9; 16]),
        since: 1,
    });
    if number == 2 {
        spec.key = Some(KeyId::from_bytes([4; 32]));
        spec.token = Some(TokenId::from_bytes([7; 32]));
    }
    spec
}

/// Returns one command of most kinds, with different values in its fields.
fn commands() -> Vec<Command> {
    let node = RaftId(7);
    let at = AT;
    let by = Some(Arc::from("alice"));
    let stages = vec![(P, StageId(40)), (PartitionId(200), StageId(70_000))];
    let promotions = vec![(P, RaftId(9))];
    let incarnation = Incarnation::first(u64::MAX);
    vec![
        Command::Bootstrap {
            cluster: ClusterId::from_bytes([5; 16]),
            config: ClusterConfig::default(),
            node: spec(1),
            at,
        },
        Command::Join {
            node: spec(2),
            replaces: Some(RaftId(4)),
            at,
        },
        Command::Announce {
            node,
            spec: spec(2),
            at,
        },
        Command::Activate { node, at },
        Command::UpdateNode {
            node,
            weight: Some(2),
            zone: Some(Arc::from("west")),
            at,
            by: by.clone(),
        },
        Command::MarkDown {
            nodes: vec![node],
            promotions: promotions.clone(),
            at,
        },
        Command::MarkUp {
            nodes: vec![node],
            at,
        },
        Command::Evict {
            nodes: vec![node],
            at,
        },
        Command::Drain {
            node,
            on: true,
            leave: true,
            at,
            by: by.clone(),
        },
        Command::Remove {
            node,
            reason: LeaveReason::Removed,
            force: true,
            at,
            by: by.clone(),
        },
        Command::UpdateConfig {
            change: ConfigChange {
                replication_factor: Some(5),
                ..ConfigChange::default()
            },
            at,
            by: by.clone(),
        },
        Command::Plan {
            base: Epoch(12),
            eligibility_changed_at: LogIndex(30),
            trigger: PlanTrigger::NodeJoin,
            trigger_node: Some(node),
            basis: u64::MAX,
            targets: vec![(P, vec![RaftId(1), node])],
            at,
            by: by.clone(),
        },
        Command::StartMoves {
            plan: PlanId(31),
            moves: vec![MoveStart {
                partition: P,
                sources: vec![RaftId(1)],
            }],
            at,
        },
        Command::Synced {
            node,
            stages: stages.clone(),
            at,
        },
        Command::Switch {
            stages: stages.clone(),
            at,
        },
        Command::Revert {
            stages: stages.clone(),
            at,
            by: by.clone(),
        },
        Command::Released {
            node,
            stages: stages.clone(),
            at: AT,
        },
        Command::SetData {
            key: String::from("app/limits"),
            value: Arc::from(&b"\x00\x7f\x80\xff"[..]),
            expected: Expected::Version(LogIndex(8)),
            by: by.clone(),
        },
        Command::DeleteData {
            key: String::from("app/limits"),
            expected: Expected::Absent,
            by: by.clone(),
        },
        Command::Pause {
            work: Work::Balance,
            on: true,
            reason: Arc::from("peak hours"),
            at,
            by: by.clone(),
        },
        Command::Abandon {
            stages,
            at,
            by: by.clone(),
        },
        Command::CancelPlan {
            plan: PlanId(31),
            at,
            by: by.clone(),
        },
        Command::SetHealth {
            node,
            incarnation,
            report: HealthReport::new(Health::Unhealthy, "the disk is slow").unwrap(),
            promotions: promotions.clone(),
            at,
        },
        Command::SetIntent {
            node,
            intent: Some(Intent::Restart { ttl_ms: 60_000 }),
            force: true,
            promotions: promotions.clone(),
            at,
            by: by.clone(),
        },
        Command::ExpireIntents { at },
        Command::Stop {
            node,
            incarnation,
            promotions: promotions.clone(),
            at,
        },
        Command::Goodbye {
            node,
            incarnation,
            promotions,
            at,
        },
        Command::Lagging {
            reporter: node,
            incarnation,
            copies: vec![(P, Epoch(11), node)],
            lost: true,
            at,
        },
        Command::Admitted {
            node,
            stages: vec![(P, StageId(12), Epoch(11))],
            at,
        },
        Command::Lead { node, term: 4, at },
        Command::AddAuthority {
            authority: Authority {
                key: KeyId::from_bytes([6; 32]),
                certificate: Arc::from([48, 130, 1]),
            },
            at,
        },
        Command::ReplaceAuthority {
            authority: Authority {
                key: KeyId::from_bytes([8; 32]),
                certificate: Arc::from([48, 130, 3]),
            },
            succession: Some(CaRotation {
                former: KeyId::from_bytes([6; 32]),
                link: Arc::from([48, 130, 4]),
                back: Arc::from([48, 130, 5]),
                since: at,
                until: UnixMillis(at.0 + 2),
            }),
            at,
            by: Some(Arc::from("alice")),
        },
        Command::AddToken {
            token: TokenRecord {
                id: TokenId::from_bytes([7; 32]),
                name: Arc::from("autumn"),
                grant: Grant::Join,
                introduction: Arc::from([48, 130, 2]),
                created_at: at,
                expires_at: Some(UnixMillis(at.0 + 1)),
                uses_left: Some(3),
                revoked: false,
            },
            at,
            by: Some(Arc::from("alice")),
        },
        Command::Introduce {
            token: TokenId::from_bytes([7; 32]),
            authority: KeyId::from_bytes([8; 32]),
            introduction: Arc::from([48, 130, 6]),
            at,
        },
        Command::RevokeToken {
            name: Arc::from("autumn"),
            at,
            by: Some(Arc::from("alice")),
        },
        Command::DropAuthority {
            authority: KeyId::from_bytes([6; 32]),
            at,
        },
        Command::EnforceMinInSync { at },
        Command::ExpireLinks {
            until: LogIndex(40),
            at,
        },
        Command::ReserveStop {
            node,
            ttl_ms: 60_000,
            voters: vec![RaftId(1), node],
            promotions: vec![(P, RaftId(9))],
            at,
            by: Some(Arc::from("alice")),
        },
    ]
}

/// Returns one command of each kind that [`commands`] lacks. They have a golden file of their own.
fn upkeep_commands() -> Vec<Command> {
    let nodes = vec![RaftId(2), RaftId(7)];
    let at = AT;
    vec![
        Command::ActivateAll { nodes, at },
        Command::CondenseEvents { at },
    ]
}

/// Returns the commands about load. They have a golden file of their own.
fn load_commands() -> Vec<Command> {
    let state = history().0;
    let mut balancing = Balancing::from(BalanceMode::All).by(LoadMeasure::Units);
    balancing.threshold_percent = 15;
    let step = serde_json::json!({
        "partition": 0, "from": 1, "to": 2, "is_copy": true, "cause": "disk",
        "figures": [40, 900, 300]
    });
    let steps = vec![serde_json::from_value(step).unwrap()];
    vec![
        Command::SetBalancing {
            balancing,
            is_chosen: true,
            at: AT,
            by: Some(Arc::from("alice")),
        },
        Command::SetNearlyFull {
            nodes: vec![RaftId(1)],
            at: AT,
        },
        state.load_plan(steps, AT),
    ]
}

/// Returns the commands of feature level 9. They have a golden file of their own.
fn safety_commands() -> Vec<Command> {
    let alarms = AlarmKind::ALL
        .iter()
        .map(|kind| Alarm::new(*kind, "text", 2, AT))
        .collect();
    let node = RaftId(1);
    let at = AT;
    let by = Some(Arc::from("alice"));
    let incarnation = history().0.node(node).unwrap().incarnation;
    let mut report = clusterkit_core::health::ApplicationReport::default();
    report.versions.insert("default".into(), 2);
    report.halted.insert(PartitionId(0));
    report.is_ephemeral = true;
    report.stop_request = Some(AT);
    vec![
        Command::Acknowledge { at, by: by.clone() },
        Command::ReportApplication {
            node,
            incarnation,
            report,
            at,
        },
        Command::SetAlarms {
            node,
            incarnation,
            alarms,
            at,
        },
        Command::SetLeaseTerms {
            terms: LeaseTiming::LAN.into(),
            at,
        },
        Command::ResetTime { at, by },
        Command::RaiseEpochs {
            above: Epoch(7),
            at,
        },
        Command::RecordBackup { at },
    ]
}

const RAISE_LEVEL: Command = Command::RaiseLevel { level: 12, at: AT };

/// Returns the commands of feature level 10.
fn liveness_commands() -> Vec<Command> {
    let mut report = clusterkit_core::health::ApplicationReport::default();
    let notice = Notice::new("link", "text")
        .since(AT)
        .with_error(&"error")
        .with_next("next");
    let severities = [Impact::Warning, Impact::Degraded, Impact::Unready];
    report.notices = severities
        .map(|severity| notice.clone().with_impact(severity))
        .into();
    report.awaits_replicas = Some(true);
    report.machine = Some("machine-1".into());
    report.moves_data = true;
    let mut policy = WritePolicy::default();
    policy.ack = Some(AckMode::Quorum);
    policy.primary_zones = Some(vec!["east".into()]);
    policy.bypass_slow_nodes = Some(false);
    policy.move_bytes_per_second = Some(20_000_000);
    vec![
        Command::ReportApplication {
            node: RaftId(1),
            incarnation: Incarnation::first(1),
            report,
            at: AT,
        },
        Command::GiveUpReplicas {
            partitions: vec![(PartitionId(2), Epoch(7))],
            at: AT,
        },
        Command::UpdatePolicy {
            policy,
            change: ConfigChange::default(),
            at: AT,
            by: None,
        },
        Command::LoseQuorumWrites {
            partitions: vec![(PartitionId(2), Epoch(7))],
            at: AT,
        },
        Command::MarkSlow {
            node: RaftId(2),
            resource: Some(Resource::PacketLoss),
            promotions: vec![(PartitionId(2), RaftId(1))],
            at: AT,
        },
    ]
}

/// Returns one rejection of every kind.
fn refusals() -> Vec<Rejected> {
    let id = node_id(2);
    let node = RaftId(7);
    let address = Arc::<str>::from("10.0.0.2:8080");
    let given = Incarnation::first(1);
    let current = Incarnation::first(2);
    vec![
        Rejected::AlreadyFormed {
            cluster: ClusterId::from_bytes([5; 16]),
        },
        Rejected::NotFormed,
        Rejected::Invalid(ConfigError::new("zone", "x", "at most 256 bytes")),
        Rejected::NodeIdInUse {
            id: id.clone(),
            holder: node,
            address: Arc::clone(&address),
            status: NodeStatus::Draining,
        },
        Rejected::AddressInUse {
            address,
            holder: id.clone(),
        },
        Rejected::TooManyNodes { limit: 1_000 },
        Rejected::UnknownNode { node },
        Rejected::WrongDisk { node },
        Rejected::StaleIncarnation {
            node,
            given,
            current,
        },
        Rejected::IncarnationTooFar {
            id: id.clone(),
            given,
            current,
        },
        Rejected::OlderFeatureLevel {
            id: id.clone(),
            given: 0,
            current: 1,
        },
        Rejected::HoldsPartitions {
            id: id.clone(),
            partitions: 64,
        },
        Rejected::LastNode { id: id.clone() },
        Rejected::StaleEpoch {
            base: Epoch(1),
            current: Epoch(2),
        },
        Rejected::StaleRoles {
            eligibility_changed_at: LogIndex(3),
            current: LogIndex(4),
        },
        Rejected::StaleReport {
            partition: P,
            given: Epoch(1),
            current: Epoch(2),
        },
        Rejected::ForeignReport {
            reporter: node,
            node: RaftId(1),
            partition: P,
        },
        Rejected::StalePlan { plan: PlanId(31) },
        Rejected::BadTarget {
            partition: P,
            problem: String::from("a node is named twice"),
        },
        Rejected::DataMismatch {
            key: String::from("app/limits"),
            version: Some(LogIndex(9)),
        },
        Rejected::DataFull { limit: 4_096 },
        Rejected::NoSuccessor {
            id: id.clone(),
            partitions: vec![P],
        },
        Rejected::TokenRefused {
            id: id.clone(),
            flaw: InvalidToken::Expired(AT),
        },
        Rejected::OtherKey { node },
        Rejected::AlreadySecured,
        Rejected::NotSecured,
        Rejected::AuthorityChanging { until: AT },
        Rejected::AuthorityReplaced,
        Rejected::TokenNameInUse {
            name: Arc::from("autumn"),
        },
        Rejected::UnknownToken {
            name: Arc::from("autumn"),
        },
        Rejected::TooManyTokens { limit: 256 },
        Rejected::StopNotReserved {
            id: id.clone(),
            answer: may_stop(&history().0, &[node_id(1)], &[RaftId(1)]).unwrap(),
        },
        Rejected::MayNotStop {
            id,
            lost: vec![P],
            short: vec![PartitionId(4)],
            min_in_sync: 2,
        },
    ]
}

/// Returns the state of a cluster after many different commands, and the result of each command.
fn history() -> (ClusterState, Vec<Applied>) {
    let mut state = ClusterState::new();
    let mut all = Vec::new();
    let mut index = 0;
    let mut apply = |state: &mut ClusterState, command: Command| {
        index += 1;
        let applied = state.apply(LogIndex(index), &command).unwrap();
        all.push(applied.clone());
        applied
    };
    let at = AT;
    let config = ClusterConfig {
        partition_count: 4,
        replication_factor: 2,
        min_in_sync: 2,
        ..ClusterConfig::default()
    };
    let cluster = ClusterId::from_bytes([5; 16]);
    let node = spec(1);
    let formed = Command::Bootstrap {
        cluster,
        config,
        node,
        at,
    };
    apply(&mut state, formed);
    for number in 2..=4 {
        let joined = Command::Join {
            node: spec(number),
            replaces: None,
            at,
        };
        let node = apply(&mut state, joined).node.unwrap();
        apply(&mut state, Command::Activate { node, at });
    }
    let ids: Vec<RaftId> = state.nodes().map(|node| node.raft_id).collect();
    let [one, two, three, four] = ids[..] else {
        panic!("{ids:?}")
    };
    let plan = |state: &ClusterState, rows: [[RaftId; 2]; 4]| Command::Plan {
        base: state.epoch(),
        eligibility_changed_at: state.eligibility_changed_at(),
        trigger: PlanTrigger::Rebalance,
        trigger_node: None,
        basis: state.plan_basis(),
        targets: (0..).map(PartitionId).zip(rows.map(Vec::from)).collect(),
        at,
        by: Some(Arc::from("alice")),
    };
    let first = plan(&state, [[one, two], [two, one], [one, three], [three, one]]);
    apply(&mut state, first);
    let second = plan(
        &state,
        [[one, four], [four, one], [one, three], [four, three]],
    );
    apply(&mut state, second);
    let moves = vec![P.into(), PartitionId(0).into()];
    let plan = state.plan().unwrap().id;
    let started = apply(&mut state, Command::StartMoves { plan, moves, at });
    let stages = vec![(P, StageId(started.index.0))];
    let node = four;
    let synced = Command::Synced {
        node,
        stages: stages.clone(),
        at,
    };
    apply(&mut state, synced);
    apply(&mut state, Command::Switch { stages, at });
    let others = commands().into_iter().filter_map(|command| match command {
        Command::SetData { key, value, by, .. } => Some(Command::SetData {
            key,
            value,
            expected: Expected::Any,
            by,
        }),
        Command::Pause { .. }
        | Command::EnforceMinInSync { .. }
        | Command::AddAuthority { .. }
        | Command::ReplaceAuthority { .. }
        | Command::AddToken { .. }
        | Command::RevokeToken { .. } => Some(command),
        Command::SetHealth {
            report, promotions, ..
        } => Some(Command::SetHealth {
            node: three,
            incarnation: Incarnation::first(3),
            report,
            promotions,
            at,
        }),
        Command::SetIntent { intent, .. } => Some(Command::SetIntent {
            node: one,
            intent,
            force: true,
            promotions: Vec::new(),
            at,
            by: None,
        }),
        _ => None,
    });
    for command in others {
        apply(&mut state, command);
    }
    let down = Command::MarkDown {
        nodes: vec![two],
        promotions: Vec::new(),
        at,
    };
    apply(&mut state, down);
    let drain = Command::Drain {
        node: three,
        on: true,
        leave: false,
        at,
        by: None,
    };
    apply(&mut state, drain);
    let epoch = state.partition(PartitionId(2)).unwrap().epoch;
    let unreached = Command::Lagging {
        reporter: one,
        incarnation: Incarnation::first(1),
        copies: vec![(PartitionId(2), epoch, three)],
        lost: false,
        at,
    };
    apply(&mut state, unreached);
    assert!(!state.broken_links().is_empty() && state.eligible_replicas(PartitionId(0)) == [two]);
    state.check_invariants().unwrap();
    (state, all)
}

fn identity() -> Identity {
    let mut identity = Identity::new(node_id(1), DiskId::from_bytes([1; 16]));
    identity.incarnation = Incarnation::first(6).next(7);
    identity.active = Incarnation::first(6);
    identity.cluster = Some(ClusterId::from_bytes([5; 16]));
    identity.raft_id = Some(RaftId::BOOTSTRAP);
    identity.settled = true;
    identity.members = vec![Peer {
        node: node_id(2),
        disk: DiskId::from_bytes([2; 16]),
        incarnation: Incarnation::first(8),
        raft_id: Some(RaftId(7)),
        address: Arc::from("10.0.0.2:8080"),
    }];
    identity
}

fn check<T: Serialize + DeserializeOwned + Debug>(name: &str, samples: &[T]) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    if let Err(violation) = check_own_golden(&directory, name, samples) {
        panic!("{name}: {violation}");
    }
}

/// Checks that `samples` has every variant of the enum.
fn is_complete<T: Serialize + DeserializeOwned + Debug>(samples: &[T]) {
    // The error for an unknown variant lists all known variants.
    let unknown = codec::encode("variant", "?").unwrap();
    let error = codec::decode::<T>("variant", &unknown).unwrap_err();
    let source = std::error::Error::source(&error).unwrap().to_string();
    let known = source.split('`').skip(3).step_by(2).map(String::from);
    let shown = samples.iter().map(|sample| {
        let shown = format!("{sample:?}");
        let end = shown.find(|c: char| !c.is_alphanumeric());
        shown[..end.unwrap_or(shown.len())].to_owned()
    });
    assert_eq!(
        known.collect::<BTreeSet<String>>(),
        shown.collect::<BTreeSet<String>>()
    );
}

#[test]
fn commands_of_every_level_are_read() {
    // Every command that can name an operator gets the name.
    for command in commands()
        .into_iter()
        .filter(|command| command.by().is_some())
    {
        let named = command.asked_by(Some("bob"));
        assert_eq!(named.by().map(|by| &**by), Some("bob"), "{named:?}");
    }
    is_complete(
        &[
            commands(),
            upkeep_commands(),
            load_commands(),
            safety_commands(),
            liveness_commands(),
            vec![RAISE_LEVEL],
        ]
        .concat(),
    );
    check("command", &commands());
    check("command-upkeep", &upkeep_commands());
    check("command-load", &load_commands());
    check("command-safety", &safety_commands());
    check("command-liveness", &liveness_commands());
    check("command-raise-level", &[RAISE_LEVEL]);
}

#[test]
fn a_state_with_alarms_and_losses_is_read() {
    let mut state = history().0;
    for command in safety_commands() {
        state
            .apply(LogIndex(state.applied().0 + 1), &command)
            .unwrap();
    }
    let lost = state.nodes().last().unwrap().raft_id;
    state.begin_generation(&[lost], state.applied(), AT);
    assert!(state.last_loss(PartitionId(0)).is_some());
    check("state-alarms", &[state]);
}

#[test]
fn refusals_of_every_level_are_read() {
    is_complete(&refusals());
    check("rejected", &refusals());
}

#[test]
fn states_and_events_of_every_level_are_read() {
    let (state, applied) = history();
    check("state", &[state]);
    check("applied", &applied);
}

#[test]
fn identities_of_every_level_are_read() {
    check("identity", &[identity()]);
}

/// Every member can send any command to the log.
#[test]
fn no_command_breaks_the_state() {
    let (state, _) = history();
    let next = LogIndex(state.applied().value() + 1);
    let mut applied = 0;
    for command in [commands(), upkeep_commands()].concat() {
        let command = codec::encode("command", &command).unwrap();
        for command in damaged(&command) {
            let Ok(command) = codec::decode::<Command>("command", &command) else {
                continue;
            };
            let mut state = state.clone();
            applied += usize::from(state.apply(next, &command).is_ok());
            if let Err(broken) = state.check_invariants() {
                panic!("{broken} after {command:?}");
            }
        }
    }
    assert!(applied > 0);
}
