//! `clusterkit run`, and the failover after `kill -9` with and without it.
//!
//! The lease outlasts every test, so a failover that completes has not waited for it. The victim is
//! this same test program in another process; it sets its data directory in code.

#[path = "../../../tests/child_process.rs"]
mod child_process;
#[path = "../../../tests/etcd_server.rs"]
mod etcd_server;
#[path = "../../../tests/wait.rs"]
mod wait;

use std::io::{BufRead, BufReader, Lines, Read as _};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use clusterkit::admin::{Grant, Token};
use clusterkit::etcd::Etcd;
use clusterkit::hooks::ClusterEvent;
use clusterkit::options::Profile;
use clusterkit::testing::ReservedPort;
use clusterkit::{ClusterKit, Options};
use clusterkit_client::http::{HttpClient, HttpRequest};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;

use crate::dev::program;
use child_process::ChildProcess;
use etcd_server::EtcdServer;

use wait::wait_until;

const LEASE: Duration = Duration::from_mins(10);
const LIMIT: Duration = Duration::from_secs(60);

/// The variable that makes this program the victim, with its [`Setup`].
const VICTIM: &str = "RUN_TEST_VICTIM";

/// What the nodes of a cluster share.
#[derive(Clone, Serialize, Deserialize)]
struct Setup {
    directory: PathBuf,
    /// The first node bootstraps the cluster, and leads it.
    addresses: Vec<String>,
    victim: usize,
    token: Option<String>,
    etcd: Option<String>,
    /// The shell script that starts a supervised victim, as `"$@"`.
    script: Option<String>,
}

impl Setup {
    fn data_dir(&self, node: usize) -> PathBuf {
        self.directory.join(format!("node {node}"))
    }

    async fn start(&self, node: usize) -> ClusterKit {
        let mut options = Options::new(format!("node-{node}"), &self.addresses[node])
            .data_dir(self.data_dir(node))
            .partitions(8)
            .profile(Profile::Wan)
            .lease_for_tests(LEASE);
        if let Some(token) = &self.token {
            options = options.token(token);
        }
        if let Some(etcd) = &self.etcd {
            options = options
                .cluster_name("run")
                .control_plane(Etcd::new(etcd.clone()));
        } else if node > 0 {
            options = options.join(&self.addresses[0]).bootstrap(false);
        }
        ClusterKit::start(options).await.unwrap()
    }

    /// Starts the victim, under `clusterkit run` if `is_supervised`. The victim exits when its
    /// standard input closes.
    fn spawn_victim(&self, is_supervised: bool) -> ChildProcess {
        let this = std::env::current_exe().unwrap();
        let mut command = Command::new(&this);
        if is_supervised {
            command = Command::new(program());
            command.args(["run", "--"]);
            command.args(
                self.script
                    .iter()
                    .flat_map(|script| ["sh", "-c", script, "sh"]),
            );
            command.arg(this);
        }
        command
            .args(["--exact", "run::a_supervised_follower_fails_over_at_once"])
            .env(VICTIM, serde_json::to_string(self).unwrap())
            .stdin(Stdio::piped());
        ChildProcess::spawn_logged(&mut command, &self.directory.join("log"))
    }

    fn read(&self, name: impl AsRef<Path>) -> String {
        std::fs::read_to_string(self.directory.join(name)).unwrap_or_default()
    }

    /// Returns the file that the victim's process creates when it first has an ownership token.
    fn token_file(&self, pid: u32) -> PathBuf {
        self.directory.join(format!("token of {pid}"))
    }

    fn record(&self, node: usize) -> Value {
        let text = self.read(self.data_dir(node).join("clusterkit.process"));
        serde_json::from_str(&text).unwrap_or_default()
    }
}

/// Three nodes: two in this process, and the victim.
struct Cluster {
    setup: Setup,
    survivors: Vec<ClusterKit>,
    victim: ChildProcess,
    _homes: (TempDir, [ReservedPort; 3]),
}

