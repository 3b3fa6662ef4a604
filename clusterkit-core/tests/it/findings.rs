//! The findings of the status, the stops that they forbid, and their page in the manual.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use clusterkit_core::adjust::may_stop;
use clusterkit_core::alarm::{Alarm, AlarmKind};
use clusterkit_core::command::{Command, Expected};
use clusterkit_core::config::ConfigChange;
use clusterkit_core::health::{ApplicationReport, Health, HealthReport};
use clusterkit_core::id::{KeyId, NodeId, PartitionId, RaftId, TokenId};
use clusterkit_core::notice::Notice;
use clusterkit_core::pause::Work;
use clusterkit_core::platform::{Prestop, StopFacts, prestop};
use clusterkit_core::security::{Authority, Grant, Permission, TokenRecord};
use clusterkit_core::state::RESTORE_KEY;
use clusterkit_core::status::codes::CODES;
use clusterkit_core::status::{LocalFacts, Status, Verdict, Votes};
use clusterkit_core::text::shell_word;
use clusterkit_core::time::UnixMillis;

use crate::min_in_sync::enforcing;
use crate::stores::{Found, start};
use crate::world::{AT, World, activate, bootstrap, ids, join, restarted, spec};

const PAGE: &str = include_str!("../../../docs/guides/operations/troubleshooting.md");

fn status_at(world: &World, now: UnixMillis) -> Status {
    let votes = Votes {
        has_quorum: true,
        ..Votes::default()
    };
    Status::of(&world.state, &votes, now)
}

fn status(world: &World) -> Status {
    status_at(world, AT)
}

/// Asserts that `status` has the finding `code`, and that the manual quotes it word for word.
#[track_caller]
fn assert_quoted(status: &Status, code: &str) {
    let finding = status.findings.iter().find(|finding| finding.code == code);
    let finding = finding.unwrap_or_else(|| panic!("no {code} in {status:#?}"));
    let advice = finding.advice.iter().map(|advice| format!("; {advice}"));
    let line = format!("{}{} [{code}]", finding.cause, String::from_iter(advice));
    assert!(PAGE.replace("node-", "n").contains(&line), "QUOTE {line}");
}

/// Returns three nodes with 32 partitions, whose application enforces a `min_in_sync` of 2.
fn three_nodes() -> World {
    let mut world = World::placed(3, 32, &[1, 2, 3]);
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    world.ok(Command::EnforceMinInSync { at: AT });
    world
}

fn one_node_at_level(level: u32) -> World {
    let mut world = World::default();
    let mut first = bootstrap(1, 3);
    if let Command::Bootstrap { node, .. } = &mut first {
        node.feature_level = level;
    }
    world.ok(first);
    world
}

fn report(world: &mut World, node: u64, health: Health, reason: &str) {
    set_health(world, node, HealthReport::new(health, reason).unwrap());
}

fn report_full_disk(world: &mut World, node: u64) {
    set_health(world, node, HealthReport::disk_full());
}

fn set_health(world: &mut World, node: u64, report: HealthReport) {
    world.ok(Command::SetHealth {
        node: RaftId(node),
        incarnation: world.state.node(RaftId(node)).unwrap().incarnation,
        report,
        promotions: Vec::new(),
        at: AT,
    });
}

fn reserve(node: u64) -> Command {
    Command::ReserveStop {
        node: RaftId(node),
        ttl_ms: 60_000,
        voters: Vec::new(),
        promotions: Vec::new(),
        at: AT,
        by: None,
    }
}

#[test]
fn the_manual_has_a_section_with_output_for_each_code() {
    let mut shown = Vec::new();
    for section in PAGE.split("\n### `").skip(1) {
        let (code, text) = section.split_once('`').unwrap();
        assert!(
            text.contains(&format!(" [{code}]\n")),
            "{code} has no output"
        );
        shown.push(code);
    }
    let mut codes = CODES.to_vec();
    codes.sort_unstable();
    shown.sort_unstable();
    assert_eq!(shown, codes);
}

#[test]
fn the_text_of_an_application_does_not_mean_a_full_disk() {
    let mut world = three_nodes();
    report(
        &mut world,
        3,
        Health::Unhealthy,
        "disk full: of the archive",
    );
    assert_eq!(world.state.full_replicas(PartitionId(0)).0, 0);
    report_full_disk(&mut world, 3);
    assert_eq!(world.state.full_replicas(PartitionId(0)).0, 1);
}

