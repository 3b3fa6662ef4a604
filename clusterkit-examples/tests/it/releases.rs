//! Tests that data stored by a release opens completely in this build. `kv` starts on the samples
//! of that release in `tests/releases`, and returns everything that the manifest of the sample
//! lists, even while one member is missing. So does a new cluster after a restore of the sample's
//! backup. `cargo xtask release` adds the samples of a release.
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

use clusterkit::Options;
use clusterkit::error::describe;
use clusterkit::testing::ReservedPort;
use clusterkit_client::{BackupClient, secured_http};
use clusterkit_http::Method;
use clusterkit_http::client::{HttpClient, HttpRequest, HttpResponse};
use clusterkit_http::query::escape;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::LIMIT;
use crate::child_process::ChildProcess;

/// The release whose samples need `cargo xtask migrate`.
const FORMAT_1: &str = "f3c2f78";

/// The samples of the agent, of `resp` and of `clusterkit-sqlite`, which have tests of their own.
const OTHER_PROGRAMS: [&str; 3] = ["objects", "resp", "sqlite"];

/// How many samples run at once with a member missing. They spend most of their time waiting for
/// the failover from that member.
const SAMPLES_AT_ONCE: usize = 3;

/// The variable that names a `kv` for another platform, which then opens the samples.
const OTHER_KV: &str = "RELEASES_KV";

const ETCD: &str = "CLUSTERKIT_ETCD";

/// The variables of a sample's command lines that are not passed on. The nodes listen on ports that
/// the system chooses.
const NOT_PASSED: &[&str] = &["HTTP_ADDR", "KV_PORT", "JOIN_ADDR", ETCD];

/// The `.json` of a sample. A field that no check reads fails the test.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifest {
    commit: String,
    /// The command line of each node. Without them, all `nodes` have the same `variables`.
    #[serde(default)]
    commands: Vec<String>,
    #[serde(default)]
    variables: BTreeMap<String, Value>,
    tokens: Option<Tokens>,
    cluster: String,
    epoch: Option<u64>,
    nodes: BTreeMap<String, BTreeMap<String, Value>>,
    #[serde(default)]
    config: BTreeMap<String, Value>,
    #[serde(default)]
    paused: BTreeMap<String, String>,
    last_log_index: Option<u64>,
    data: BTreeMap<String, Datum>,
    #[serde(default)]
    deleted_data: Vec<String>,
    records: BTreeMap<String, String>,
    deleted_records: Vec<String>,
    /// Records whose timers were pending, and are due by now.
    #[serde(default)]
    expired_records: Vec<String>,
    /// The locks that were held, with their tokens.
    #[serde(default)]
    lock_tokens: BTreeMap<String, u64>,
}

impl Manifest {
    fn command_lines(&self) -> Vec<String> {
        if !self.commands.is_empty() {
            return self.commands.clone();
        }
        let unquoted = |value: &Value| value.to_string().replace('"', "");
        let shared = self.variables.iter();
        let shared = shared.map(|(name, value)| format!("{name}={}", unquoted(value)));
        let shared = Vec::from_iter(shared).join(" ");
        let nodes = self.nodes.iter();
        let nodes = nodes.map(|(id, fields)| (id, unquoted(&fields["zone"])));
        nodes
            .map(|(id, zone)| format!("NODE_ID={id} DATA_DIR={id} ZONE={zone} {shared} kv"))
            .collect()
    }

    fn is_on_etcd(&self) -> bool {
        self.command_lines()[0].contains(ETCD)
    }