impl Cluster {
    async fn start(is_supervised: bool, change: impl FnOnce(&mut Setup)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let ports = [(); 3].map(|()| ReservedPort::any());
        let mut setup = Setup {
            directory: directory.path().to_owned(),
            addresses: ports.iter().map(ReservedPort::address).collect(),
            victim: 2,
            token: None,
            etcd: None,
            script: None,
        };
        change(&mut setup);
        let mut survivors = Vec::new();
        let mut victim = None;
        for node in 0..3 {
            if node == setup.victim {
                victim = Some(setup.spawn_victim(is_supervised));
            } else {
                survivors.push(setup.start(node).await);
            }
        }
        let has_peers = || setup.record(setup.victim)["peers"].get(1).is_some();
        wait_until("the victim has recorded its peers", has_peers).await;
        let is_found = || !is_supervised || setup.read("log").contains("supervising the node in");
        wait_until("the supervisor has found the data directory", is_found).await;
        let cluster = Self {
            setup,
            survivors,
            victim: victim.unwrap(),
            _homes: (directory, ports),
        };
        let is_balanced = |node: &ClusterKit| {
            let topology = node.topology();
            let voters = node.metrics().log.voters.len();
            let mut partitions = topology.partitions();
            partitions.all(|partition| topology.in_sync(partition).count() == 3)
                && !cluster.partitions_of_victim().is_empty()
                && (voters == 3 || cluster.setup.etcd.is_some())
        };
        let is_formed = || cluster.survivors.iter().all(is_balanced);
        wait_until("the victim is a primary, and all nodes vote", is_formed).await;
        cluster.survivors[0].wait_settled(LIMIT).await.unwrap();
        cluster
    }

    fn partitions_of_victim(&self) -> Vec<clusterkit::id::PartitionId> {
        let topology = self.survivors[0].topology();
        let id = format!("node-{}", self.setup.victim);
        let is_victim = |node: &clusterkit::cluster::Node| node.id.as_str() == id;
        let all = topology.partitions();
        all.filter(|partition| topology.primary(*partition).is_some_and(is_victim))
            .collect()
    }

    /// Kills the victim, calls `then`, and waits for the event that promotes a survivor. Returns
    /// the victim's partitions.
    async fn fails_over(
        &mut self,
        then: impl FnOnce(&mut Self),
    ) -> Vec<clusterkit::id::PartitionId> {
        let partitions = self.partitions_of_victim();
        let mut events = self.survivors[0].events();
        let victim = format!("node-{}", self.setup.victim);
        let pid = self.setup.read("pid").parse().unwrap();
        kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
        then(self);
        let promoted = async {
            loop {
                if let ClusterEvent::PartitionChanged(change) = events.next().await.unwrap()
                    && partitions.contains(&change.partition)
                    && (change.new_primary.iter()).any(|primary| primary.id.as_str() != victim)
                {
                    break;
                }
            }
        };
        let promoted = tokio::time::timeout(LIMIT, promoted).await;
        assert!(promoted.is_ok(), "no survivor was promoted in {LIMIT:?}");
        partitions
    }