#[test]
fn a_full_disk_of_the_previous_release_stays_full_when_the_level_rises() {
    let mut world = one_node_at_level(12);
    world.ok(join(spec(2), None));
    world.ok(join(spec(3), None));
    world.ok(activate(2));
    world.ok(activate(3));
    world.plan(&[(0, &[1, 2, 3])]);
    report(&mut world, 3, Health::Unhealthy, "disk full: 0 bytes");
    assert_eq!(world.state.feature_level(), 12);
    assert_eq!(world.state.full_replicas(PartitionId(0)).0, 1);

    let mut upgraded = restarted(&world.state, 1);
    if let Command::Announce { spec, .. } = &mut upgraded {
        spec.feature_level = 13;
    }
    world.ok(upgraded);
    assert_eq!(world.state.feature_level(), 13);
    assert_eq!(world.state.full_replicas(PartitionId(0)).0, 1);
}

#[test]
fn beside_a_full_disk_only_its_own_node_may_stop() {
    let mut world = three_nodes();
    report_full_disk(&mut world, 3);
    assert_quoted(&status(&world), "unhealthy");
    assert_eq!(status(&world).may_fail, 0);
    let answer = may_stop(&world.state, &[spec(1).id], &[]).unwrap();
    assert!(
        answer
            .to_string()
            .ends_with("until there is disk space on n3"),
        "{answer}"
    );
    let step = |world: &World, node| prestop(&world.state, RaftId(node), StopFacts::default(), AT);
    assert_eq!(step(&world, 1), Prestop::Wait(answer.to_string()));
    world.refused(reserve(1));
    assert_matches!(step(&world, 3), Prestop::Reserve { force: false, .. });

    // A node must be able to stop in order to get a larger disk, although writes already fail.
    report_full_disk(&mut world, 2);
    assert_quoted(&status(&world), "no_disk_space");
    assert!(may_stop(&world.state, &[spec(3).id], &[]).unwrap().is_yes());
    report(&mut world, 2, Health::Healthy, "");
    report(&mut world, 3, Health::Healthy, "");
    world.ok(reserve(1));
    assert_eq!(status(&world).may_fail, 0, "n1 is about to stop");
}

#[test]
fn an_outage_beside_a_full_disk_begins_with_the_failure_and_names_the_node_to_start() {
    let mut world = three_nodes();
    report_full_disk(&mut world, 3);
    let at = AT + Duration::from_secs(60);
    world.ok(Command::MarkDown {
        nodes: ids(&[2]),
        promotions: Vec::new(),
        at,
    });
    let status = status_at(&world, at);
    assert_eq!(
        (&*status.findings[0].code, status.since),
        ("no_disk_space", Some(at))
    );
    assert!(status.next.unwrap().contains("or start n2 again"));
}

#[test]
fn a_log_of_level_10_keeps_its_stop_beside_a_full_disk() {
    let mut world = one_node_at_level(10);
    for number in [2, 3] {
        world.ok(join(spec(number), None));
    }
    for number in [2, 3] {
        world.ok(activate(number));
    }
    world.configure(ConfigChange {
        min_in_sync: Some(2),
        ..ConfigChange::default()
    });
    world.plan(&[(0, &[1, 2, 3])]);
    report_full_disk(&mut world, 3);
    assert!(!may_stop(&world.state, &[spec(2).id], &[]).unwrap().is_yes());
    world.ok(reserve(2));
}

#[test]
fn the_symptoms_of_a_full_disk_get_no_line_of_their_own() {
    let mut world = three_nodes();
    world.down(&[3]);
    world.write();
    world.up(&[3]);
    assert_quoted(&status(&world), "under_replicated");
    report_full_disk(&mut world, 3);
    let mut report = ApplicationReport::default();
    report.notices = vec![
        Notice::new("copy", "a copy fails"),
        Notice::new("cpu", "n3 is starved"),
    ];
    world.ok(Command::ReportApplication {
        node: RaftId(3),
        incarnation: world.state.node(RaftId(3)).unwrap().incarnation,
        report,
        at: AT,
    });
    let status = status_at(&world, AT + Duration::from_secs(20));
    let symptoms = status.findings.iter();
    let symptoms = symptoms.filter(|finding| finding.part_of.as_deref() == Some("unhealthy"));
    let symptoms = Vec::from_iter(symptoms.map(|finding| &*finding.code));
    assert_eq!(symptoms, ["under_replicated", "copy", "operation"]);
    assert_eq!(status.warnings, ["n3 is starved"]);
    assert!(status.next.unwrap().starts_with("add disk space on n3"));
}

