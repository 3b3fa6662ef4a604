//! Data stored by a release opens, whole, in this build: `kv` starts on every sample in `tests/releases`, and returns all
//! that the manifest of the sample lists. `cargo xtask release` adds the samples of a release.
#![allow(
    clippy::print_stderr,
    reason = "a failure shows its sample and the logs"
)]

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clusterkit::{Options, describe};
use clusterkit_client::secured_http;
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use clusterkit_http::query::escape;
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::LIMIT;
use crate::child_process::ChildProcess;

/// The release whose samples need `cargo xtask migrate`.
const FORMAT_1: &str = "f3c2f78";

/// The variables of a sample's command lines that are not passed on. The nodes listen on ports that the system chooses.
const NOT_PASSED: &[&str] = &["HTTP_ADDR", "KV_PORT", "JOIN_ADDR"];

/// The `.json` of a sample. A field that no check reads fails the test.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    commit: String,
    commands: Vec<String>,
    tokens: Option<Tokens>,
    cluster: String,
    epoch: u64,
    nodes: BTreeMap<String, BTreeMap<String, Value>>,
    config: BTreeMap<String, Value>,
    paused: BTreeMap<String, String>,
    last_log_index: u64,
    data: BTreeMap<String, Datum>,
    deleted_data: Vec<String>,
    records: BTreeMap<String, String>,
    deleted_records: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Tokens {
    join: String,
    operate: String,
    read: String,
    revoked: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Datum {
    value: String,
    revision: u64,
}

/// An unpacked archive.
struct Sample {
    temporary: TempDir,
    /// The folder with one data directory for each node.
    folder: PathBuf,
}

impl Sample {
    fn unpack(release: &str, name: &str) -> Self {
        eprintln!("sample {release}/{name}");
        let temporary = tempfile::tempdir().unwrap();
        let mut tar = Command::new("tar");
        let archive = releases().join(release).join(format!("{name}.tar.xz"));
        tar.arg("-xJf").arg(archive).current_dir(&temporary);
        assert!(tar.status().unwrap().success(), "{tar:?}");
        let folder = temporary.path().join(name);
        Self { temporary, folder }
    }

    /// Replaces the folder by the result of the documented command.
    fn migrate(&mut self) {
        let out = self.temporary.path().join("migrated");
        let mut cargo = Command::new(env!("CARGO"));
        // They describe this package. Build scripts that see them run again, and with them the build.
        for (name, _) in std::env::vars() {
            let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"];
            if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
                cargo.env_remove(name);
            }
        }
        cargo.args(["xtask", "migrate", "--out"]).arg(&out);
        let ended = cargo.args(list(&self.folder)).output().unwrap();
        let errors = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success(), "{errors}");
        self.folder = out;
    }
}

/// A `kv` process. Dropping it is `kill -9`.
struct Node {
    process: ChildProcess,
    log: tempfile::NamedTempFile,
}

impl Node {
    /// Runs a command line of a manifest in `folder`.
    fn spawn(folder: &Path, command_line: &str, seeds: &[String]) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        let variables = command_line.strip_suffix(" kv").unwrap().split(' ');
        let variables = variables.map(|variable| variable.split_once('=').unwrap());
        let mut kv = Command::new(env!("CARGO_BIN_EXE_kv"));
        kv.envs(variables.filter(|(name, _)| !NOT_PASSED.contains(name)))
            .envs([("HTTP_ADDR", "127.0.0.1:0"), ("KV_PORT", "0")])
            .envs([("NO_COLOR", "1"), ("RUST_LOG", "info,openraft=warn")])
            .current_dir(folder);
        if !seeds.is_empty() {
            kv.env("JOIN_ADDR", seeds.join(","));
        }
        let process = ChildProcess::spawn_logged(&mut kv, log.path());
        Self { process, log }
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    /// Waits for the start. Returns the address of the node, or the log if the process fails.
    async fn started(&mut self) -> Result<String, String> {
        eventually(async || {
            if let Some(status) = self.process.try_wait().unwrap() {
                assert!(!status.success());
                return Ok(Err(self.log()));
            }
            let log = self.log();
            let rest = log.split_once(" started http=\"").ok_or("no start")?.1;
            let address = rest.split_once('"').ok_or("no start")?.0;
            Ok::<_, &str>(Ok(address.to_owned()))
        })
        .await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

/// The API of one node.
struct Api<'a> {
    http: &'a HttpClient,
    address: &'a str,
}

impl Api<'_> {
    /// Repeats `request` while it fails temporarily.
    async fn send(&self, request: HttpRequest) -> HttpResponse {
        eventually(async || {
            let response = self.http.send(self.address, request.clone()).await;
            let response = response.map_err(|error| describe(&error))?;
            match response.status() {
                421 | 429 | 502..=504 => Err(format!("{request:?}: {}", text(&response))),
                _ => Ok(response),
            }
        })
        .await
    }

    async fn get(&self, path: &str) -> Value {
        let response = self.send(HttpRequest::get(path)).await;
        assert_eq!(response.status(), 200, "{path}: {}", text(&response));
        response.json(self.address).unwrap()
    }
}