    async fn fails_over_by_its_supervisor(mut self) {
        let partitions = self.fails_over(|_| ()).await;
        // The victim stays down, so this state lasts.
        let owns = |node: &ClusterKit| {
            partitions
                .iter()
                .any(|partition| node.ownership(*partition).is_ok())
        };
        wait_until("a survivor has a token", || self.survivors.iter().any(owns)).await;
        assert_eq!(self.victim.wait().unwrap().code(), Some(128 + 9));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_supervised_follower_fails_over_at_once() {
    if let Ok(setup) = std::env::var(VICTIM) {
        let setup: Setup = serde_json::from_str(&setup).unwrap();
        std::fs::write(setup.directory.join("pid"), std::process::id().to_string()).unwrap();
        let node = setup.start(setup.victim).await;
        let has_token =
            || (node.topology().partitions()).any(|partition| node.ownership(partition).is_ok());
        wait_until("the victim has a token", has_token).await;
        std::fs::write(setup.token_file(std::process::id()), "").unwrap();
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        return;
    }
    let cluster = Cluster::start(true, |_| ()).await;
    cluster.fails_over_by_its_supervisor().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_supervised_leader_fails_over_after_the_election() {
    let cluster = Cluster::start(true, |setup| setup.victim = 0).await;
    cluster.fails_over_by_its_supervisor().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_fails_over_at_once_although_its_script_goes_on() {
    let script = Some(String::from(r#""$@"; read line"#));
    let mut cluster = Cluster::start(true, |setup| setup.script = script).await;
    cluster.fails_over(|_| ()).await;
    assert_eq!(cluster.victim.try_wait().unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_ends_the_lease_of_its_predecessor() {
    let mut cluster = Cluster::start(false, |_| ()).await;
    let restart = |cluster: &mut Cluster| {
        cluster.victim.wait().unwrap();
        cluster.victim = cluster.setup.spawn_victim(false);
    };
    cluster.fails_over(restart).await;
    // The survivors keep the partitions only for a moment. No token is issued while the old lease
    // may be valid.
    let recorded = cluster.setup.token_file(cluster.victim.id());
    wait_until("the new process has had a token", || recorded.exists()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_secured_cluster_takes_only_the_notice_that_the_node_has_signed() {
    let token = Token::generate(Grant::Join).unwrap().to_string();
    let cluster = Cluster::start(true, |setup| setup.token = Some(token)).await;
    let setup = &cluster.setup;
    wait_until("node-1 has a record", || !setup.record(1).is_null()).await;
    let real = &setup.record(2)["notice"];
    let other = &setup.record(1)["notice"];
    let changed = |changes: &[(&str, &Value)]| {
        let mut notice = real.clone();
        for (field, value) in changes {
            notice[*field] = (*value).clone();
        }
        notice
    };
    let none = &Value::Array(Vec::new());
    for wrong in [
        changed(&[("key", none), ("signature", none)]),
        changed(&[("signature", &other["signature"])]),
        changed(&[("key", &other["key"]), ("signature", &other["signature"])]),
        changed(&[
            ("node", &other["node"]),
            ("incarnation", &other["incarnation"]),
        ]),
    ] {
        let request = HttpRequest::post("/peer/v1/death").json_body(&wrong);
        let response = HttpClient::default()
            .send(&setup.addresses[0], request)
            .await;
        assert_eq!(response.unwrap().status(), 409, "{wrong}");
    }
    cluster.fails_over_by_its_supervisor().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_copy_nor_a_locked_directory_proves_a_death() {
    let cluster = Cluster::start(false, |_| ()).await;
    let original = cluster.setup.data_dir(2);
    let copy = cluster.setup.data_dir(3);
    // The supervisor's only peer is this listener, which shows whether it sends a notice.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut record = cluster.setup.record(2);
    record["peers"] = vec![listener.local_addr().unwrap().to_string()].into();
    std::fs::create_dir(&copy).unwrap();
    std::fs::copy(
        original.join("clusterkit.lock"),
        copy.join("clusterkit.lock"),
    )
    .unwrap();
    let reports = |directory: &Path| {
        std::fs::write(directory.join("clusterkit.process"), record.to_string()).unwrap();
        let mut run = Command::new(program());
        let run = run.args(["run", "--", "true"]).env("DATA_DIR", directory);
        assert!(run.status().unwrap().success());
        listener.accept().is_ok()
    };
    assert!(!reports(&copy));
    assert!(!reports(&original));
    drop(cluster.victim);
    assert!(reports(&original));
}

mod etcd {
    use super::{Cluster, EtcdServer};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_supervised_follower_fails_over_at_once() {
        let server = EtcdServer::start(1, &[]).unwrap();
        let cluster = Cluster::start(true, |setup| setup.etcd = Some(server.endpoints())).await;
        cluster.fails_over_by_its_supervisor().await;
    }
}

/// `clusterkit run -- sh -c SCRIPT`, in a process group of its own, which no terminal signals.
struct Script {
    run: ChildProcess,
    lines: Lines<BufReader<ChildStdout>>,
    _directory: TempDir,
}

impl Script {
    /// `$NODE` is a script that opens a lock file as a node does. It prints its signals, and exits
    /// with 7 after SIGTERM.
    fn start(script: &str) -> Self {
        let node = "exec 8>clusterkit.lock; trap 'echo usr1' USR1; trap 'exit 7' TERM; echo \
                    ready; while [ -e clusterkit.lock ]; do sleep 0.05; done";
        let directory = tempfile::tempdir().unwrap();
        let mut run = Command::new(program());
        run.args(["run", "--", "sh", "-c", script])
            .env("NODE", node);
        run.current_dir(directory.path()).process_group(0);
        let mut run = ChildProcess::spawn(run.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let lines = BufReader::new(run.stdout.take().unwrap()).lines();
        Self {
            run,
            lines,
            _directory: directory,
        }
    }

    fn expect(&mut self, line: &str) {
        assert_eq!(self.lines.next().unwrap().unwrap(), line);
    }

    fn signal(&self, number: i32) {
        let kill = format!("kill -{number} {}", self.run.id());
        assert!(
            Command::new("sh")
                .args(["-c", &kill])
                .status()
                .unwrap()
                .success()
        );
    }
}

#[test]
fn all_signals_and_the_exit_code_pass_through() {
    use Signal::{SIGABRT, SIGCONT, SIGPIPE, SIGPWR, SIGTSTP, SIGURG, SIGUSR1, SIGXCPU};
    let named = [
        SIGUSR1, SIGABRT, SIGPIPE, SIGTSTP, SIGCONT, SIGURG, SIGXCPU, SIGPWR,
    ];
    let real_time = [37, 64];
    let numbers = [&named.map(|signal| signal as i32)[..], &real_time].concat();
    let traps: Vec<_> = numbers
        .iter()
        .map(|number| format!("trap 'echo {number}' {number}"))
        .collect();
    let idle = "echo ready; while kill -0 $PPID; do sleep 0.02; done";
    let mut script = Script::start(&format!("{}; {idle}", traps.join("; ")));
    script.expect("ready");
    for number in numbers {
        script.signal(number);
        script.expect(&number.to_string());
    }
    script.signal(40);
    assert_eq!(script.run.wait().unwrap().code(), Some(128 + 40));
}

#[test]
fn the_node_of_a_script_gets_the_signals_and_gives_the_exit_code() {
    for script in [
        r#"exec sh -c "$NODE""#,
        r#"sh -c "$NODE"; exit 1"#,
        r#"sh -c 'sh -c "$NODE"; exit 1'; exit 1"#,
        r#"sh -c "$NODE" & wait"#,
        r#"sh -c "$NODE" | cat"#,
    ] {
        let mut script = Script::start(script);
        script.expect("ready");
        script.signal(Signal::SIGUSR1 as i32);
        script.expect("usr1");
        assert_eq!(script.run.terminate().code(), Some(7));
    }
}

#[test]
fn a_node_that_its_script_leaves_behind_is_supervised() {
    // The node prints `orphan` when the supervisor has reaped the script.
    let node = r#"exec 8>clusterkit.lock; echo > started; while kill -0 $1 2>/dev/null; do sleep 0.02; done; echo orphan"#;
    let mut script = Script::start(&format!(
        r#"mkfifo started; sh -c '{node}; exec sh -c "$NODE"' sh $$ & read line < started; exit 1"#
    ));
    script.expect("orphan");
    script.expect("ready");
    assert_eq!(script.run.terminate().code(), Some(7));
}

#[test]
fn a_process_that_is_no_node_does_not_hold_up_the_exit() {
    // `cat` exits when the test closes its pipe.
    let mut script = Script::start("exec 3<&0; cat <&3 & exit 3");
    let _input = script.run.stdin.take();
    assert_eq!(script.run.wait().unwrap().code(), Some(3));
}

#[test]
fn a_program_that_cannot_start_is_named_and_has_the_exit_code_of_a_shell() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (name, code) in [
        ("/no/such/program", 127),
        (file.path().to_str().unwrap(), 126),
    ] {
        let output = Command::new(program())
            .args(["run", "--", name])
            .output()
            .unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code));
        assert!(errors.contains(&format!("cannot start {name}")), "{errors}");
    }
}

#[tokio::test]
async fn a_child_that_the_supervisor_did_not_start_is_reaped() {
    // After `exec`, the supervisor is the parent of the shell's background job, as an init process
    // is of an orphan.
    let script = r#"sleep 600 & echo $!; exec "$0" run -- sh -c 'echo ready; read line'"#;
    let mut shell = Command::new("sh");
    let shell = shell.args(["-c", script, program()]);
    let mut run = ChildProcess::spawn(shell.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut lines = BufReader::new(run.stdout.take().unwrap()).lines();
    let orphan = Pid::from_raw(lines.next().unwrap().unwrap().parse().unwrap());
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    kill(orphan, Signal::SIGKILL).unwrap();
    // Signalling a zombie still succeeds, so an error proves that the orphan was reaped.
    wait_until("the orphan is reaped", || kill(orphan, None).is_err()).await;
    assert_eq!(run.try_wait().unwrap(), None);
}
