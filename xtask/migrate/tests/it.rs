//! Runs the converter on the sample directories of f3c2f78, and on variations of them that an
//! operator may produce. The test `releases` of `clusterkit-examples` starts nodes on the
//! converter's results.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use bytes::Bytes;
use clusterkit_core::id::{EventSeq, RaftId};
use clusterkit_core::state::ClusterState;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tempfile::TempDir;

const SAMPLES: &str = "../../clusterkit-examples/tests/releases";
const PLAIN: &str = "plain/node-1 plain/node-2 plain/node-3";
const LAGGING: &str = "lagging/node-1 lagging/node-2 lagging/node-3 lagging/node-4 \
    lagging/node-5 lagging/node-6 \
                       lagging/node-7";

/// A temporary directory with unpacked samples, in which the converter runs.
struct Workdir(TempDir);

impl Workdir {
    fn with(samples: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for sample in samples {
            let mut tar = Command::new("tar");
            tar.arg("-xJf").arg(format!("{SAMPLES}/{sample}.tar.xz"));
            let status = tar.arg("-C").arg(dir.path()).status().unwrap();
            assert!(status.success(), "{sample}");
        }
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, args: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_clusterkit-migrate"));
        command.args(args.split(' ')).current_dir(&self.0);
        command
    }

    /// Converts into `out`, checks that nothing else has changed, and returns the warnings.
    fn convert(&self, args: &str) -> String {
        let before = tree(self.0.path());
        let ended = self.command(&format!("--out out {args}")).output().unwrap();
        let warnings = String::from_utf8(ended.stderr).unwrap();
        assert!(ended.status.success(), "{warnings}");
        let mut after = tree(self.0.path());
        after.retain(|path, _| !path.starts_with(self.path("out")));
        assert!(after == before, "files outside of the result have changed");
        warnings
    }

    /// Checks that the converter fails with `expected`, and leaves no trace.
    fn refuses(&self, args: &str, expected: &str) {
        let before = tree(self.0.path());
        let ended = self.command(args).output().unwrap();
        let error = String::from_utf8(ended.stderr).unwrap();
        assert_eq!(ended.status.code(), Some(1), "{error}");
        assert!(error.contains(expected), "{error}");
        assert!(tree(self.0.path()) == before, "files have changed: {error}");
    }

    /// Returns the state in the snapshot of a converted node.
    fn state(&self, node: &str) -> ClusterState {
        type LogId = Option<(u64, u64)>;
        type Snapshot = (LogId, LogId, Vec<Vec<u64>>, Vec<(u64, String)>, Vec<u8>);
        let database = Database::open(self.path(&format!("out/{node}/clusterkit.redb"))).unwrap();
        let table = TableDefinition::<&str, &[u8]>::new("snapshot");
        let table = database.begin_read().unwrap().open_table(table).unwrap();
        let sealed = table.get("current").unwrap().unwrap();
        let config = bincode::config::standard();
        let (snapshot, _): (Snapshot, _) =
            bincode::serde::decode_from_slice(&sealed.value()[9..], config).unwrap();
        rmp_serde::from_slice(&snapshot.4[1..]).unwrap()
    }

    /// Returns the records of a converted node by partition.
    fn records(&self, node: &str) -> BTreeMap<u32, BTreeMap<String, String>> {
        #[derive(Deserialize)]
        enum Change {
            Data(u32, IgnoredAny, IgnoredAny, [Bytes; 1]),
            Owner(IgnoredAny),
        }
        let wal = fs::read(self.path(&format!("out/{node}/replica.log"))).unwrap();
        let mut rest = &wal[32..];
        let mut partitions = BTreeMap::new();
        while !rest.is_empty() {
            let length = usize::from_le_bytes(rest[8..16].try_into().unwrap());
            let [change] = rmp_serde::from_slice(&rest[33..32 + length]).unwrap();
            if let Change::Data(partition, _, _, [page]) = change {
                partitions.insert(partition, rmp_serde::from_slice(&page[1..]).unwrap());
            }
            rest = &rest[32 + length.next_multiple_of(32)..];
        }
        partitions
    }

    /// Checks that `nodes` together have the records of `sample`, and no other version of any
    /// record.
    fn has_records_of(&self, sample: &str, nodes: impl IntoIterator<Item = u32>) {
        let manifest = fs::read(format!("{SAMPLES}/f3c2f78/{sample}.json")).unwrap();
        let manifest: Value = serde_json::from_slice(&manifest).unwrap();
        let expected: BTreeMap<String, String> =
            serde_json::from_value(manifest["records"].clone()).unwrap();
        let nodes = nodes.into_iter();
        let found = nodes.flat_map(|n| self.records(&format!("node-{n}")).into_values());
        let found: BTreeSet<_> = found.flatten().collect();
        assert_eq!(found, expected.into_iter().collect());
    }
}