/// Repeats `attempt` until it succeeds. Panics with its last error at the deadline.
async fn eventually<T, E: Debug>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let (mut ticks, mut last) = (tokio::time::interval(Duration::from_millis(20)), None);
    let attempts = async {
        loop {
            ticks.tick().await;
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last = Some(error),
            }
        }
    };
    let outcome = tokio::time::timeout(2 * LIMIT, attempts).await;
    outcome.unwrap_or_else(|_| panic!("timed out: {last:?}"))
}

fn text(response: &HttpResponse) -> String {
    String::from_utf8_lossy(response.body()).into_owned()
}

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases")
}

fn list(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Returns the samples of `release` by name, with their manifests.
fn manifests(release: &str) -> BTreeMap<String, Manifest> {
    let mut found = BTreeMap::new();
    for path in list(&releases().join(release)) {
        let file = path.file_name().unwrap().to_str().unwrap();
        let Some(name) = file.strip_suffix(".tar.xz") else {
            continue;
        };
        if (release, name) != (FORMAT_1, "embed") {
            let json = fs::read(path.with_file_name(format!("{name}.json"))).unwrap();
            let manifest: Manifest = serde_json::from_slice(&json).unwrap();
            assert_eq!(manifest.commit, release);
            found.insert(name.to_owned(), manifest);
        }
    }
    assert!(!found.is_empty(), "release {release} has no sample");
    found
}

/// Starts the nodes in `folder`, and checks that they return all that `manifest` lists.
async fn check(folder: &Path, manifest: &Manifest) {
    let (mut nodes, mut addresses) = (Vec::new(), Vec::new());
    for command_line in &manifest.commands {
        let mut node = Node::spawn(folder, command_line, &addresses);
        addresses.push(node.started().await.expect("the node does not start"));
        nodes.push(node);
    }
    let http = match &manifest.tokens {
        Some(tokens) => secured_http(&tokens.operate).unwrap(),
        None => HttpClient::default(),
    };
    let apis = addresses.iter().map(|address| Api {
        http: &http,
        address,
    });
    let apis: Vec<_> = apis.collect();
    for api in &apis {
        check_custom_data(api, manifest).await;
        check_cluster(api, manifest).await;
    }
    check_records(&apis, manifest).await;

    // Every replica has its records, and no others.
    let factor = manifest.config["replication_factor"].as_u64().unwrap();
    let factor = factor.min(apis.len() as u64);
    eventually(async || {
        let mut keys = 0;
        for api in &apis {
            keys += api.get("/kv/stats").await["keys"].as_u64().unwrap();
        }
        let expected = factor * manifest.records.len() as u64;
        let counted = (keys == expected).then_some(());
        counted.ok_or_else(|| format!("the replicas have {keys} keys, expected {expected}"))
    })
    .await;

    // The log goes on where it ended, and records can be overwritten.
    let write = HttpRequest::new(Method::Put, "/v1/data/written-later").body("yes");
    let written: Value = apis[0].send(write).await.json("").unwrap();
    assert!(written["index"].as_u64() > Some(manifest.last_log_index));
    for key in manifest.records.keys().take(20).map(|key| escape(key)) {
        let write = HttpRequest::post(format!("/kv/set?key={key}")).body("later");
        assert_eq!(apis[0].send(write).await.status(), 200);
        let read = apis[1].get(&format!("/kv/get?key={key}")).await;
        assert_eq!(read["value"], "later");
    }
    if let Some(tokens) = &manifest.tokens {
        check_tokens(folder, &addresses, tokens).await;
    }
}

async fn check_custom_data(api: &Api<'_>, manifest: &Manifest) {
    let read = |key: &str| HttpRequest::get(format!("/v1/data/{}?consistent=true", escape(key)));
    for (key, Datum { value, revision }) in &manifest.data {
        let response = api.send(read(key)).await;
        assert_eq!((response.status(), &text(&response)), (200, value), "{key}");
        let etag = format!("\"{revision}\"");
        assert_eq!(response.header("etag"), Some(&*etag), "{key}");
    }
    for key in &manifest.deleted_data {
        assert_eq!(api.send(read(key)).await.status(), 404, "{key}");
    }
}

async fn check_cluster(api: &Api<'_>, manifest: &Manifest) {
    let topology = api.get("/v1/topology").await;
    assert_eq!(topology["cluster"], *manifest.cluster);
    // Each restart raises the epoch.
    assert!(topology["epoch"].as_u64() >= Some(manifest.epoch));
    let members = topology["nodes"].as_array().unwrap();
    assert_eq!(members.len(), manifest.nodes.len());
    for (id, fields) in &manifest.nodes {
        let node = api.get(&format!("/v1/nodes/{id}")).await;
        for (name, value) in fields {
            assert_eq!(node["node"][name], *value, "{name} of {id}");
        }
    }
    let config = api.get("/v1/config").await;
    for (name, value) in &manifest.config {
        assert_eq!(config[name], *value, "{name}");
    }
    let pauses = api.get("/v1/pauses").await;
    let pauses = pauses["paused"].as_array().unwrap().iter();
    let pauses = pauses.map(|it| (it["work"].as_str().unwrap(), &it["reason"]));
    assert_eq!(json!(BTreeMap::from_iter(pauses)), json!(manifest.paused));
}

/// Reads through the nodes in turn, which forward to the primary.
async fn check_records(apis: &[Api<'_>], manifest: &Manifest) {
    let path = |key: &str| format!("/kv/get?key={}", escape(key));
    for ((key, value), api) in manifest.records.iter().zip(apis.iter().cycle()) {
        assert_eq!(api.get(&path(key)).await["value"], **value, "{key}");
    }
    for (key, api) in manifest.deleted_records.iter().zip(apis.iter().cycle()) {
        let response = api.send(HttpRequest::get(path(key))).await;
        assert_eq!(response.status(), 404, "{key}");
    }
}

async fn check_tokens(folder: &Path, addresses: &[String], tokens: &Tokens) {
    let status = || HttpRequest::get("/v1/status").within(LIMIT);
    for address in addresses {
        let http = &secured_http(&tokens.read).unwrap();
        let reader = Api { http, address };
        assert_eq!(reader.send(status()).await.status(), 200);
        let tokens_list = reader.send(HttpRequest::get("/v1/tokens")).await;
        assert_eq!(tokens_list.status(), 403);

        let revoked = secured_http(&tokens.revoked).unwrap();
        match revoked.send(address, status()).await {
            Ok(response) => assert_eq!(response.status(), 401),
            Err(error) => assert!(describe(&error).contains("token"), "{error:?}"),
        }
    }
    let joining = format!("NODE_ID=new DATA_DIR=new TOKEN={} kv", tokens.join);
    let started = Node::spawn(folder, &joining, addresses).started().await;
    started.expect("the join token is refused");
}

#[tokio::test]
async fn the_data_of_every_release_opens_whole() {
    let folders = list(&releases()).into_iter().filter(|path| path.is_dir());
    let names = folders.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned());
    let names: Vec<_> = names.filter(|name| name != FORMAT_1).collect();
    assert!(!names.is_empty());
    for release in names {
        for (name, manifest) in manifests(&release) {
            check(&Sample::unpack(&release, &name).folder, &manifest).await;
        }
    }
}

/// One test for all samples, because two checkouts of the old release cannot run at once.
#[tokio::test]
async fn the_data_of_format_1_opens_whole_after_its_migration() {
    for (name, manifest) in manifests(FORMAT_1) {
        let mut sample = Sample::unpack(FORMAT_1, &name);
        sample.migrate();
        check(&sample.folder, &manifest).await;
    }

    let mut sample = Sample::unpack(FORMAT_1, "embed");
    sample.migrate();
    let cursor = fs::read_to_string(sample.folder.join("node-1/hooks.cursor")).unwrap();
    let options = Options::new("node-1", "127.0.0.1:0").data_dir(sample.folder.join("node-1"));
    let node = clusterkit::ClusterKit::start(options).await.unwrap();
    node.wait_ready(LIMIT).await.unwrap();
    assert_eq!(cursor.split(' ').next(), Some(&*node.cluster().id));
    let found = eventually(async || node.locate(b"user:123")).await;
    assert_eq!(
        (found.partition.0, found.primary.id.as_str()),
        (231, "node-1")
    );
    assert!(found.epoch.0 >= 2);
    node.shutdown().await;
}

fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = list(directory).into_iter();
    files
        .map(|it| (it.clone(), fs::read(it).unwrap()))
        .collect()
}