#[test]
fn a_node_that_is_down_keeps_its_last_reason_through_a_restart() {
    let mut world = three_nodes();
    report_full_disk(&mut world, 3);
    for _ in 0..2 {
        world.down(&[3]);
        let text = status(&world).text;
        assert!(
            text.starts_with("n3 is down (last report of n3: disk full"),
            "{text}"
        );
        world.ok(restarted(&world.state, 3));
        assert!(world.state.unhealthy_report(RaftId(3)).is_none());
    }
}

#[test]
fn each_outage_names_its_cause() {
    let mut world = three_nodes();
    world.down(&[3]);
    assert_quoted(&status(&world), "node_down");
    let votes = Votes {
        voters: ids(&[1, 2, 3]),
        ..Votes::default()
    };
    assert_quoted(&Status::of(&world.state, &votes, AT), "no_quorum");
    world.write();
    world.down(&[2]);
    assert_quoted(&status(&world), "below_min_in_sync");
    assert_eq!(status(&world).warnings, [""; 0]);
    world.down(&[1]);
    assert_quoted(&status(&world), "no_primary");
}

#[test]
fn a_blocked_primary_without_a_successor_is_one_blocker() {
    let mut world = World::placed(1, 32, &[1]);
    let reason = "the application's async runtime is blocked";
    let mut report = HealthReport::new(Health::Unhealthy, reason).unwrap();
    report.is_blocked = true;
    world.ok(Command::SetHealth {
        node: RaftId(1),
        incarnation: world.state.node(RaftId(1)).unwrap().incarnation,
        report,
        promotions: Vec::new(),
        at: AT,
    });
    assert_quoted(&status(&world), "blocked_primary");
    assert_eq!(status(&world).warnings, [""; 0]);
}

#[test]
fn no_node_advises_to_start_itself_or_a_pod() {
    let mut world = three_nodes();
    world.down(&[3]);
    let advice = |local: &LocalFacts, has_quorum| {
        let votes = Votes {
            voters: ids(&[1, 2, 3]),
            has_quorum,
            ..Votes::default()
        };
        Status::on_node(&world.state, &votes, local, AT)
            .next
            .unwrap()
    };
    let mut local = LocalFacts {
        node: Some(spec(3).id),
        ..LocalFacts::default()
    };
    assert!(!advice(&local, false).contains("n3"));
    local.silent = ids(&[1, 2]);
    assert!(advice(&local, false).starts_with("start n1, n2 again"));
    local.has_ordered_recovery = true;
    assert!(advice(&local, false).ends_with("stop this node, and start it again"));
    local.is_on_kubernetes = true;
    let advice = advice(&local, true);
    assert!(
        advice.contains("kubectl describe pod n3") && !advice.contains("start"),
        "{advice}"
    );
}

#[test]
fn the_nodes_that_a_recovery_has_left_behind_count_as_failed() {
    let mut world = three_nodes();
    let last = world.state.applied();
    world.index = world.state.begin_generation(&ids(&[2, 3]), last, AT).0;
    assert_quoted(&status(&world), "data_loss");
    world.ok(Command::Acknowledge { at: AT, by: None });
    assert_eq!(status(&world).verdict, Verdict::Degraded);
    assert_quoted(&status(&world), "lost_redundancy");
    assert_quoted(&status(&world), "too_few_nodes");

    // One replacement under its old name is not enough.
    let mut replacement = spec(3);
    replacement.disk = crate::world::disk(33);
    let node = world.ok(join(replacement, None)).node.unwrap();
    world.ok(activate(node.0));
    let findings = status(&world).findings;
    let lost = findings
        .iter()
        .find(|finding| finding.code == "lost_redundancy");
    assert_eq!(lost.unwrap().subject, ["n2"]);
}

#[test]
fn an_unfinished_restore_is_an_outage() {
    let mut world = three_nodes();
    let marker = Some(Arc::from(*b"{}"));
    world.ok(Command::write_data(
        RESTORE_KEY.into(),
        marker,
        Expected::Any,
    ));
    let status = status(&world);
    assert_eq!(
        (status.verdict, status.unserved),
        (Verdict::Unavailable, 32)
    );
    assert_quoted(&status, "restore");
}

#[test]
fn a_pause_is_worth_knowing_but_healthy() {
    let mut world = three_nodes();
    world.ok(Command::Pause {
        work: Work::Repair,
        on: true,
        reason: "new switches".into(),
        at: AT,
        by: None,
    });
    let status = status(&world);
    assert_eq!(
        (status.verdict, status.warnings.len()),
        (Verdict::Healthy, 0)
    );
    assert_quoted(&status, "paused");
}

