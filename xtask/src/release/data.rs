//! Records the data directories of a release: runs `kv`, fills it, kills it, and archives what it
//! leaves behind.
//!
//! Each archive has a manifest of all the data that a later build must return.
//! `clusterkit-examples/tests/it/releases.rs` checks it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_client::{BackupClient, Grant, Token, secured_http};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest};
use clusterkit_http::query::escape;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value, json};
use xtask::harness::{Cluster, ControlPlane, Etcd, NodeArgs, ProgramArgs, Store};
use xtask::runtime;
use xtask::ui::headline;

const RELEASES: &str = "clusterkit-examples/tests/releases";
/// The nodes and their zones.
const NODES: [(&str, &str); 3] = [("node-1", "a"), ("node-2", "b"), ("node-3", "c")];
const PARTITIONS: u32 = 8;
/// More log entries than the 5,000 after which a node takes a snapshot.
const SNAPSHOT_WRITES: usize = 5_100;
const TIMEOUT: Duration = Duration::from_secs(60);

/// The name of each sample, its store and control plane, and whether it is secured.
const SAMPLES: [(&str, Store, ControlPlane, bool); 4] = [
    ("plain", Store::Disk, ControlPlane::Raft, false),
    ("secured", Store::Disk, ControlPlane::Raft, true),
    ("database", Store::Database, ControlPlane::Raft, false),
    ("etcd", Store::Disk, ControlPlane::Etcd, false),
];

/// Records the [`SAMPLES`] of the current `kv` as the release `commit`.
pub(crate) fn record(root: &Path, commit: &str) -> anyhow::Result<()> {
    let folder = root.join(RELEASES).join(commit);
    ensure!(
        !folder.exists(),
        "{} exists: a release is recorded once",
        folder.display()
    );
    Etcd::check_installed()?;
    let kv = ProgramArgs::of(false, None).prepare()?;
    // The staging directory is on the same file system, so that the release appears whole or not at
    // all.
    let staging = tempfile::tempdir_in(root.join("clusterkit-examples/tests"))?;
    for (name, store, control_plane, secured) in SAMPLES {
        headline(name);
        let node_args = NodeArgs {
            store,
            control_plane,
            partitions: Some(PARTITIONS),
            ..NodeArgs::default()
        };
        runtime::run(record_sample(
            &kv,
            commit,
            name,
            node_args,
            secured,
            staging.path(),
        ))?;
    }
    fs::rename(staging.path(), &folder)
        .with_context(|| format!("cannot create {}", folder.display()))
}

async fn record_sample(
    kv: &Path,
    commit: &str,
    name: &str,
    node_args: NodeArgs,
    secured: bool,
    folder: &Path,
) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(kv, node_args)?;
    if let Ok(etcd) = cluster.etcd_mut() {
        // The nodes store etcd's cluster id, and the test must start an etcd with the same id.
        etcd.use_default_id()?;
    }
    let join = secured.then(|| Token::generate(Grant::Join)).transpose()?;
    let join = join.map(|token| token.to_string());
    let commands = start(&mut cluster, node_args.store, join.as_deref())?;
    let mut manifest = json!({"commit": commit, "commands": commands});
    let mut api = Api {
        http: HttpClient::default(),
        address: cluster.member(NODES[0].0)?.address(),
    };
    if let Some(join) = join {
        manifest["tokens"] = create_tokens(&mut cluster, &mut api).await?;
        manifest["tokens"]["join"] = json!(join);
    }
    api.wait_settled(&mut cluster).await?;
    configure(&api).await?;
    api.wait_settled(&mut cluster).await?;
    write_records(&api, &mut manifest).await?;
    write_custom_data(&api, &mut manifest).await?;
    api.wait_settled(&mut cluster).await?;
    describe(&api, &mut manifest).await?;

    let sample = cluster.directory().join(name);
    fs::create_dir(&sample)?;
    if !secured {
        let backups = BackupClient::new([&api.address]);
        backups.backup(sample.join("backup")).await?;
    }

    // All nodes are paused first, so that no node sees another one die.
    NODES.iter().try_for_each(|(id, _)| cluster.pause(id))?;
    for (id, _) in NODES {
        cluster.kill(id)?;
        fs::rename(cluster.directory().join(id).join("data"), sample.join(id))?;
    }
    if let Ok(etcd) = cluster.etcd() {
        fs::copy(etcd.back_up()?, sample.join("etcd.snapshot"))?;
    }
    let mut tar = Command::new("tar");
    tar.arg("-cJf").arg(folder.join(format!("{name}.tar.xz")));
    let status = tar.arg(name).current_dir(cluster.directory()).status();
    let status = status.context("cannot run tar")?;
    ensure!(status.success(), "{tar:?} ended with {status}");
    let manifest = format!("{manifest:#}\n");
    Ok(fs::write(folder.join(format!("{name}.json")), manifest)?)
}

