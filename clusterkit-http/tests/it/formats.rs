//! Checks that the tables of the reference pages in `docs/` list exactly the codes, reasons and
//! limits in the source.

use std::collections::BTreeSet;

use clusterkit_http::api::ProblemCode;

const FORMATS: &str = "../docs/reference/formats.md";
const HTTP_API: &str = "../docs/reference/http-api.md";
const PROBLEM: &str = include_str!("../../src/api/problem.rs");
const REASON: &str = include_str!("../../../clusterkit-core/src/explain/reason.rs");
const BLOCKER: &str = include_str!("../../../clusterkit-core/src/operation/blocker.rs");
const OPERATION: &str = include_str!("../../../clusterkit-core/src/operation/mod.rs");
const MAY_STOP: &str = include_str!("../../../clusterkit-core/src/model/stop_risk.rs");
const PREVIEW: &str = include_str!("../../../clusterkit-core/src/explain/preview.rs");

/// Returns the cells of each row of the table in the file `page` whose first column has the title
/// `name`.
fn table(page: &str, name: &str) -> Vec<Vec<String>> {
    let page = std::fs::read_to_string(page).unwrap();
    let head = format!("| {name} |");
    let lines = page.lines().skip_while(|line| !line.starts_with(&head));
    let body = lines.skip(2).take_while(|line| line.starts_with('|'));
    let cells = |line: &str| -> Vec<String> {
        let inner = line.trim_matches('|').split('|');
        inner.map(|cell| cell.trim().to_owned()).collect()
    };
    body.map(cells).collect()
}

/// Returns the variants of the enum `name` in `source`, with their names in JSON.
fn variants(source: &str, name: &str) -> BTreeSet<String> {
    let start = source.find(&format!("pub enum {name} {{")).unwrap();
    let body = &source[start..];
    let body = &body[..body.find("\n}").unwrap()];
    let variant = |line: &str| {
        let text = line.strip_prefix("    ")?;
        let name = text.split([' ', ',']).next()?;
        if text.starts_with(|c: char| c.is_ascii_uppercase()) {
            Some(snake(name))
        } else {
            None
        }
    };
    body.lines().filter_map(variant).collect()
}

fn snake(name: &str) -> String {
    let mut text = String::new();
    for (at, letter) in name.chars().enumerate() {
        if letter.is_ascii_uppercase() && at > 0 {
            text.push('_');
        }
        text.push(letter.to_ascii_lowercase());
    }
    text
}

fn named(rows: &[Vec<String>]) -> BTreeSet<String> {
    rows.iter()
        .map(|row| row[0].trim_matches('`').to_owned())
        .collect()
}

/// The maximums in docs/reference/limits.md match the constants in the source.
#[test]
fn the_limits_are_those_of_the_source() {
    use clusterkit_core::config;
    let page = std::fs::read_to_string("../docs/reference/limits.md").unwrap();
    let row = |what: &str| {
        let line = page
            .lines()
            .find(|line| line.starts_with(&format!("| {what}")));
        line.unwrap().replace(',', "")
    };
    for (what, most) in [
        ("nodes |", config::NODES_MAX),
        ("partitions", config::PARTITIONS_MAX as usize),
        (
            "replication factor",
            config::REPLICATION_FACTOR_MAX as usize,
        ),
        (
            "length of a node id",
            clusterkit_core::id::NODE_ID_MAX_BYTES,
        ),
        ("services", config::SERVICES_MAX),
        ("keys of custom data", config::DATA_KEYS_MAX),
        ("length of such a key", config::DATA_KEY_MAX_BYTES),
        ("events", config::EVENTS_KEPT_MAX as usize),
    ] {
        let row = row(what);
        let most = most.to_string();
        let cells: Vec<&str> = row.trim_matches('|').split('|').collect();
        let last = cells[cells.len() - 1].trim();
        assert!(last.split(' ').any(|word| word == most), "{row}: {most}");
    }
    assert_eq!(config::DATA_VALUE_MAX_BYTES, 1 << 20);
}

#[test]
fn every_problem_code_is_listed_with_its_status() {
    let rows = table(HTTP_API, "code");
    assert_eq!(named(&rows), variants(PROBLEM, "ProblemCode"));
    for row in rows {
        let text = row[0].trim_matches('`');
        let code: ProblemCode = serde_json::from_value(text.into()).unwrap();
        assert_eq!(code.as_str(), text);
        assert_eq!(row[1], code.status().to_string(), "{text}");
        assert_eq!(row[2] == "yes", code.is_retryable(), "{text}");
        assert!(!row[3].is_empty(), "{text}");
    }
}

#[test]
fn every_feature_level_is_listed() {
    let listed = table(FORMATS, "level");
    let listed: Vec<(u32, &str)> = listed
        .iter()
        .map(|row| (row[0].parse().unwrap(), row[1].as_str()))
        .collect();
    assert_eq!(listed, clusterkit_core::level::LEVELS);
}

#[test]
fn every_reason_limit_blocker_and_kind_of_operation_is_listed() {
    for (page, title, source, name) in [
        (HTTP_API, "reason", REASON, "Reason"),
        (HTTP_API, "limit", PREVIEW, "Limit"),
        (HTTP_API, "blocker", BLOCKER, "Blocker"),
        (HTTP_API, "risk", MAY_STOP, "StopRisk"),
        (HTTP_API, "kind", OPERATION, "OperationKind"),
    ] {
        let listed = named(&table(page, title));
        assert_eq!(listed, variants(source, name), "{title}");
    }
}
