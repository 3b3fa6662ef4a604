//! `clusterkit config`: shows and changes the settings that all nodes share.

use std::collections::BTreeMap;

use clusterkit_base::input::{self, escaped};
use clusterkit_http::Method;
use clusterkit_http::api::v1::{NodeListDocument, RebalanceDocument};
use serde_json::{Map, Value};

use crate::cluster::{Cluster, Document};
use crate::commands::change::{cost, describe, done};
use crate::failure::{Answer, Failure};
use crate::output::table;

pub(crate) async fn config(
    cluster: &Cluster,
    changes: Vec<(String, Value)>,
    dry_run: bool,
) -> Result<Answer, Failure> {
    if changes.is_empty() {
        let found: Document<Map<String, Value>> = cluster.get("/v1/config").await?;
        cluster.show(&found, |settings| {
            let rows = settings
                .iter()
                .map(|(name, value)| vec![escaped(name), text(value)]);
            table(&["SETTING", "VALUE"], rows)
        });
        return Ok(Answer::Yes);
    }
    let mut changes = BTreeMap::from_iter(changes);
    if let Some(Value::Array(zones)) = changes.get_mut("primary_zones") {
        let nodes: Document<NodeListDocument> = cluster.get("/v1/nodes").await?;
        let known = Vec::from_iter(
            nodes
                .read
                .nodes
                .iter()
                .map(|member| member.node.zone.as_str()),
        );
        let typed = zones.iter().filter_map(Value::as_str);
        let checked = check_zones(typed, &known).map_err(Failure::Usage)?;
        *zones = checked.into_iter().map(Value::from).collect();
    }
    let preview: Document<RebalanceDocument> = cluster
        .change(Method::Post, "/v1/config?dry_run=true", Some(&changes))
        .await?;
    if dry_run {
        cluster.show(&preview, describe);
        return Ok(Answer::Yes);
    }
    let cost = cost(&preview.read).unwrap_or_else(|| String::from("nothing is copied"));
    done(
        cluster,
        Method::Post,
        "/v1/config",
        Some(&changes),
        &format!("the settings are changed: {cost}"),
    )
    .await
}

/// Returns the `typed` zones without the keyword `none`, and rejects an entry that looks like a
/// list without commas. Neither rule applies to a zone that a node really has.
fn check_zones<'a>(
    typed: impl IntoIterator<Item = &'a str>,
    known: &[&str],
) -> Result<Vec<&'a str>, String> {
    let mut zones = Vec::new();
    for zone in typed {
        if known.contains(&zone) {
            zones.push(zone);
        } else if zone.contains(|c: char| c.is_whitespace() || c == ';') {
            return Err(format!(
                "primary_zones has `{zone}`, but no node is in that zone: separate zones with \
                 commas"
            ));
        } else if !input::is_keyword(zone, "none") {
            zones.push(zone);
        }
    }
    Ok(zones)
}

/// Returns `value` as it would be typed.
fn text(value: &Value) -> String {
    match value {
        Value::String(word) => escaped(word),
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(","),
        other => escaped(&other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zones_without_commas_between_them_are_refused() {
        let known = ["east", "west", "far east"];
        let zones = ["far east", "north"];
        assert_eq!(check_zones(zones, &known).unwrap(), zones);
        for typed in ["east west", "east;west"] {
            assert!(check_zones([typed], &known).unwrap_err().contains("commas"));
        }
        assert!(check_zones(["None"], &known).unwrap().is_empty());
        assert_eq!(check_zones(["none"], &["none"]).unwrap(), ["none"]);
    }
}
