//! The OpenAPI document of all client endpoints, generated from the endpoint table and the document
//! types.

use clusterkit_core::config::DATA_VALUE_MAX_BYTES;
use clusterkit_core::load::Balancing;
use clusterkit_core::security::Grant;
use clusterkit_http::Method;
use clusterkit_http::api::backup::{ManifestDocument, PartitionContentDocument, UploadDocument};
use clusterkit_http::api::compat::{
    ClusterDocument, ConsensusStatsDocument, DetailedHealthDocument, HealthDocument, JoinDocument,
    JoinReplyDocument, KeyDocument, LeaderDocument, NodesDocument, PartitionStatsDocument,
    PartitionsDocument, ReadyDocument,
};
use clusterkit_http::api::load::{BalancingRequest, LoadDocument, LoadPlanDocument};
use clusterkit_http::api::v1::{
    ChangedDocument, ConfigDocument, CreatedToken, DataListDocument, EventsDocument,
    ExplainDocument, LocateDocument, MayStopDocument, NodeChangeDocument, NodeDetailDocument,
    NodeListDocument, OperationDocument, OperationsDocument, PauseRequest, PausesDocument,
    PlansDocument, PrestopDocument, RebalanceDocument, RecoveryDocument, RecoveryRequest,
    RotationDocument, RotationRequest, SettingsChangeDocument, SettledDocument, StatusDocument,
    TokenRequest, TokensDocument,
};
use clusterkit_http::api::verify::VerifyDocument;
use clusterkit_http::api::{Problem, TopologyDocument};
use schemars::generate::{Contract, SchemaSettings};
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::endpoints::endpoint::{Endpoint, FIXED};
use crate::endpoints::permissions::Requirement;

/// The paths that contain a path parameter. [`FIXED`] has the other paths.
const WITH_VALUE: [&str; 13] = [
    "/v1/nodes/{id}",
    "/v1/nodes/{id}/drain",
    "/v1/nodes/{id}/remove",
    "/v1/nodes/{id}/handover",
    "/v1/nodes/{id}/restart-intent",
    "/v1/operations/{id}",
    "/v1/pauses/{work}",
    "/v1/data/{key}",
    "/v1/calls/{name}",
    "/v1/backup/partitions/{partition}",
    "/v1/backup/checks/{partition}",
    "/v1/verify/{partition}",
    "/v1/tokens/{name}",
];

/// Returns the OpenAPI document of all endpoints, except those that only nodes use.
fn openapi() -> Value {
    let mut schemas = generator(Contract::Serialize);
    let paths = FIXED.iter().map(|(path, _)| *path).chain(WITH_VALUE);
    let paths: Map<String, Value> = paths
        .map(|path| (path.to_owned(), path_item(path, &mut schemas)))
        .collect();
    let problem = schema::<Problem>(&mut schemas);
    let document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "ClusterKit",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The endpoints of every node. docs/reference/http-api.md explains them.",
        },
        "servers": [{ "url": "http://127.0.0.1:8080" }],
        "paths": paths,
        "components": {
            "schemas": schemas.take_definitions(true),
            "responses": { "Problem": {
                "description": "The request failed. `code` gives the reason.",
                "content": { "application/json": { "schema": problem } },
            } },
            "securitySchemes": { "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "Only in a secured cluster: `clusterkit token create` creates a \
                    token.",
            } },
        },
    });
    // Rustdoc links mean nothing here.
    let text = document.to_string().replace("[`", "`").replace("`]", "`");
    serde_json::from_str(&text).expect("invariant: only words have changed")
}

fn generator(contract: Contract) -> SchemaGenerator {
    let is_body = matches!(contract, Contract::Deserialize);
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        // The shared schema definitions in the document describe responses, so the schemas of
        // request bodies are inlined.
        settings.inline_subschemas = is_body;
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
        settings.contract = contract;
    });
    settings.into_generator()
}