/// Starts the nodes. Returns the command lines that start them again in the unpacked archive.
fn start(cluster: &mut Cluster, store: Store, token: Option<&str>) -> anyhow::Result<Vec<String>> {
    NODES.iter().try_for_each(|(id, _)| cluster.add(id))?;
    let seeds: Vec<String> = cluster.members().map(|member| member.address()).collect();
    let discovery = match cluster.etcd() {
        Ok(etcd) => format!("CLUSTERKIT_ETCD={}", etcd.urls()),
        Err(_) => format!("JOIN_ADDR={}", seeds.join(",")),
    };
    let mut commands = Vec::new();
    for (id, zone) in NODES {
        let member = cluster.member(id)?;
        let mut command = format!(
            "NODE_ID={id} HTTP_ADDR={} KV_PORT={} DATA_DIR={id} {discovery} STORE={} \
             CLUSTERKIT_PARTITIONS={PARTITIONS}",
            member.address(),
            member.kv_port,
            store.name()
        );
        let options = [("ZONE", zone), ("EXPECT", "3")].into_iter();
        for (name, value) in options.chain(token.map(|token| ("TOKEN", token))) {
            cluster.set_option(id, name, value)?;
            command.push_str(&format!(" {name}={value}"));
        }
        cluster.start(id, &seeds)?;
        commands.push(command + " kv");
    }
    Ok(commands)
}

/// Creates the tokens `operate`, `read` and `revoked`, and lets `api` use the first.
async fn create_tokens(cluster: &mut Cluster, api: &mut Api) -> anyhow::Result<Value> {
    let first = NODES[0].0;
    let operate = cluster
        .wait_for_token(first, "operate", "operate", TIMEOUT)
        .await?;
    api.http = secured_http(&operate)?;
    api.wait_settled(cluster).await?;
    let read = cluster.create_token(first, "read", "read").await?;
    let revoked = cluster.create_token(first, "data", "revoked").await?;
    api.send(Method::Delete, "/v1/tokens/revoked", "").await?;
    Ok(json!({"operate": operate, "read": read, "revoked": revoked}))
}