/// Returns every path below `directory` with its content, which is `None` for a directory.
fn tree(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(tree(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

#[test]
fn every_node_gets_the_placement_and_epochs_of_the_longest_log() {
    let dir = Workdir::with(&["f3c2f78/lagging"]);
    dir.convert(LAGGING);
    let state = dir.state("node-1");
    for node in 2..=7 {
        assert_eq!(dir.state(&format!("node-{node}")), state);
    }

    // What f3c2f78 answered to `GET /v1/topology` before it was killed.
    let old: Value = serde_json::from_str(include_str!("data/lagging-topology.json")).unwrap();
    assert_eq!(json!(state.cluster()), old["cluster"]);
    assert_eq!(json!(state.epoch()), old["epoch"]);
    let nodes = state.nodes();
    let nodes =
        nodes.map(|node| json!({"id": node.id, "raft_id": node.raft_id, "status": node.status}));
    assert_eq!(Value::from_iter(nodes), old["nodes"]);
    let position = |id: RaftId| state.nodes().position(|node| node.raft_id == id).unwrap();
    assert_eq!(state.partitions().len(), 16);
    for (id, partition) in state.partitions().iter().enumerate() {
        assert_eq!(json!(partition.primary.map(position)), old["primaries"][id]);
        let replicas = partition.replicas.iter().map(|id| position(*id));
        assert_eq!(Value::from_iter(replicas), old["replicas"][id]);
        assert_eq!(json!(partition.epoch), old["epochs"][id]);
        let behind: Vec<_> = partition
            .behind
            .iter()
            .map(|replica| position(replica.node))
            .collect();
        let behind = Some(behind).filter(|positions| !positions.is_empty());
        assert_eq!(json!(behind), old["behind"][id.to_string()]);
    }
    assert_eq!(state.config().hash.name(), "md5");
    let (events, has_gap) = state.events_after(EventSeq(0));
    assert!(!has_gap && !events.is_empty());
    assert_eq!(events.len() as u64, state.last_event().0);
}

#[test]
fn a_replica_that_is_behind_brings_no_old_or_deleted_record_back() {
    let dir = Workdir::with(&["f3c2f78/lagging"]);
    dir.convert(LAGGING);
    dir.has_records_of("lagging", 1..=7);
    let partitions: Vec<u32> = dir.records("node-1").into_keys().collect();
    assert_eq!(partitions, [5, 7, 8, 13, 14, 15]);
}

#[test]
fn a_missing_directory_must_be_named_and_leave_a_quorum() {
    let dir = Workdir::with(&["f3c2f78/plain"]);
    let two = "plain/node-1 plain/node-3";
    dir.refuses(&format!("--out out {two}"), "of node-2 is missing");
    dir.refuses(
        &format!("--out out --without node-3 {two}"),
        "--without is `node-3`",
    );
    dir.refuses(
        "--out out --without node-2 --without node-3 plain/node-1",
        "1 of 3 voters are given, must be at least 2",
    );
    assert_eq!(dir.convert(&format!("--without node-2 {two}")), "");
    assert!(!dir.path("out/node-2").exists());
    dir.has_records_of("plain", [1]);
}

#[test]
fn a_partition_without_in_sync_replicas_is_reported() {
    // Partition 5 is in sync on node-2 and node-3.
    let dir = Workdir::with(&["f3c2f78/lagging"]);
    for node in ["node-2", "node-3"] {
        fs::remove_file(dir.path(&format!("lagging/{node}/kv.redb"))).unwrap();
    }
    dir.refuses(
        &format!("--out out {LAGGING}"),
        "no in-sync replica of partition 5 (node-2, node-3) has kv.redb",
    );
    let others = LAGGING.replace(
        "lagging/node-2 lagging/node-3",
        "--without node-2 --without node-3",
    );
    let warnings = dir.convert(&others);
    assert!(warnings.contains("partition 5 has lost"), "{warnings}");
    assert!(dir.records("node-1").contains_key(&5));
}

#[test]
fn a_node_with_only_one_of_its_files_gets_the_rest_from_the_others() {
    let dir = Workdir::with(&["f3c2f78/plain"]);
    fs::remove_file(dir.path("plain/node-1/clusterkit.redb")).unwrap();
    fs::remove_file(dir.path("plain/node-2/kv.redb")).unwrap();
    fs::remove_file(dir.path("plain/node-3/kv.redb")).unwrap();
    dir.refuses("--out out plain/node-1", "no directory has clusterkit.redb");
    dir.convert(PLAIN);
    assert_eq!(dir.state("node-1"), dir.state("node-2"));
    dir.has_records_of("plain", [2]);
}

#[test]
fn the_directories_of_nodes_that_have_left_are_skipped() {
    let dir = Workdir::with(&["f3c2f78/left"]);
    let warnings = dir.convert("left/node-1 left/node-2 left/node-3 left/node-4");
    for node in ["node-2", "node-4"] {
        assert!(
            warnings.contains(&format!("{node} is skipped")),
            "{warnings}"
        );
        assert!(!dir.path("out").join(node).exists());
    }
    dir.has_records_of("left", [1, 3]);
    // node-1 had begun to leave, too.
    let state = dir.state("node-1");
    let nodes = state
        .nodes()
        .map(|node| json!([node.id, node.status, node.drain]));
    let expected = json!([["node-1", "active", "no"], ["node-3", "active", "no"]]);
    assert_eq!(Value::from_iter(nodes), expected);
}

#[test]
fn the_files_of_the_application_are_copied() {
    let dir = Workdir::with(&["f3c2f78/embed"]);
    fs::create_dir(dir.path("embed/node-1/own")).unwrap();
    fs::write(dir.path("embed/node-1/own/kv.redb"), "mine").unwrap();
    dir.convert("embed/node-1");
    for file in ["own/kv.redb", "hooks.cursor"] {
        let read = |root| fs::read(dir.path(&format!("{root}/node-1/{file}"))).unwrap();
        assert_eq!(read("out"), read("embed"));
    }
    assert!(!dir.path("out/node-1/replica.log").exists());
    assert_eq!(dir.state("node-1").epoch().0, 2);
}

#[test]
fn a_running_node_is_refused() {
    let dir = Workdir::with(&["f3c2f78/plain"]);
    for name in ["clusterkit.lock", "kv.lock"] {
        let lock = File::open(dir.path("plain/node-2").join(name)).unwrap();
        lock.lock().unwrap();
        dir.refuses(&format!("--out out {PLAIN}"), "plain/node-2: it is in use");
        lock.unlock().unwrap();
    }
}

#[test]
fn directories_that_do_not_make_up_one_cluster_are_refused() {
    let dir = Workdir::with(&["f3c2f78/plain", "f3c2f78/embed", "65e241e/secured"]);
    let with = |other: &str| format!("--out out {PLAIN} {other}");
    dir.refuses(&with("embed/node-1"), "embed/node-1 belongs to cluster");
    dir.refuses(&with("secured/node-1"), "has format 2");
    dir.refuses(&with("./plain/node-1"), "is given twice");
    dir.refuses(&with("plain/node-4"), "cannot open data directory");
    dir.refuses(&with("embed"), "is not the data directory of a node");

    fs::create_dir(dir.path("copy")).unwrap();
    let copy = |from: &str, to: &str| fs::copy(dir.path(from), dir.path(to)).unwrap();
    copy("plain/node-1/clusterkit.redb", "copy/clusterkit.redb");
    dir.refuses(&with("copy"), "both belong to `node-1`");
    copy("plain/node-2/kv.redb", "copy/kv.redb");
    dir.refuses(&with("copy"), "kv.redb in copy belongs to member");
}

#[test]
fn a_damaged_file_is_named() {
    for file in ["clusterkit.redb", "kv.redb"] {
        let dir = Workdir::with(&["f3c2f78/plain"]);
        fs::write(dir.path("plain/node-3").join(file), [7; 9_000]).unwrap();
        dir.refuses(
            &format!("--out out {PLAIN}"),
            &format!("plain/node-3: {file}"),
        );
    }
}

#[test]
fn the_result_never_replaces_or_enters_existing_data() {
    let dir = Workdir::with(&["f3c2f78/plain"]);
    dir.refuses(
        &format!("--out plain/node-1/new {PLAIN}"),
        "must be outside",
    );
    dir.convert(PLAIN);
    dir.refuses(&format!("--out out {PLAIN}"), "does not exist yet");
    dir.refuses("--out again out/node-1", "needs no conversion");
}

#[test]
fn a_killed_conversion_can_be_repeated() {
    let dir = Workdir::with(&["f3c2f78/lagging"]);
    let before = tree(&dir.path("lagging"));
    let mut command = dir.command(&format!("--out out {LAGGING}"));
    let mut converter = command.stdout(Stdio::null()).spawn().unwrap();
    let is_writing = || {
        let mut entries = fs::read_dir(&dir.0).unwrap().flatten();
        entries.any(|entry| entry.path().join("result/node-2").exists())
    };
    while !is_writing() && converter.try_wait().unwrap().is_none() {
        std::thread::yield_now();
    }
    converter.kill().unwrap();
    converter.wait().unwrap();
    assert!(tree(&dir.path("lagging")) == before);
    // On a loaded machine the signal may come too late. Then the result is complete.
    if !dir.path("out").exists() {
        dir.convert(LAGGING);
    }
    dir.has_records_of("lagging", 1..=7);
}
