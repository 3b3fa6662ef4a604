//! Tests of hooks whose process is killed while they run: each hook is called again, in order.
//!
//! The killed process runs this same test program. Its environment tells it to be the node.

#[path = "../../../tests/child_process.rs"]
pub(crate) mod child_process;

use std::fs::{self, OpenOptions};
use std::future::pending;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};

use clusterkit::{ClusterKit, Hooks};

use child_process::ChildProcess;

use crate::support::{Nodes, is_settled, options, wait_until};

/// Names the directory of the node. The node writes its notes to the file `notes` there.
const DIR: &str = "CLUSTERKIT_TEST_KILLED_DIR";
const SEED: &str = "CLUSTERKIT_TEST_KILLED_SEED";
/// Names the stage in which the hook for partition 0 never ends.
const HANGS_IN: &str = "CLUSTERKIT_TEST_KILLED_HANGS_IN";

/// Starts the node in a process of its own.
fn start_node(dir: &Path, seed: &str, hangs_in: &str) -> ChildProcess {
    let test = "killed::a_hook_interrupted_by_kill_9_is_delivered_again_and_in_order";
    let mut this = Command::new(std::env::current_exe().unwrap());
    this.args(["--exact", test, "--nocapture"])
        .env(DIR, dir)
        .env(SEED, seed)
        .env(HANGS_IN, hangs_in)
        .stdin(Stdio::piped());
    ChildProcess::spawn_logged(&mut this, &dir.join("log"))
}

/// Runs the node until the parent process has ended.
async fn run_node(dir: &Path) {
    let mut notes = OpenOptions::new();
    notes.append(true).create(true);
    let notes = notes.open(dir.join("notes")).unwrap();
    let hangs_in = std::env::var(HANGS_IN).unwrap();
    let note = move |line: String| (&notes).write_all(line.as_bytes());
    note(String::from("start\n")).unwrap();
    let note = std::sync::Arc::new(note);
    let hooks = Hooks::new().on_partition_change(move |change| {
        let note = std::sync::Arc::clone(&note);
        let stage = format!("{:?}", change.stage);
        let hangs = change.partition.0 == 0 && stage == hangs_in;
        async move {
            if change.local {
                let what = format!("{} {stage} {}", change.partition, change.stage_id);
                note(format!("begin {what}\n"))?;
                if hangs {
                    pending::<()>().await;
                }
                note(format!("end {what}\n"))?;
            }
            Ok(())
        }
    });
    let options = options("node-2", &dir.join("data"));
    let options = options
        .join(std::env::var(SEED).unwrap())
        .stateless()
        .hooks(hooks);
    let node = ClusterKit::start(options).await.unwrap();
    // This ends when the parent process does.
    let _ = io::stdin().read_to_end(&mut Vec::new());
    node.shutdown().await;
}

/// Returns the notes of the `run`th start of the node.
fn noted(dir: &Path, run: usize) -> Vec<String> {
    let notes = fs::read_to_string(dir.join("notes")).unwrap_or_default();
    let run = notes.split("start\n").nth(run).unwrap_or_default();
    run.lines().map(ToOwned::to_owned).collect()
}

/// Returns the first line noted in `run` that begins with `start`.
async fn first(dir: &Path, run: usize, start: &str) -> String {
    let found = || {
        noted(dir, run)
            .into_iter()
            .find(|line| line.starts_with(start))
    };
    wait_until(start, || found().is_some()).await;
    found().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hook_interrupted_by_kill_9_is_delivered_again_and_in_order() {
    if let Some(dir) = std::env::var_os(DIR) {
        return run_node(Path::new(&dir)).await;
    }
    let cluster = Nodes::form(1, 2).await;
    let one = &cluster.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();

    // The process is killed during a copy. The new process is asked for the copy again. As long as
    // the cluster does not know the new process, this may happen under the old stage.
    let process = start_node(dir, one.address(), "Syncing");
    first(dir, 1, "begin 0 Syncing").await;
    first(dir, 1, "end 1 Syncing").await;
    drop(process);
    let process = start_node(dir, one.address(), "Switched");
    first(dir, 2, "begin 0 Syncing").await;

    // The process is killed during another hook, after the cursor was saved. The hooks of the other
    // partition do not wait for that hook.
    let switched = first(dir, 2, "begin 0 Switched").await;
    first(dir, 2, "end 1 S").await;
    let cursor = dir.join("data").join("hooks.cursor");
    wait_until("the cursor is saved", || cursor.exists()).await;
    drop(process);
    let process = start_node(dir, one.address(), "");
    let ended = switched.replace("begin", "end");
    assert_eq!(first(dir, 3, &ended).await, ended, "the same stage");
    wait_until("node-2 holds everything", || is_settled(one, 2)).await;
    let lines = noted(dir, 3);
    let of_0: Vec<&String> = lines.iter().filter(|line| line.contains(" 0 ")).collect();
    assert!(of_0.contains(&&switched), "{lines:?}");
    let stage = |line: &String| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
    assert!(of_0.is_sorted_by_key(|line| stage(line)), "{lines:?}");
    // The calls do not overlap: each ends before the next one begins.
    for pair in of_0.windows(2).filter(|pair| pair[1].starts_with("end")) {
        assert_eq!(pair[0].replace("begin", "end"), *pair[1], "{lines:?}");
    }
    drop(process);
    cluster.stop().await;
}