fn path_item(path: &str, schemas: &mut SchemaGenerator) -> Value {
    let example = path.replace("{work}", "drain").replace("{partition}", "0");
    let example = example.replace(['{', '}'], "");
    let endpoint = Endpoint::resolve(&example).ok().flatten();
    let endpoint = endpoint.expect("invariant: each path is that of an endpoint");
    let mut item = Map::new();
    if let Some((_, rest)) = path.split_once('{') {
        let name = rest.split('}').next().unwrap_or_default();
        let value =
            json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
        item.insert("parameters".into(), json!([value]));
    }
    let methods = endpoint.allowed().iter().copied();
    for method in methods.filter(|method| *method != Method::Head) {
        let name = method.as_str().to_lowercase();
        item.insert(name, operation(&endpoint, method, schemas));
    }
    Value::Object(item)
}

fn operation(endpoint: &Endpoint, method: Method, schemas: &mut SchemaGenerator) -> Value {
    let Described {
        summary,
        body,
        outcomes,
    } = describe(endpoint, method, schemas);
    let known = endpoint
        .parameters(method)
        .unwrap_or_else(|| match endpoint {
            // The endpoints of the Go releases ignore other parameters.
            Endpoint::PartitionKey => &["key"],
            Endpoint::Nodes => &["limit", "offset"],
            _ => endpoint.alias_parameters(),
        });
    let mut parameters: Vec<Value> = known.iter().map(|name| parameter(name)).collect();
    if matches!(endpoint, Endpoint::PartitionKey) {
        parameters[0]["required"] = json!(true);
    }
    if matches!(endpoint, Endpoint::Data(_)) && method != Method::Get {
        parameters.push(json!({
            "name": "if-match", "in": "header", "schema": { "type": "string" },
            "description": "The revision that the value must have, in quotes.",
        }));
    }
    if matches!(endpoint, Endpoint::Watch) {
        parameters.push(json!({
            "name": "prefer", "in": "header", "schema": { "type": "string" },
            "description": "With `deltas`, the stream may send `delta` events: see \
                docs/reference/http-api.md.",
        }));
    }
    let mut responses = Map::new();
    for (status, content) in outcomes {
        let description = match status {
            200 => "Success.",
            304 => "Not modified.",
            _ => "The check failed.",
        };
        let mut response = json!({ "description": description });
        if let Some((kind, schema)) = content {
            response["content"] = json!({ kind: { "schema": schema } });
        }
        responses.insert(status.to_string(), response);
    }
    responses.insert(
        "default".into(),
        json!({ "$ref": "#/components/responses/Problem" }),
    );
    let mut operation = json!({
        "summary": summary,
        "parameters": parameters,
        "responses": responses,
    });
    if let Some((kind, schema)) = body {
        operation["requestBody"] = json!({ "content": { kind: { "schema": schema } } });
    }
    match Requirement::of(endpoint, method) {
        Requirement::Client(permission) => {
            let grant = Grant::Use(permission);
            operation["security"] = json!([{ "token": [] }]);
            operation["description"] = json!(format!(
                "In a secured cluster, this needs a token for `{grant}`."
            ));
        }
        Requirement::Public | Requirement::Node(_) => operation["security"] = json!([]),
    }
    operation
}

