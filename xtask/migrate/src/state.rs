//! Maps the replicated state of the release f3c2f78 to the state of this build.
//!
//! The fields of both states are private, so the mapping edits their JSON form. Every field that it
//! does not name is the same in both.

use anyhow::{Context, anyhow};
use clusterkit_core::id::DiskId;
use clusterkit_core::state::ClusterState;
use clusterkit_core::store::Label;
use serde_json::{Value, json};

/// Returns `old` as a state of this build. `has_records` says whether the nodes get a
/// `replica.log`.
pub(crate) fn upgrade(
    old: &core_f3c2f78::state::ClusterState,
    has_records: bool,
) -> anyhow::Result<ClusterState> {
    let mut state = serde_json::to_value(old)?;
    state["primaries_outdated"] = state["roles_stale"].take();
    state["eligibility_changed_at"] = state["judged_at"].take();
    // The feature levels of format 1 had other meanings. The level rises when the nodes announce
    // themselves.
    state["feature_level"] = json!(0);
    cancel_leaves(&mut state);
    for list in ["nodes", "departed"] {
        for node in items(&mut state[list]) {
            upgrade_node(node, has_records)?;
        }
    }

    // Events keep their numbers, so the cursors of hooks stay valid.
    let (kept, _) = old.events_after(Default::default());
    let dropped = old.last_event().0 - kept.len() as u64;
    state["lost_event"] = json!(dropped);
    for partition in items(&mut state["partitions"]) {
        partition["last_event"] = json!(dropped);
        for behind in items(&mut partition["behind"]) {
            behind["empty"] = json!(false);
        }
    }
    let mut changes = 0;
    for event in &kept {
        if let core_f3c2f78::event::EventKind::PartitionChanged(change) = &event.kind {
            state["partitions"][change.partition.index()]["last_event"] = json!(event.seq);
            changes += 1;
        }
    }
    state["changes_kept"] = json!(changes);
    for event in items(&mut state["events"]) {
        event["kind"] = upgrade_event(&event["kind"]).context("an event has no kind")?;
    }

    let mut defaults = serde_json::to_value(ClusterState::new())?;
    fill(&mut state["config"], defaults["config"].take());
    fill(&mut state, defaults);
    let state: ClusterState =
        serde_json::from_value(state).context("this build cannot read the converted state")?;
    let checked = state.check_invariants();
    checked.map_err(|broken| anyhow!("the converted state is inconsistent: {broken}"))?;
    Ok(state)
}

/// Returns the label that a store has after each of the node's `starts` processes has used it. With
/// this label, a node notices a lost `replica.log`.
pub(crate) fn label(disk: DiskId, starts: u64) -> Label {
    let first = Label::next(None, disk, 1);
    (2..=starts).fold(first, |label, start| Label::next(Some(label), disk, start))
}

/// Cancels the leaves that graceful shutdowns have begun. A restarting node cancels its leave too,
/// but the new leader might complete the leave first, and so stop the node.
fn cancel_leaves(state: &mut Value) {
    let mut drains = state["drains"].take();
    for node in items(&mut state["nodes"]) {
        if node["drain"] == "leave" {
            node["drain"] = json!("no");
            if node["status"] == "draining" {
                node["status"] = json!("active");
            }
            if let Some(drains) = drains.as_object_mut() {
                drains.remove(&node["raft_id"].to_string());
            }
        }
    }
    state["drains"] = drains;
}

fn upgrade_node(node: &mut Value, has_records: bool) -> anyhow::Result<()> {
    let mut spec = node.clone();
    spec["incarnation"] = json!({"count": node["incarnation"], "random": 0});
    spec["feature_level"] = json!(0);
    let disk = serde_json::from_value(node["disk"].take())?;
    spec["store"] = json!(has_records.then(|| label(disk, 1).spec()));
    node["spec"] = spec;
    Ok(())
}

/// Turns `{"NodeLeft": details}` into `{"type": "node_left", "data": details}`.
fn upgrade_event(kind: &Value) -> Option<Value> {
    let (variant, details) = kind.as_object()?.iter().next()?;
    if variant == "PartitionChanged" {
        let data = json!({"partitions": 1, "changes": [details]});
        return Some(json!({"type": "partitions_changed", "data": data}));
    }
    let mut name = String::new();
    for letter in variant.chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    Some(json!({"type": name, "data": details}))
}

/// Returns the elements of a list, or the values of a map.
fn items(value: &mut Value) -> Vec<&mut Value> {
    match value {
        Value::Array(list) => list.iter_mut().collect(),
        Value::Object(map) => map.values_mut().collect(),
        _ => Vec::new(),
    }
}

/// Gives the fields that format 1 lacks their `defaults`.
fn fill(value: &mut Value, defaults: Value) {
    if let (Value::Object(fields), Value::Object(defaults)) = (value, defaults) {
        for (name, default) in defaults {
            fields.entry(name).or_insert(default);
        }
    }
}