/// Returns a cluster whose primary has given up the replicas on n2 and n3.
fn presumed_loss() -> World {
    let mut world = enforcing();
    world.down(&[2, 3]);
    let partitions = vec![(PartitionId(0), world.state.partitions()[0].epoch)];
    world.ok(Command::GiveUpReplicas { partitions, at: AT });
    world
}

fn return_with(world: &mut World, node: u64, found: Found) {
    start(world, node, found);
    if !world.state.is_live(RaftId(node)) {
        world.up(&[node]);
    }
    world.sync(node);
}

#[test]
fn an_alarm_of_loss_ends_when_the_last_missing_replica_has_nothing_more() {
    let mut world = presumed_loss();
    return_with(&mut world, 2, Found::Store);
    assert_eq!(world.state.alarms().len(), 1);
    return_with(&mut world, 3, Found::Store);
    assert_eq!(world.state.alarms(), []);
    assert_eq!(world.state.last_possible_loss(PartitionId(0)), None);
}

#[test]
fn an_alarm_of_loss_stays_if_a_missing_replica_has_lost_its_log_or_has_more() {
    for found in [Found::Nothing, Found::OldCopy, Found::Store] {
        let mut world = presumed_loss();
        return_with(&mut world, 2, Found::Store);
        if matches!(found, Found::Store) {
            world.ok(Command::SetAlarms {
                node: RaftId(3),
                incarnation: world.state.node(RaftId(3)).unwrap().incarnation,
                alarms: vec![Alarm::new(AlarmKind::DataLoss, "set aside", 0, AT)],
                at: AT,
            });
        }
        return_with(&mut world, 3, found);
        let alarms = world.state.alarms();
        assert!(
            alarms.iter().any(|alarm| alarm.partitions == 1),
            "{found:?}"
        );
    }
}

#[test]
fn a_token_warns_before_it_expires_and_the_last_join_token_until_there_is_another() {
    const DAY: Duration = Duration::from_hours(24);
    let mut world = World::placed(1, 32, &[1]);
    let authority = Authority {
        key: KeyId::from_bytes([7; 32]),
        certificate: Arc::from([1]),
    };
    world.ok(Command::AddAuthority { authority, at: AT });
    let add = |world: &mut World, number: u8, name: &str, grant, days: u32| {
        let token = TokenRecord {
            id: TokenId::from_bytes([number; 32]),
            name: name.into(),
            grant,
            introduction: Arc::from([2]),
            created_at: AT,
            expires_at: Some(AT + DAY * days),
            uses_left: None,
            revoked: false,
        };
        world.ok(Command::AddToken {
            token,
            at: AT,
            by: None,
        });
    };
    add(&mut world, 1, "short", Grant::Join, 1);
    add(&mut world, 2, "next", Grant::Join, 365);
    add(&mut world, 3, "the shop", Grant::Use(Permission::Data), 100);
    let expiring = |world: &World, day: u32| {
        let findings = status_at(world, AT + DAY * day).findings.into_iter();
        let findings = findings.filter(|finding| finding.code == "token_expiry");
        Vec::from_iter(findings.flat_map(|finding| finding.subject)).concat()
    };
    let names = [1, 95, 97, 103, 105, 360, 362, 999].map(|day| expiring(&world, day));
    assert_eq!(
        names,
        ["", "", "the shop", "the shop", "", "", "next", "next"]
    );
    assert_quoted(&status_at(&world, AT + DAY * 362), "token_expiry");
    let warnings = status_at(&world, AT + DAY * 97).warnings.concat();
    assert!(
        warnings.contains("`clusterkit token revoke 'the shop'`"),
        "{warnings}"
    );
    add(&mut world, 4, "later", Grant::Join, 2_000);
    assert_eq!(expiring(&world, 999), "");
}

#[test]
fn a_name_in_a_command_is_one_word_for_the_shell() {
    let words = ["node-1", "a;b", "$(x)", "it's", "~", ""].map(shell_word);
    assert_eq!(
        words,
        ["node-1", "'a;b'", "'$(x)'", r"'it'\''s'", "'~'", "''"]
    );

    let mut world = World::placed(2, 32, &[1, 2]);
    let mut odd = spec(3);
    odd.id = NodeId::new("a;reboot").unwrap();
    let node = world.ok(join(odd, None)).node.unwrap();
    let local = LocalFacts {
        silent: vec![RaftId(2), node],
        ..LocalFacts::default()
    };
    let votes = Votes {
        voters: vec![RaftId(1), RaftId(2), node],
        ..Votes::default()
    };
    let next = Status::on_node(&world.state, &votes, &local, AT)
        .next
        .unwrap();
    assert!(
        next.contains("`clusterkit recover n2 'a;reboot'`"),
        "{next}"
    );
}