async fn configure(api: &Api) -> anyhow::Result<()> {
    for (path, body) in [
        ("/v1/nodes/node-2", r#"{"weight":2}"#),
        (
            "/v1/config",
            r#"{"repair_delay_ms":600000,"min_in_sync":2}"#,
        ),
        ("/v1/pauses/drain", r#"{"reason":"peak hours"}"#),
    ] {
        api.send(Method::Post, path, body).await?;
    }
    Ok(())
}

/// Writes records, overwrites some and deletes others.
async fn write_records(api: &Api, manifest: &mut Value) -> anyhow::Result<()> {
    let first = (0..200).map(|n| (format!("user:{n}"), format!("value {n}")));
    let changed = (0..10).map(|n| (format!("user:{n}"), format!("changed {n}")));
    let unusual = [
        ("größe & more".to_owned(), "zwölf\n\"quoted\"".to_owned()),
        ("empty".to_owned(), String::new()),
        ("large".to_owned(), "x".repeat(10_000)),
    ];
    let mut records = BTreeMap::new();
    for (key, value) in first.chain(changed).chain(unusual) {
        let path = format!("/kv/set?key={}", escape(&key));
        api.send(Method::Post, &path, &value).await?;
        records.insert(key, value);
    }
    let deleted: Vec<String> = (195..200).map(|n| format!("user:{n}")).collect();
    for key in &deleted {
        let path = format!("/kv/delete?key={}", escape(key));
        api.send(Method::Post, &path, "").await?;
        records.remove(key);
    }
    manifest["records"] = json!(records);
    manifest["deleted_records"] = json!(deleted);
    Ok(())
}

/// Writes custom data before and after a Raft snapshot.
async fn write_custom_data(api: &Api, manifest: &mut Value) -> anyhow::Result<()> {
    let put = async |key: &str, value: &str| {
        let path = format!("/v1/data/{}", escape(key));
        let written = api.send(Method::Put, &path, value).await?;
        let entry = json!({"value": value, "revision": written["index"]});
        anyhow::Ok((key.to_owned(), entry))
    };
    let mut data = Map::new();
    data.extend([put("app/limits", r#"{"rps":500}"#).await?]);
    data.extend([put("größe", "42").await?]);
    put("gone", "soon").await?;
    let writes = stream::iter(0..SNAPSHOT_WRITES).map(|_| put("counter", "counting"));
    let _: Vec<_> = writes.buffer_unordered(16).try_collect().await?;
    data.extend([put("counter", "last").await?]);
    data.extend([put("after-snapshot", "yes").await?]);
    let deleted = api.send(Method::Delete, "/v1/data/gone", "").await?;
    manifest["data"] = json!(data);
    manifest["deleted_data"] = json!(["gone"]);
    manifest["last_log_index"] = deleted["index"].clone();
    Ok(())
}

/// Adds the topology, the configuration and the pauses that the cluster reports to `manifest`.
async fn describe(api: &Api, manifest: &mut Value) -> anyhow::Result<()> {
    let get = async |path: &str| api.send(Method::Get, path, "").await;
    let topology = get("/v1/topology").await?;
    manifest["cluster"] = topology["cluster"].clone();
    manifest["epoch"] = topology["epoch"].clone();
    manifest["config"] = get("/v1/config").await?;
    for node in topology["nodes"].as_array().context("no nodes")? {
        let id = node["id"].as_str().context("a node has no id")?;
        manifest["nodes"][id] = json!({"zone": node["zone"], "weight": node["weight"]});
    }
    let pauses = get("/v1/pauses").await?;
    for pause in pauses["paused"].as_array().context("no pauses")? {
        let work = pause["work"].as_str().context("a pause has no work")?;
        manifest["paused"][work] = pause["reason"].clone();
    }
    Ok(())
}

/// The HTTP API of the first node.
struct Api {
    http: HttpClient,
    address: String,
}

impl Api {
    async fn send(&self, method: Method, path: &str, body: &str) -> anyhow::Result<Value> {
        let request = HttpRequest::new(method, path).body(body.to_owned());
        let response = self
            .http
            .json(&self.address, request.timeout(TIMEOUT))
            .await;
        response.with_context(|| path.to_owned())
    }

    async fn wait_settled(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        let settled = async |_: &Cluster| {
            self.send(Method::Get, "/v1/settled", "").await?;
            let topology = self.send(Method::Get, "/v1/topology", "").await?;
            let nodes = topology["nodes"].as_array().map_or(0, Vec::len);
            ensure!(nodes == NODES.len(), "only {nodes} nodes have joined");
            Ok(())
        };
        let waited = cluster.wait_until("the cluster to settle", TIMEOUT, settled);
        waited.await.map(drop)
    }
}