fn parameter(name: &str) -> Value {
    let (kind, description) = match name {
        "after" => ("string", "A cursor: return only what follows this value."),
        "apply" => (
            "string",
            "The `id` of a dry run: apply exactly that placement.",
        ),
        "consistent" => (
            "boolean",
            "Include all writes that were committed before the request.",
        ),
        "dry_run" => ("boolean", "Change nothing, and return what would move."),
        "force" => ("boolean", "Proceed even if data or redundancy is lost."),
        "from" => (
            "string",
            "The node whose replica moves. Default: the primary.",
        ),
        "interval_ms" => ("integer", "The minimum interval between two documents."),
        "key" => ("string", "An application key."),
        "last" => ("integer", "Only this many of the newest events."),
        "leave" => (
            "boolean",
            "The node leaves the cluster when it has no data.",
        ),
        "above" => ("integer", "The epoch in the manifest of the backup."),
        "limit" => ("integer", "The maximum number of entries."),
        "max_age_ms" => (
            "integer",
            "Any replica that is at most so stale may serve the query.",
        ),
        "node" => ("string", "The id of a node."),
        "nodes" => ("string", "The ids of nodes, separated by commas."),
        "offset" => ("integer", "The number of entries or bytes to skip."),
        "partition" => ("integer", "The number of a partition."),
        "prefix" => ("string", "Only keys with this prefix."),
        "reserve" => (
            "boolean",
            "Refuse unless the cluster can spare the node and keep its quorum.",
        ),
        "run" => (
            "integer",
            "The number of the restore's run, as in its marker.",
        ),
        "size" => ("integer", "How many nodes the platform is going to run."),
        "surplus" => (
            "string",
            "The members that the platform will not start again, separated by commas.",
        ),
        "synced" => (
            "boolean",
            "Also require that a starting node has its own replicas in sync.",
        ),
        "to" => ("string", "The node that takes the partition."),
        "transfer" => ("integer", "A number that all chunks of one transfer share."),
        "ttl_ms" => ("integer", "How long the restart intent is valid."),
        "type" => ("string", "Only events of these kinds, separated by commas."),
        "wait_ms" => ("integer", "How long to wait for a change."),
        _ => ("string", ""),
    };
    let is_required = matches!(name, "nodes" | "to" | "ttl_ms");
    json!({
        "name": name,
        "in": "query",
        "required": is_required,
        "schema": { "type": kind },
        "description": description,
    })
}

