//! `clusterkit config`: shows and changes the settings that all nodes share.

use std::collections::BTreeMap;

use clusterkit_http::Method;
use clusterkit_http::api::v1::RebalanceDocument;
use clusterkit_http::input::escaped;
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

/// Returns `value` as it would be typed.
fn text(value: &Value) -> String {
    match value {
        Value::String(word) => escaped(word),
        Value::Array(items) => Vec::from_iter(items.iter().map(text)).join(","),
        other => escaped(&other.to_string()),
    }
}