#[tokio::test]
async fn a_node_on_format_1_names_the_migration_and_changes_nothing() {
    for name in ["plain", "embed"] {
        let sample = Sample::unpack(FORMAT_1, name);
        let directory = sample.folder.join("node-1");
        let before = contents(&directory);
        let kv = "NODE_ID=node-1 DATA_DIR=node-1 kv";
        let of_kv = Node::spawn(&sample.folder, kv, &[]).started().await;
        let options = Options::new("node-1", "127.0.0.1:0").data_dir(&directory);
        let of_library = clusterkit::ClusterKit::start(options).await.unwrap_err();
        for error in [of_kv.unwrap_err(), describe(&of_library)] {
            assert!(error.contains("has format 1"), "{error}");
            assert!(error.contains("`cargo xtask migrate "), "{error}");
            assert!(!error.contains("damaged"), "{error}");
        }
        assert!(contents(&directory) == before, "{name} has changed");
    }
}

#[tokio::test]
async fn a_lone_kv_redb_names_the_migration_and_changes_nothing() {
    let sample = Sample::unpack(FORMAT_1, "plain");
    let directory = sample.folder.join("node-1");
    fs::remove_file(directory.join("clusterkit.redb")).unwrap();
    let before = contents(&directory);
    let mut kv = Node::spawn(&sample.folder, "NODE_ID=node-1 DATA_DIR=node-1 kv", &[]);
    let error = kv.started().await.unwrap_err();
    assert!(error.contains("`cargo xtask migrate "), "{error}");
    assert!(contents(&directory) == before);
}