    fn is_database(&self) -> bool {
        self.command_lines()[0].contains("STORE=database")
    }
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tokens {
    join: String,
    operate: String,
    read: String,
    revoked: String,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Datum {
    value: String,
    revision: Option<u64>,
}

/// An unpacked archive.
struct Sample {
    temporary: TempDir,
    /// The folder with one data directory for each node.
    folder: PathBuf,
}

impl Sample {
    fn unpack(release: &str, name: &str) -> Self {
        let temporary = TempDir::with_prefix(format!("{release}-")).unwrap();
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
        // These variables describe this package. Build scripts that see them would run again, and
        // cause a rebuild.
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

/// How a node finds its cluster.
#[derive(Clone, Copy)]
enum Discovery<'a> {
    Seeds(&'a [String]),
    Etcd(&'a str),
}

/// The running nodes of a manifest.
struct Cluster {
    nodes: Vec<Node>,
    addresses: Vec<String>,
    http: HttpClient,
}

impl Cluster {
    /// Starts the nodes in `folder`. `etcd` has the URLs of their etcd.
    async fn start(folder: &Path, manifest: &Manifest, etcd: Option<&str>) -> Self {
        let mut cluster = Self::new(manifest);
        cluster.add(folder, &manifest.command_lines(), etcd).await;
        cluster
    }

    fn new(manifest: &Manifest) -> Self {
        let http = match &manifest.tokens {
            Some(tokens) => secured_http(&tokens.operate).unwrap(),
            None => HttpClient::default(),
        };
        Self {
            nodes: Vec::new(),
            addresses: Vec::new(),
            http,
        }
    }

    /// Starts nodes concurrently, because below the floor of the feature level, a node finishes
    /// starting only when a quorum runs.
    async fn add(&mut self, folder: &Path, command_lines: &[String], etcd: Option<&str>) {
        for command_line in command_lines {
            let discovery = etcd.map_or(Discovery::Seeds(&self.addresses), Discovery::Etcd);
            let node = Node::spawn(folder, command_line, discovery);
            self.addresses.push(node.port.address());
            self.nodes.push(node);
        }
        for node in &mut self.nodes {
            node.started().await.expect("the node does not start");
        }
    }

    fn apis(&self) -> Vec<Api<'_>> {
        let http = &self.http;
        let addresses = self.addresses.iter();
        addresses.map(|address| Api { http, address }).collect()
    }
}

/// A `kv` process. Dropping it is `kill -9`.
struct Node {
    process: ChildProcess,
    log: tempfile::NamedTempFile,
    port: ReservedPort,
}

impl Node {
    /// Runs a command line of a manifest in `folder`.
    fn spawn(folder: &Path, command_line: &str, discovery: Discovery<'_>) -> Self {
        let log = tempfile::NamedTempFile::new().unwrap();
        let port = ReservedPort::any();
        let variables = command_line.strip_suffix(" kv").unwrap().split(' ');
        let variables = variables.map(|variable| variable.split_once('=').unwrap());
        let program = std::env::var_os(OTHER_KV);
        let mut kv = Command::new(program.unwrap_or_else(|| env!("CARGO_BIN_EXE_kv").into()));
        kv.envs(variables.filter(|(name, _)| !NOT_PASSED.contains(name)))
            .envs([("HTTP_ADDR", port.address().as_str()), ("KV_PORT", "0")])
            .envs([("NO_COLOR", "1"), ("RUST_LOG", "info,openraft=warn")])
            // No process that held a lock guard in the samples is still alive.
            .env("CLUSTERKIT_LOCK_GRACE_MS", "0")
            .current_dir(folder);
        // Only a new node must name its cluster.
        let directory = command_line
            .split(' ')
            .find_map(|word| word.strip_prefix("DATA_DIR="));
        let is_new = directory.is_none_or(|directory| !folder.join(directory).exists());
        if is_new && matches!(discovery, Discovery::Etcd(_)) {
            kv.env("CLUSTERKIT_CLUSTER_NAME", "clusterkit-cluster");
        }
        match discovery {
            Discovery::Seeds([]) => &mut kv,
            Discovery::Seeds(seeds) => kv.env("JOIN_ADDR", seeds.join(",")),
            Discovery::Etcd(urls) => kv.env(ETCD, urls),
        };
        let process = ChildProcess::spawn_logged(&mut kv, log.path());
        Self { process, log, port }
    }

    fn log(&self) -> String {
        String::from_utf8_lossy_owned(fs::read(&self.log).unwrap())
    }

    /// Waits for the start. Returns the log if the process fails.
    async fn started(&mut self) -> Result<(), String> {
        eventually(async || {
            if let Some(status) = self.process.try_wait().unwrap() {
                assert!(!status.success());
                return Ok(Err(self.log()));
            }
            if !self.log().contains(" started http=") {
                return Err("no start");
            }
            Ok(Ok(()))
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
    let mut ticks = tokio::time::interval(Duration::from_millis(20));
    let mut last = None;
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
        if (release, name) != (FORMAT_1, "embed") && !OTHER_PROGRAMS.contains(&name) {
            let json = fs::read(path.with_file_name(format!("{name}.json"))).unwrap();
            let manifest: Manifest = serde_json::from_slice(&json).unwrap();
            assert_eq!(manifest.commit, release);
            found.insert(name.to_owned(), manifest);
        }
    }
    assert!(!found.is_empty(), "release {release} has no sample");
    found
}

/// Returns the samples that need no migration, of every release, on etcd or on Raft.
fn samples(on_etcd: bool) -> Vec<(Sample, Manifest)> {
    let mut found = Vec::new();
    for folder in list(&releases()) {
        let release = folder.file_name().unwrap().to_str().unwrap();
        if folder.is_dir() && release != FORMAT_1 {
            let manifests = manifests(release).into_iter();
            let chosen = manifests.filter(|(_, manifest)| manifest.is_on_etcd() == on_etcd);
            found.extend(chosen.map(|(name, manifest)| (Sample::unpack(release, &name), manifest)));
        }
    }
    assert!(!found.is_empty());
    found
}

/// Returns the [`samples`] that have a backup.
fn backups(on_etcd: bool) -> Vec<(Sample, Manifest)> {
    let mut found = samples(on_etcd);
    found.retain(|(sample, _)| sample.folder.join("backup").is_dir());
    assert!(!found.is_empty());
    found
}

/// Starts the nodes in `folder`, and checks that they return all that `manifest` lists. Then
/// overwrites some of it, and kills the nodes. Returns the manifest of what they have stored by
/// then.
async fn check(folder: &Path, manifest: &Manifest, etcd: Option<&str>) -> Manifest {
    eprintln!("checking {}", folder.display());
    let mut manifest = manifest.clone();
    let cluster = Cluster::start(folder, &manifest, etcd).await;
    let apis = cluster.apis();
    check_contents(&apis, &manifest).await;
    for api in &apis {
        check_cluster(api, &manifest).await;
    }
    for (name, token) in &mut manifest.lock_tokens {
        // The lock is still held, however old the sample is, because the primary of a new epoch
        // waits for a whole time to live.
        assert_eq!(
            acquire(&apis[0], name, *token).await.status(),
            409,
            "{name}"
        );
        *token = take_over(&apis[0], name, *token).await;
    }
    overwrite(&apis, &mut manifest).await;
    if let Some(tokens) = &manifest.tokens {
        check_tokens(folder, &cluster.addresses, tokens).await;
    }
    manifest
}

/// Starts all nodes in `folder` but the first, and checks that they return all that `manifest`
/// lists and accept writes. Then starts the first node, which must catch up.
async fn check_with_member_missing(folder: &Path, manifest: &Manifest, etcd: Option<&str>) {
    eprintln!("checking {} with a member missing", folder.display());
    let mut manifest = manifest.clone();
    let command_lines = manifest.command_lines();
    let (missing, present) = command_lines.split_at(1);
    let mut cluster = Cluster::new(&manifest);
    cluster.add(folder, present, etcd).await;
    let apis = cluster.apis();
    for api in &apis {
        check_custom_data(api, &manifest).await;
    }
    check_records(&apis, &manifest).await;
    overwrite(&apis, &mut manifest).await;
    // The first releases had no request ids, so the missing member must not hold back the feature
    // level.
    let increment = HttpRequest::post("/kv/incr?key=counted").header("idempotency-key", "once");
    for api in &apis {
        let response = api.send(increment.clone()).await;
        assert_eq!(text(&response), r#"{"value":1}"#);
    }
    manifest.records.insert("counted".into(), "1".into());

    cluster.add(folder, missing, etcd).await;
    let apis = cluster.apis();
    check_contents(&apis, &manifest).await;
    let returned = apis.last().unwrap();
    check_cluster(returned, &manifest).await;
    returned.get("/v1/ready").await;
}

/// Restores the backup in `folder` into a new cluster, and checks that it returns the data that
/// `manifest` lists.
async fn check_backup(folder: &Path, manifest: &Manifest, etcd: Option<&str>) {
    eprintln!("restoring the backup in {}", folder.display());
    let empty = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(empty.path(), manifest, etcd).await;
    let backups = BackupClient::new(&cluster.addresses);
    backups.restore(folder.join("backup")).await.unwrap();
    let mut manifest = manifest.clone();
    // The new cluster assigns its own revisions.
    manifest
        .data
        .values_mut()
        .for_each(|entry| entry.revision = None);
    let apis = cluster.apis();
    check_contents(&apis, &manifest).await;
    for (name, token) in &manifest.lock_tokens {
        // The new cluster can have the same epoch as the grant. The grant then expires, and the
        // clock alone makes the next token higher. So only the state itself shows that the token
        // was restored.
        let again = empty.path().join(format!("backup-{token}"));
        backups.backup(&again).await.unwrap();
        let has_token = |file: &Vec<u8>| file.windows(8).any(|bytes| bytes == token.to_be_bytes());
        assert!(contents(&again).values().any(has_token), "{name}");
        take_over(&apis[0], name, *token).await;
    }
}

/// Requests the lock `name` for a holder other than the holder of `token`.
async fn acquire(api: &Api<'_>, name: &str, token: u64) -> HttpResponse {
    let name = escape(name);
    let path = format!("/locks/acquire?name={name}&holder=after-{token}&ttl_ms=3600000");
    api.send(HttpRequest::post(path)).await
}

/// Releases the lock `name` with its stored `token`, and returns the higher token of the next
/// holder.
async fn take_over(api: &Api<'_>, name: &str, token: u64) -> u64 {
    let release = format!("/locks/release?name={}&token={token}", escape(name));
    // A repeated release gets 409, so only the next grant shows that the release succeeded.
    api.send(HttpRequest::post(release)).await;
    let granted = acquire(api, name, token).await;
    assert_eq!(granted.status(), 200, "{name}: {}", text(&granted));
    let granted: Value = granted.json(api.address).unwrap();
    let next = granted["token"].as_u64().unwrap();
    assert!(next > token, "{name} has the token {next} after {token}");
    next
}

/// Checks what both the data directories and a backup keep: settings, custom data and records.
async fn check_contents(apis: &[Api<'_>], manifest: &Manifest) {
    for api in apis {
        check_custom_data(api, manifest).await;
        let config = api.get("/v1/config").await;
        for (name, value) in &manifest.config {
            assert_eq!(config[name], *value, "{name}");
        }
    }
    check_records(apis, manifest).await;

    // Every replica has its records, and no others. An expired record is counted until its timer
    // has fired.
    let factor = manifest.config.get("replication_factor");
    let factor = factor.map_or(3, |factor| factor.as_u64().unwrap());
    let expected = factor.min(apis.len() as u64) * manifest.records.len() as u64;
    eventually(async || {
        let mut keys = 0;
        for api in apis {
            keys += api.get("/kv/stats").await["keys"].as_u64().unwrap();
        }
        let counted = (keys == expected).then_some(());
        counted.ok_or_else(|| format!("the replicas have {keys} keys, expected {expected}"))
    })
    .await;
}

/// Checks that the log continues where it ended, and that records can be overwritten. Adds the
/// writes to `manifest`.
async fn overwrite(apis: &[Api<'_>], manifest: &mut Manifest) {
    let write = HttpRequest::new(Method::Put, "/v1/data/written-later").body("yes");
    let written: Value = apis[0].send(write).await.json("").unwrap();
    let value = "yes".to_owned();
    let revision = written["index"].as_u64();
    assert!(revision > manifest.last_log_index);
    let datum = Datum { value, revision };
    manifest.data.insert("written-later".to_owned(), datum);
    for (key, value) in manifest.records.iter_mut().take(20) {
        let key = escape(key);
        "later".clone_into(value);
        let write = HttpRequest::post(format!("/kv/set?key={key}")).body("later");
        assert_eq!(apis[0].send(write).await.status(), 200);
        let read = apis[1].get(&format!("/kv/get?key={key}")).await;
        assert_eq!(read["value"], "later");
    }
}

async fn check_custom_data(api: &Api<'_>, manifest: &Manifest) {
    let read = |key: &str| HttpRequest::get(format!("/v1/data/{}?consistent=true", escape(key)));
    for (key, Datum { value, revision }) in &manifest.data {
        let response = api.send(read(key)).await;
        assert_eq!((response.status(), &text(&response)), (200, value), "{key}");
        if let Some(revision) = revision {
            let etag = format!("\"{revision}\"");
            assert_eq!(response.header("etag"), Some(&*etag), "{key}");
        }
    }
    for key in &manifest.deleted_data {
        assert_eq!(api.send(read(key)).await.status(), 404, "{key}");
    }
}

async fn check_cluster(api: &Api<'_>, manifest: &Manifest) {
    let topology = api.get("/v1/topology").await;
    assert_eq!(topology["cluster"], *manifest.cluster);
    // Each restart raises the epoch.
    assert!(topology["epoch"].as_u64() >= manifest.epoch);
    let members = topology["nodes"].as_array().unwrap();
    assert_eq!(members.len(), manifest.nodes.len());
    for (id, fields) in &manifest.nodes {
        let node = api.get(&format!("/v1/nodes/{id}")).await;
        for (name, value) in fields {
            assert_eq!(node["node"][name], *value, "{name} of {id}");
        }
    }
    let pauses = api.get("/v1/pauses").await;
    let pauses = pauses["paused"].as_array().unwrap().iter();
    let pauses = pauses.map(|pause| (pause["work"].as_str().unwrap(), &pause["reason"]));
    assert_eq!(json!(BTreeMap::from_iter(pauses)), json!(manifest.paused));
}

/// Reads through the nodes in turn, which forward to the primary.
async fn check_records(apis: &[Api<'_>], manifest: &Manifest) {
    let path = |key: &str| format!("/kv/get?key={}", escape(key));
    for ((key, value), api) in manifest.records.iter().zip(apis.iter().cycle()) {
        assert_eq!(api.get(&path(key)).await["value"], **value, "{key}");
    }
    let absent = manifest
        .deleted_records
        .iter()
        .chain(&manifest.expired_records);
    for (key, api) in absent.zip(apis.iter().cycle()) {
        let response = api.send(HttpRequest::get(path(key))).await;
        assert_eq!(response.status(), 404, "{key}");
    }
}

async fn check_tokens(folder: &Path, addresses: &[String], tokens: &Tokens) {
    let status = || HttpRequest::get("/v1/status").timeout(LIMIT);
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
    let mut node = Node::spawn(folder, &joining, Discovery::Seeds(addresses));
    node.started().await.expect("the join token is refused");
}

#[tokio::test]
async fn the_data_of_every_release_opens_whole() {
    for (sample, manifest) in samples(false) {
        if !manifest.is_database() {
            check(&sample.folder, &manifest, None).await;
        }
    }
}

/// `OnDisk` migrates its file in place, so the second start finds a different format from the first
/// start.
#[tokio::test]
async fn the_database_of_every_release_opens_whole_and_again_after_a_kill() {
    let mut databases = samples(false);
    databases.retain(|(_, manifest)| manifest.is_database());
    assert!(!databases.is_empty());
    for (sample, manifest) in databases {
        let stored = check(&sample.folder, &manifest, None).await;
        check(&sample.folder, &stored, None).await;
    }
}

#[tokio::test]
async fn every_release_opens_with_one_member_missing() {
    let check = async |(sample, manifest): (Sample, Manifest)| {
        check_with_member_missing(&sample.folder, &manifest, None).await;
    };
    let samples = stream::iter(samples(false));
    samples.for_each_concurrent(SAMPLES_AT_ONCE, check).await;
}

#[tokio::test]
async fn the_backups_of_every_release_are_restored_whole() {
    for (sample, manifest) in backups(false) {
        check_backup(&sample.folder, &manifest, None).await;
    }
}

#[cfg(unix)]
mod etcd {
    use futures_util::{StreamExt as _, stream};

    use super::{
        Manifest, SAMPLES_AT_ONCE, Sample, backups, check, check_backup, check_with_member_missing,
        samples,
    };
    use crate::etcd_server::EtcdServer;

    fn restored_etcd(sample: &Sample) -> EtcdServer {
        let mut etcd = EtcdServer::start(1, &[]).unwrap();
        // Nodes halt on an etcd with another id, and a recovery would not read the stored log.
        let snapshot = sample.folder.join("etcd.snapshot");
        etcd.restore_with_default_id(&snapshot).unwrap();
        etcd
    }

    #[tokio::test]
    async fn the_data_of_every_release_opens_whole() {
        for (sample, manifest) in samples(true) {
            let etcd = restored_etcd(&sample);
            check(&sample.folder, &manifest, Some(&etcd.endpoints())).await;
        }
    }

    #[tokio::test]
    async fn every_release_opens_with_one_member_missing() {
        let check = async |(sample, manifest): (Sample, Manifest)| {
            let etcd = restored_etcd(&sample);
            check_with_member_missing(&sample.folder, &manifest, Some(&etcd.endpoints())).await;
        };
        let samples = stream::iter(samples(true));
        samples.for_each_concurrent(SAMPLES_AT_ONCE, check).await;
    }

    #[tokio::test]
    async fn the_backups_of_every_release_are_restored_whole() {
        for (sample, manifest) in backups(true) {
            let etcd = EtcdServer::start(1, &[]).unwrap();
            check_backup(&sample.folder, &manifest, Some(&etcd.endpoints())).await;
        }
    }
}

/// One test for all samples, because two checkouts of the old release cannot run at once.
#[tokio::test]
async fn the_data_of_format_1_opens_whole_after_its_migration() {
    for (name, manifest) in manifests(FORMAT_1) {
        let mut sample = Sample::unpack(FORMAT_1, &name);
        sample.migrate();
        check(&sample.folder, &manifest, None).await;
        // A cluster of two members has no quorum while one of them is missing.
        if manifest.nodes.len() > 2 {
            let mut sample = Sample::unpack(FORMAT_1, &name);
            sample.migrate();
            check_with_member_missing(&sample.folder, &manifest, None).await;
        }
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
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

#[tokio::test]
async fn a_node_on_format_1_names_the_migration_and_changes_nothing() {
    for name in ["plain", "embed"] {
        let sample = Sample::unpack(FORMAT_1, name);
        let directory = sample.folder.join("node-1");
        let before = contents(&directory);
        let kv = "NODE_ID=node-1 DATA_DIR=node-1 kv";
        let of_kv = Node::spawn(&sample.folder, kv, Discovery::Seeds(&[]))
            .started()
            .await;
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
    let command_line = "NODE_ID=node-1 DATA_DIR=node-1 kv";
    let mut kv = Node::spawn(&sample.folder, command_line, Discovery::Seeds(&[]));
    let error = kv.started().await.unwrap_err();
    assert!(error.contains("`cargo xtask migrate "), "{error}");
    assert!(contents(&directory) == before);
}