type Content = (&'static str, Value);

/// The documentation of one request.
struct Described {
    summary: &'static str,
    body: Option<Content>,
    outcomes: Vec<(u16, Option<Content>)>,
}

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

fn schema<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Value {
    schemas.subschema_for::<T>().to_value()
}

/// Returns the schema of a request body. Unlike a response, a request body may omit fields.
fn body<T: JsonSchema>() -> Value {
    generator(Contract::Deserialize)
        .into_root_schema_for::<T>()
        .to_value()
}

fn describe(endpoint: &Endpoint, method: Method, schemas: &mut SchemaGenerator) -> Described {
    let deletes = method == Method::Delete;
    let posts = method == Method::Post;
    let sends = matches!(method, Method::Post | Method::Put);
    let s = schemas;
    let parameters = endpoint.parameters(method).unwrap_or_default();
    let done = changed(s, parameters.contains(&"dry_run"));
    let (summary, response) = match endpoint {
        Endpoint::Health => (
            "Liveness: whether the process runs",
            schema::<HealthDocument>(s),
        ),
        Endpoint::Ready => (
            "Readiness: whether this node can serve",
            schema::<ReadyDocument>(s),
        ),
        Endpoint::Settled => (
            "Whether the cluster is settled",
            schema::<SettledDocument>(s),
        ),
        Endpoint::Status => ("Cluster status", schema::<StatusDocument>(s)),
        Endpoint::Topology => (
            "The topology: nodes and partition assignment",
            schema::<TopologyDocument>(s),
        ),
        Endpoint::Watch => ("Watch the topology", schema::<TopologyDocument>(s)),
        Endpoint::Events => ("Cluster events", schema::<EventsDocument>(s)),
        Endpoint::Members => ("All nodes", schema::<NodeListDocument>(s)),
        Endpoint::Locate => ("Locate a key", schema::<LocateDocument>(s)),
        Endpoint::Node(_) if posts => ("Change the weight or the zone of a node", done),
        Endpoint::Node(_) => ("One node", schema::<NodeDetailDocument>(s)),
        Endpoint::Drain(_) if deletes => ("Cancel a drain", done),
        Endpoint::Drain(_) => ("Drain a node", done),
        Endpoint::Remove(_) => ("Remove a node", done),
        Endpoint::Handover(_) if deletes => ("Cancel a handover", done),
        Endpoint::Handover(_) => ("Hand over a node's primaries", done),
        Endpoint::RestartIntent(_) if deletes => ("Withdraw a restart intent", done),
        Endpoint::RestartIntent(_) => ("Announce that a node will restart", done),
        Endpoint::Recovery => ("Recover from quorum loss", schema::<RecoveryDocument>(s)),
        Endpoint::Rebalance => ("Run or preview a rebalance", schema::<RebalanceDocument>(s)),
        Endpoint::Explain => ("Explain the placement", schema::<ExplainDocument>(s)),
        Endpoint::Plans => ("Recent plans", schema::<PlansDocument>(s)),
        Endpoint::Load => (
            "The load of nodes, partitions and keys",
            schema::<LoadDocument>(s),
        ),
        Endpoint::LoadKeys => (
            "The load, with the names of keys",
            schema::<LoadDocument>(s),
        ),
        Endpoint::LoadPlan => (
            "Preview the balancer's next round",
            schema::<LoadPlanDocument>(s),
        ),
        Endpoint::Balancing if posts => ("Change the settings of the balancer", done),
        Endpoint::Balancing => ("The settings of the balancer", schema::<Balancing>(s)),
        Endpoint::Move => (
            "Move one partition to a node",
            schema::<LoadPlanDocument>(s),
        ),
        Endpoint::Config if posts => ("Change the settings of the cluster", done),
        Endpoint::Config => ("The settings of the cluster", schema::<ConfigDocument>(s)),
        Endpoint::Acknowledge => (
            "Acknowledge the alarms about lost data and diverged replicas",
            done,
        ),
        Endpoint::ResetTime => (
            "Let partitions with timestamps in the future return to the present",
            done,
        ),
        Endpoint::RestoreEpochs => ("Raise the epochs above those of a backup", done),
        Endpoint::BackupDone => ("Record that a backup is complete", done),
        Endpoint::Prestop => (
            "Prepare the stop of this node",
            schema::<PrestopDocument>(s),
        ),
        Endpoint::Pauses => ("The paused work", schema::<PausesDocument>(s)),
        Endpoint::Pause(_) if deletes => ("Resume work", done),
        Endpoint::Pause(_) => ("Pause work", done),
        Endpoint::MayStop => ("Whether nodes may be stopped", schema::<MayStopDocument>(s)),
        Endpoint::Operations => ("Running operations", schema::<OperationsDocument>(s)),
        Endpoint::Operation(_) if deletes => ("Cancel an operation", done),
        Endpoint::Operation(_) => ("One operation", schema::<OperationDocument>(s)),
        Endpoint::DataList => ("The keys of the custom data", schema::<DataListDocument>(s)),
        Endpoint::Data(_) if deletes => ("Delete a value", done),
        Endpoint::Data(_) if sends => ("Write a value", done),
        Endpoint::Data(_) => ("Read a value", Value::Null),
        Endpoint::Calls => (
            "The names of the application's commands and queries",
            json!({ "type": "object" }),
        ),
        Endpoint::Call(_) => ("Run a command or a query of the application", json!({})),
        Endpoint::Manifest => ("The manifest of a backup", schema::<ManifestDocument>(s)),
        Endpoint::AllData => ("All custom data, for a backup", Value::Null),
        Endpoint::Snapshot(_) if posts => ("Download a chunk of a snapshot", Value::Null),
        Endpoint::Snapshot(_) if sends => {
            ("Upload a chunk of a snapshot", schema::<UploadDocument>(s))
        }
        Endpoint::Snapshot(_) => (
            "Whether a partition is empty",
            schema::<PartitionContentDocument>(s),
        ),
        Endpoint::CheckSnapshot(_) => (
            "Check that the store can read a snapshot",
            schema::<UploadDocument>(s),
        ),
        Endpoint::Verify(_) => (
            "Compare the replicas of a partition",
            schema::<VerifyDocument>(s),
        ),
        Endpoint::Authority => ("The cluster's CA certificates", Value::Null),
        Endpoint::RotateAuthority => ("Rotate the cluster's CA", schema::<RotationDocument>(s)),
        Endpoint::Tokens if posts => ("Create a token", schema::<CreatedToken>(s)),
        Endpoint::Tokens => (
            "All tokens, without their secrets",
            schema::<TokensDocument>(s),
        ),
        Endpoint::Token(_) => ("Revoke a token", done),
        Endpoint::Metrics => ("Metrics for Prometheus", Value::Null),
        // The endpoints of the Go releases.
        Endpoint::HealthDetailed => (
            "Health of this node and the cluster",
            schema::<DetailedHealthDocument>(s),
        ),
        Endpoint::Cluster => ("The cluster", schema::<ClusterDocument>(s)),
        Endpoint::Partitions => ("All partitions", schema::<PartitionsDocument>(s)),
        Endpoint::PartitionStats => ("Partition counts", schema::<PartitionStatsDocument>(s)),
        Endpoint::PartitionKey => ("The partition of a key", schema::<KeyDocument>(s)),
        Endpoint::Nodes => ("The nodes", schema::<NodesDocument>(s)),
        Endpoint::Leader => ("The Raft leader", schema::<LeaderDocument>(s)),
        Endpoint::ConsensusStats => ("Raft statistics", schema::<ConsensusStatsDocument>(s)),
        Endpoint::Join => ("Add a node", schema::<JoinReplyDocument>(s)),
        // Only nodes and browsers use these.
        Endpoint::Peer(_) | Endpoint::Death | Endpoint::Ui(_) => ("", Value::Null),
        #[cfg(feature = "grpc")]
        Endpoint::Grpc(_) => ("", Value::Null),
    };
    let body = match endpoint {
        Endpoint::Node(_) if posts => Some((JSON, body::<NodeChangeDocument>())),
        Endpoint::Config if posts => Some((JSON, body::<SettingsChangeDocument>())),
        Endpoint::Balancing if posts => Some((JSON, body::<BalancingRequest>())),
        Endpoint::Pause(_) if sends => Some((JSON, body::<PauseRequest>())),
        Endpoint::Call(_) => Some((JSON, json!({}))),
        Endpoint::Recovery => Some((JSON, body::<RecoveryRequest>())),
        Endpoint::Join => Some((JSON, body::<JoinDocument>())),
        Endpoint::RotateAuthority => Some((JSON, body::<RotationRequest>())),
        Endpoint::Tokens if posts => Some((JSON, body::<TokenRequest>())),
        Endpoint::Data(_) if sends => Some((BYTES, json!({ "maxLength": DATA_VALUE_MAX_BYTES }))),
        Endpoint::Snapshot(_) if method == Method::Put => Some((BYTES, json!({}))),
        Endpoint::CheckSnapshot(_) => Some((BYTES, json!({}))),
        _ => None,
    };
    let response = match endpoint {
        Endpoint::Watch => Some(("text/event-stream", response)),
        Endpoint::Authority => Some(("application/x-pem-file", json!({ "type": "string" }))),
        Endpoint::Metrics => Some(("text/plain", json!({ "type": "string" }))),
        Endpoint::Data(_) if method == Method::Get => Some((BYTES, json!({}))),
        Endpoint::AllData => Some((BYTES, json!({}))),
        Endpoint::Snapshot(_) if posts => Some((BYTES, json!({}))),
        _ => Some((JSON, response)),
    };
    let mut outcomes = vec![(200, response.clone())];
    match endpoint {
        Endpoint::Ready | Endpoint::Settled => outcomes.push((503, response)),
        Endpoint::Topology | Endpoint::Watch => outcomes.push((304, None)),
        _ => {}
    }
    Described {
        summary,
        body,
        outcomes,
    }
}

/// Returns the schema of the response to a change. With `dry_run`, the response instead describes
/// what the change would move.
fn changed(schemas: &mut SchemaGenerator, has_preview: bool) -> Value {
    let done = schema::<ChangedDocument>(schemas);
    if has_preview {
        json!({ "anyOf": [done, schema::<RebalanceDocument>(schemas)] })
    } else {
        done
    }
}

#[test]
fn the_openapi_document_is_that_of_the_types() {
    let written = serde_json::to_string_pretty(&openapi()).unwrap() + "\n";
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/openapi.json");
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(&path, &written).unwrap();
    }
    let kept = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        kept == written,
        "the endpoints or their documents have changed: run this test with BLESS=1, and look at \
         the difference"
    );
}
