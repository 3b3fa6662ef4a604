//! `clusterkit config`: shows and changes the settings that all nodes share.

use std::collections::BTreeMap;

use clusterkit_http::Method;
use clusterkit_http::api::v1::{ConfigChangeDocument, RebalanceDocument};
use clusterkit_http::input::{self, escaped};
use serde_json::{Map, Value};

use crate::cluster::{Cluster, Document};
use crate::commands::change::{cost, describe, done};
use crate::failure::{Answer, Failure};
use crate::output::table;

/// Parses `NAME=VALUE`. The name may also be written as its variable or its flag.
pub(crate) fn setting(text: &str) -> Result<(String, u64), String> {
    let (name, value) = input::clean(text)
        .split_once('=')
        .ok_or("write a setting like `replication_factor=3`")?;
    let name = input::clean(name).to_ascii_lowercase().replace('-', "_");
    let name = name.trim_start_matches("clusterkit_");
    let changeable = serde_json::json!(ConfigChangeDocument::default());
    let names = Vec::from_iter(
        changeable
            .as_object()
            .into_iter()
            .flat_map(Map::keys)
            .map(String::as_str),
    );
    if !names.contains(&name) {
        return Err(format!(
            "the settings that can be changed are {}",
            names.join(", ")
        ));
    }
    let value = input::clean(value)
        .parse()
        .map_err(|_| format!("{name} must be a whole number"))?;
    Ok((name.to_owned(), value))
}

pub(crate) async fn config(
    cluster: &Cluster,
    changes: Vec<(String, u64)>,
    dry_run: bool,
) -> Result<Answer, Failure> {
    if changes.is_empty() {
        let found: Document<Map<String, Value>> = cluster.get("/v1/config").await?;
        cluster.show(&found, |settings| {
            let text = |value: &Value| {
                escaped(
                    &value
                        .as_str()
                        .map_or_else(|| value.to_string(), String::from),
                )
            };
            let rows = settings
                .iter()
                .map(|(name, value)| vec![escaped(name), text(value)]);
            table(&["SETTING", "VALUE"], rows)
        });
        return Ok(Answer::Yes);
    }
    let changes = BTreeMap::from_iter(changes);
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
