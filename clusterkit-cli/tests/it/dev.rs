//! Tests that run a local cluster with `clusterkit dev`, from its first line of output to its
//! shutdown.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use clusterkit::admin::{Grant, Token};
use serde_json::Value;

use crate::guide::check_sample;

/// How long to wait for a line of output. It is generous because other tests run in parallel.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) fn program() -> &'static str {
    env!("CARGO_BIN_EXE_clusterkit")
}

/// The example `name`. Cargo builds it with all targets, but not with the tests alone.
pub(crate) fn example(name: &str) -> PathBuf {
    let example = PathBuf::from(program())
        .with_file_name("examples")
        .join(name);
    if !example.exists() {
        let build = ["build", "-p", "clusterkit-cli", "--example", name];
        let built = Command::new(env!("CARGO")).args(build).status();
        assert!(built.unwrap().success());
    }
    example
}

/// Polls until `condition` holds. The condition must be a lasting one, because polling can miss a
/// transient state.
fn eventually(what: &str, condition: impl Fn() -> bool) {
    let polling = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        let first = ticks.tick().await;
        while !condition() {
            assert!(
                first.elapsed() < PATIENCE,
                "not within {PATIENCE:?}: {what}"
            );
            ticks.reset();
            ticks.tick().await;
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.unwrap().block_on(polling);
}

/// Waits until `status` shows three voters. A new cluster is healthy before that.
pub(crate) fn wait_for_voters(status: impl Fn() -> String) {
    eventually("three nodes vote", || status().contains("3 of 3 voters up"));
}

/// A running `clusterkit dev`. Dropping it stops its nodes.
pub(crate) struct Dev {
    child: Child,
    input: ChildStdin,
    lines: Receiver<String>,
    port: u16,
}

impl Dev {
    pub(crate) fn start(turn: u16, nodes: u16, more: &[&str], token: Option<&str>) -> Self {
        let service = example("service");
        Self::run_program(turn, nodes, more, token, &[service.to_str().unwrap()])
    }

    pub(crate) fn run_program(
        turn: u16,
        nodes: u16,
        more: &[&str],
        token: Option<&str>,
        program_args: &[&str],
    ) -> Self {
        // Each test has its own ports. The tests of other crates use the ports from 20000 on.
        let bases = (0..6).map(|step| 11_000 + turn * 600 + step * 100);
        let is_free = |base: &u16| {
            let mut ports = (1..=nodes + 1).flat_map(|node| [base + node, base + 50 + node]);
            ports.all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
        };
        let port = bases.into_iter().find(is_free).unwrap();
        let mut child = Command::new(program())
            .args([
                "dev",
                "--nodes",
                &nodes.to_string(),
                "--port",
                &port.to_string(),
            ])
            .args(more)
            .arg("--")
            .args(program_args)
            .envs(token.map(|token| ("TOKEN", token)))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        Self {
            child,
            input,
            lines,
            port,
        }
    }

    fn tell(&mut self, line: &str) {
        writeln!(self.input, "{line}").unwrap();
    }

    /// Returns the next line that contains `text`.
    pub(crate) fn hear(&self, text: &str) -> String {
        let mut heard = Vec::new();
        loop {
            match self.lines.recv_timeout(PATIENCE) {
                Ok(line) if line.contains(text) => return line,
                Ok(line) => heard.push(line),
                Err(error) => panic!("no line with `{text}` ({error}), only {heard:#?}"),
            }
        }
    }

    /// Returns the address of `node`.
    pub(crate) fn address(&self, node: u16) -> String {
        format!("127.0.0.1:{}", self.port + node)
    }

    /// Returns the directory of the nodes.
    pub(crate) fn directory(&self) -> PathBuf {
        std::env::temp_dir().join(format!("clusterkit-dev-{}-{}", self.port, self.child.id()))
    }

    /// Runs another command against the first two nodes.
    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let connect = [self.address(1), self.address(2)].join(",");
        let mut command = Command::new(program());
        command
            .args(args)
            .env("CLUSTERKIT_CONNECT", connect)
            .stdin(Stdio::null());
        command
    }

    /// Runs a command, and returns its standard output whatever its exit code.
    fn printed(&self, args: &[&str]) -> String {
        String::from_utf8(self.run(args).stdout).unwrap()
    }

    /// Waits until the cluster has nothing left to do. Waiting for `healthy` is not enough, because
    /// the cluster is also healthy between two steps of its work.
    fn wait_settled(&self) {
        eventually("the cluster is settled", || {
            let mut stream = TcpStream::connect(self.address(1)).unwrap();
            let request = b"GET /v1/settled HTTP/1.0\r\n\r\n";
            stream.write_all(request).unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            response.contains(r#""settled":true"#)
        });
    }

    /// Returns whether a completion offers `node-2`. It retries, because a completion has a short
    /// timeout that a busy machine may exceed.
    fn completes_node_2(&self, token: Option<&Path>) -> bool {
        (0..50).any(|_| self.completed(token).contains("node-2"))
    }

    /// Returns what a shell offers after `clusterkit drain `.
    fn completed(&self, token: Option<&Path>) -> String {
        let mut shell = Command::new(program());
        shell
            .args(["--", "clusterkit", "drain", ""])
            .envs([("COMPLETE", "bash"), ("_CLAP_COMPLETE_INDEX", "2")])
            .envs([("_CLAP_IFS", "\n"), ("_CLAP_COMPLETE_COMP_TYPE", "9")])
            .env("CLUSTERKIT_CONNECT", self.address(1));
        if let Some(token) = token {
            shell.env("CLUSTERKIT_CLI_TOKEN_FILE", token);
        }
        let offered = shell.output().unwrap();
        String::from_utf8(offered.stdout).unwrap()
    }

    /// Runs a command, asserts that its exit code is `code`, and returns what it printed.
    pub(crate) fn ask(&self, code: i32, args: &[&str]) -> String {
        let output = self.run(args);
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        let out = text(&output.stdout);
        let errors = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {out}{errors}");
        format!("{out}{errors}")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = writeln!(self.input, "q");
        let _ = self.child.wait();
    }
}

#[test]
fn a_local_cluster_starts_loses_a_node_and_gets_it_back() {
    let mut dev = Dev::start(0, 3, &["--zones", "a,b"], None);
    let told =
        ["node-1", "node-2", "node-3", "healthy", "after", "/ui/"].map(|text| dev.hear(text));
    let keys = "k 2: kill node-2   t 2: stop it   s 2: start it   d 2: drain it   a: add a node   \
                l 2: its log   q: quit";
    check_sample("node-1  http", &format!("{}\n{keys}", told.join("\n")));

    wait_for_voters(|| dev.printed(&["status"]));
    dev.tell("k 2");
    dev.hear("node-2 is killed");
    dev.hear("node-2 is down");
    // `dev` may have asked another node, which has applied the failover sooner.
    let is_degraded = || dev.printed(&["status"]).contains("degraded since");
    eventually("the status is degraded", is_degraded);
    let status = dev.ask(10, &["status"]);
    assert!(status.contains("may fail"), "{status}");
    dev.tell("s 2");
    dev.hear("healthy");
    dev.tell("a");
    dev.hear("node-4");
    let has_joined = || {
        dev.printed(&["events", "--type", "node_joined"])
            .contains("node-4")
    };
    eventually("an event says that node-4 has joined", has_joined);
    dev.wait_settled();
    assert_eq!(dev.ask(0, &["nodes"]).lines().count(), 5);

    // A signal stops `dev` while it waits for input.
    let kill = format!("kill {}", dev.child.id());
    let sent = Command::new("sh").args(["-c", &kill]).status();
    assert!(sent.unwrap().success());
    dev.hear("stopping");
    assert!(dev.child.wait().unwrap().success());
    let left = std::env::temp_dir().join(format!("clusterkit-dev-{}-{}", dev.port, dev.child.id()));
    assert!(!left.exists(), "the data is deleted");
}

#[test]
fn the_traceback_of_a_running_application_is_shown_as_escaped_text() {
    let script =
        r"printf 'Traceback (most recent call last):\nKeyError: \033[2J\n' >&2; exec sleep 600";
    let mut dev = Dev::run_program(9, 1, &[], None, &["sh", "-c", script]);
    dev.hear("node-1 | Traceback");
    assert_eq!(dev.hear("KeyError"), r"node-1 | KeyError: \u{1b}[2J");
    dev.tell("l 1");
    assert_eq!(dev.hear("KeyError"), r"  KeyError: \u{1b}[2J");
}

#[test]
fn commands_look_at_a_cluster_and_change_it() {
    let dev = Dev::start(1, 3, &[], None);
    dev.hear("healthy");
    wait_for_voters(|| dev.printed(&["status"]));
    dev.wait_settled();

    // The read-only commands.
    let located = dev.ask(0, &["locate", "user:14"]);
    assert!(
        located.contains("is in partition") && located.contains("primary"),
        "{located}"
    );
    let json: Value =
        serde_json::from_str(&dev.ask(0, &["locate", "user:14", "--format", "json"])).unwrap();
    assert_eq!(json["holders"][0]["role"], "primary");
    assert!(
        dev.ask(0, &["partitions", "--short"])
            .contains("No matching partitions")
    );
    assert!(
        dev.ask(0, &["partitions", "--node", "node-1"])
            .contains("3 of 3")
    );
    assert!(
        dev.ask(1, &["partitions", "--node", "node-9"])
            .contains("no member is called")
    );
    assert!(
        dev.ask(0, &["explain", "--node", "node-1"])
            .contains("its share is")
    );
    assert!(
        dev.ask(0, &["events", "--type", "node_joined"])
            .contains("node-1 formed the cluster")
            || dev.ask(0, &["events"]).contains("formed the cluster")
    );
    assert!(dev.ask(0, &["may-stop", "node-2"]).contains("yes"));
    assert!(
        dev.ask(10, &["may-stop", "node-1", "node-2"])
            .contains("no:")
    );
    dev.ask(0, &["may-stop", "node-2", "--wait"]);
    let both = ["may-stop", "node-1", "node-2", "--wait", "--timeout", "1s"];
    assert!(dev.ask(11, &both).contains("timed out after"));

    let script = dev.ask(0, &["completions", "bash"]);
    assert!(script.contains("COMPLETE"), "{script}");
    assert!(dev.completes_node_2(None));

    let mut watching = Command::new(program());
    let watching = watching.args(["watch", "--connect", &dev.address(1)]);
    let mut watching = watching.stdout(Stdio::piped()).spawn().unwrap();
    let mut seen = String::new();
    let mut lines = BufReader::new(watching.stdout.take().unwrap());
    lines.read_line(&mut seen).unwrap();
    watching.kill().unwrap();
    watching.wait().unwrap();
    check_sample("$ clusterkit watch", &seen);

    // Custom data, with a revision that has changed.
    dev.ask(0, &["data", "set", "limits", "100", "--if-revision", "0"]);
    assert!(
        dev.ask(4, &["data", "set", "limits", "200", "--if-revision", "0"])
            .contains("precondition_failed")
    );
    assert_eq!(dev.run(&["data", "get", "limits"]).stdout, b"100");
    assert!(dev.ask(0, &["data", "list"]).contains("limits"));
    dev.ask(0, &["data", "delete", "limits"]);
    dev.ask(1, &["data", "get", "limits"]);

    // A preview changes nothing, and a change that moves much data needs confirmation.
    let preview = dev.ask(0, &["handover", "node-1", "--dry-run"]);
    assert!(preview.contains("change their primary"), "{preview}");
    let row = |text: &str| {
        text.lines()
            .find(|line| line.starts_with("node-1"))
            .map(String::from)
    };
    let has_primaries = |row: &str| !row.split_whitespace().any(|cell| cell == "0");
    let before = row(&dev.ask(0, &["nodes"])).unwrap();
    assert!(has_primaries(&before), "{before}");
    dev.ask(0, &["handover", "node-1", "--wait"]);
    dev.ask(0, &["handover", "node-1", "--back"]);
    let is_back = || row(&dev.printed(&["nodes"])).is_some_and(|line| has_primaries(&line));
    eventually("node-1 is primary again", is_back);
    dev.wait_settled();
    let asked = dev.ask(2, &["drain", "node-3"]);
    assert!(asked.contains("pass --yes"), "{asked}");
    assert!(
        asked.contains("fewer replicas than the replication factor"),
        "{asked}"
    );

    // A plan is carried out as it was shown, or not at all.
    dev.ask(0, &["status", "--wait", "healthy"]);
    let plan = dev.ask(0, &["plan", "--format", "json"]);
    let plan: Value = serde_json::from_str(&plan).unwrap();
    let id = plan["id"].as_str().unwrap();
    let applied = dev.ask(0, &["apply", id, "--wait"]);
    assert_eq!(applied.trim_end(), "Nothing had to move.");

    dev.ask(0, &["set", "node-3", "--weight", "2"]);
    let refused = dev.ask(4, &["apply", id]);
    assert!(refused.contains("the topology has changed"), "{refused}");
    check_sample("$ clusterkit apply", &refused);
    dev.ask(0, &["pause", "balance", "--reason", "peak hours"]);
    let held = dev.ask(0, &["plan"]);
    assert!(held.contains("clusterkit resume balance"), "{held}");
    assert!(dev.ask(0, &["pauses"]).contains("peak hours"));
    dev.ask(0, &["resume", "balance"]);

    // A wait that times out reports the remaining work.
    dev.ask(0, &["pause", "drain"]);
    let drain = ["drain", "node-3", "--yes", "--wait"];
    let waits = dev.ask(11, &[&drain[..], &["--timeout", "1s"]].concat());
    assert!(waits.contains("left on node-3"), "{waits}");
    let held = dev.ask(0, &["pause", "drain", "--reason", "still"]);
    assert!(held.contains("It holds back: "), "{held}");
    let cancelled = dev.ask(0, &["operations", "cancel", "drain-node-3"]);
    check_sample("$ clusterkit operations cancel", &cancelled);
    dev.ask(0, &["resume", "drain"]);
    assert!(dev.ask(0, &drain).contains("node-3 is empty"));
    let back = dev.ask(0, &["drain", "node-3", "--cancel", "--dry-run"]);
    assert!(back.contains("replicas to copy"), "{back}");
    dev.ask(0, &["drain", "node-3", "--cancel"]);
    assert!(
        dev.ask(3, &["status", "--connect", "127.0.0.1:1"])
            .contains("--connect")
    );
}

#[test]
fn only_one_of_three_nodes_can_reserve_its_stop() {
    let dev = Dev::start(7, 3, &[], None);
    dev.hear("healthy");
    wait_for_voters(|| dev.printed(&["status"]));
    let reserved = dev.ask(0, &["may-stop", "node-2", "--reserve", "3m", "--wait"]);
    assert!(reserved.contains("is reserved"), "{reserved}");
    let refused = dev.ask(10, &["may-stop", "node-3", "--reserve", "3m"]);
    assert!(refused.contains("1 of 3 voters would be left"), "{refused}");
    dev.ask(10, &["may-stop", "node-3"]);
}

#[test]
fn the_wait_for_a_move_fails_if_its_receiver_is_dead() {
    let mut dev = Dev::start(8, 4, &[], None);
    dev.hear("healthy");
    dev.wait_settled();
    let to_fourth = |dev: &Dev, partition: u32, option| {
        let partition = partition.to_string();
        dev.run(&[
            "move", &partition, "--from", "node-1", "--to", "node-4", option,
        ])
    };
    let movable = |dev: &Dev| {
        (0..64).find(|partition| to_fourth(dev, *partition, "--dry-run").status.success())
    };
    let moved = to_fourth(&dev, movable(&dev).unwrap(), "--wait");
    assert!(moved.status.success(), "{moved:?}");
    check_sample("$ clusterkit move", str::from_utf8(&moved.stdout).unwrap());
    let refused = dev.ask(1, &["verify"]);
    assert!(
        refused.contains("does not use clusterkit-replica"),
        "{refused}"
    );
    dev.wait_settled();
    let second = movable(&dev);
    dev.tell("k 4");
    dev.hear("node-4 is killed");
    let failed = to_fourth(&dev, second.unwrap(), "--wait");
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");
}

/// A shell ends before the program that it has started. `dev` still waits for the program.
#[test]
fn the_program_of_a_script_ends_with_it() {
    let script = tempfile::NamedTempFile::new().unwrap();
    let text = format!("{}\n: the shell stays\n", example("service").display());
    std::fs::write(script.path(), text).unwrap();
    let program = ["sh", script.path().to_str().unwrap()];
    let mut dev = Dev::run_program(5, 1, &[], None, &program);
    dev.hear("healthy");
    dev.tell("t 1");
    dev.hear("node-1 has stopped");
    let port = TcpListener::bind(dev.address(1));
    assert!(port.is_ok(), "the program still runs: {port:?}");
}

#[test]
fn the_last_node_goes_on_without_a_lost_majority() {
    let mut dev = Dev::start(4, 3, &[], None);
    dev.hear("healthy");
    wait_for_voters(|| dev.printed(&["status"]));
    assert!(dev.ask(0, &["ready", "--wait"]).contains("ready"));
    let refused = dev.ask(1, &["recover", "node-3", "--yes"]);
    assert!(refused.contains("the cluster has a quorum"), "{refused}");
    let kill = |dev: &mut Dev| {
        for node in ["2", "3"] {
            dev.tell(&format!("k {node}"));
            dev.hear(&format!("node-{node} is killed"));
        }
    };
    kill(&mut dev);
    let survivor = dev.address(1);
    let ask = |code, args: &[&str]| dev.ask(code, &[args, &["--connect", &survivor]].concat());
    ask(0, &["status", "--wait", "unavailable", "--timeout", "60s"]);
    let recover = ["recover", "node-2", "node-3"];
    let loss = ask(0, &[&recover[..], &["--dry-run"]].concat());
    let complete = "without node-2, node-3, every partition has an in-sync replica";
    assert!(loss.contains(complete), "{loss}");
    assert!(
        ask(0, &[&recover[..], &["--yes"]].concat()).contains("The process of node-1 still runs")
    );

    // The lost nodes return after all, so the recovery order is dropped.
    let healthy = ["status", "--wait", "healthy", "--timeout", "60s"];
    dev.tell("s 2");
    dev.tell("s 3");
    dev.ask(0, &healthy);
    let log = dev.directory().join("node-1.log");
    let is_dropped = || {
        std::fs::read_to_string(&log)
            .unwrap()
            .contains("is dropped")
    };
    eventually("the order is dropped", is_dropped);

    kill(&mut dev);
    let ask = |code, args: &[&str]| dev.ask(code, &[args, &["--connect", &survivor]].concat());
    ask(0, &["status", "--wait", "unavailable", "--timeout", "60s"]);
    ask(0, &[&recover[..], &["--yes"]].concat());
    dev.tell("t 1");
    dev.hear("node-1 has stopped");
    dev.tell("s 1");
    let ask = |code, args: &[&str]| dev.ask(code, &[args, &["--connect", &survivor]].concat());
    // One disk alone acknowledges writes now, until the operator accepts that.
    let status = ask(0, &["status", "--wait", "degraded", "--timeout", "60s"]);
    assert!(status.contains("node-2, node-3 have failed"), "{status}");
    ask(0, &["config", "replication_factor=1", "min_in_sync=1"]);
    ask(0, &healthy);
    let nodes = ask(0, &["nodes"]);
    assert!(!nodes.contains("node-2"), "{nodes}");
}

/// Three of five nodes are destroyed, and with them all replicas of some partitions.
#[test]
fn an_operator_learns_what_is_lost_with_a_majority() {
    let mut dev = Dev::start(3, 5, &[], None);
    dev.hear("healthy");
    dev.ask(0, &["status", "--wait", "healthy", "--for", "1s"]);
    dev.wait_settled();
    // For each partition, all nodes that have it.
    let holders: Vec<Vec<String>> = dev
        .ask(0, &["partitions"])
        .lines()
        .skip(1)
        .map(|line| {
            let words = line
                .split([' ', ','])
                .filter(|word| word.starts_with("node-"));
            words.map(String::from).collect()
        })
        .collect();
    let destroyed = ["node-2", "node-3", "node-4"];
    let is_gone = |of: &[String]| of.iter().all(|node| destroyed.contains(&node.as_str()));
    let ids: Vec<usize> = (0..holders.len())
        .filter(|id| is_gone(&holders[*id]))
        .collect();
    let gone = ids.len();
    assert!(gone > 0 && gone < holders.len(), "{holders:?}");
    for node in 2..=4 {
        dev.tell(&format!("k {node}"));
        dev.hear(&format!("node-{node} is killed"));
        std::fs::remove_dir_all(dev.directory().join(format!("node-{node}"))).unwrap();
    }
    let survivor = dev.address(1);
    let ask = |code, args: &[&str]| dev.ask(code, &[args, &["--connect", &survivor]].concat());
    ask(0, &["status", "--wait", "unavailable", "--timeout", "60s"]);
    let recover = [&["recover"], &destroyed[..]].concat();
    let loss = ask(0, &[&recover[..], &["--dry-run"]].concat());
    let list: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let told = format!("{gone} partitions with no replica ({})", list.join(", "));
    assert!(loss.contains(&told), "{told}: {loss}");
    let ordered = ask(0, &[&recover[..], &["--yes"]].concat());
    let (result, warning) = ordered.split_once('\n').unwrap();
    check_sample("$ clusterkit recover", &format!("{warning}{result}"));
    dev.tell("t 1");
    dev.hear("node-1 has stopped");
    dev.tell("s 1");
    let ask = |code, args: &[&str]| dev.ask(code, &[args, &["--connect", &survivor]].concat());
    ask(0, &["status", "--wait", "degraded", "--timeout", "60s"]);
    ask(0, &["config", "replication_factor=2"]);
    ask(0, &["status", "--wait", "healthy", "--timeout", "60s"]);
    let nodes = ask(0, &["nodes"]);
    assert!(
        nodes.contains("node-5") && !nodes.contains("node-2"),
        "{nodes}"
    );
    assert!(ask(0, &["partitions", "--short"]).contains("No matching partitions"));
    // A single event reports all lost partitions.
    let event = ask(
        0,
        &["events", "--type", "partition_lost", "--format", "json"],
    );
    let event: Value = serde_json::from_str(&event).expect(&event);
    let lost = event["lost"].as_array().unwrap().iter();
    let lost: Vec<String> = lost.map(|entry| entry["partition"].to_string()).collect();
    assert_eq!(lost, list);
}

#[test]
fn an_operator_makes_and_revokes_tokens_of_a_secured_cluster() {
    let shared = Token::generate(Grant::Join).unwrap().to_string();
    let dev = Dev::start(2, 2, &[], Some(&shared));
    dev.hear("healthy");
    let stranger = dev.ask(1, &["nodes"]);
    assert!(stranger.contains("--token-file"), "{stranger}");

    let directory = dev.directory();
    let operator = directory.join("node-1/operator");
    let connect = dev.address(1);
    let with = |file: &Path, more: &[&str]| {
        let common = [
            "--connect",
            &connect,
            "--token-file",
            file.to_str().unwrap(),
        ];
        [more, &common[..]].concat().join(" ")
    };
    let run = |code: i32, file: &Path, more: &[&str]| {
        let line = with(file, more);
        dev.ask(code, &line.split(' ').collect::<Vec<_>>())
    };
    let made = run(
        0,
        &operator,
        &["token", "create", "--role", "read", "--name", "grafana"],
    );
    run(0, &operator, &["token", "create", "--role", "read"]);
    assert!(run(0, &operator, &["token", "list"]).contains("read-20"));
    let reader = directory.join("reader");
    std::fs::write(&reader, made).unwrap();
    assert!(run(0, &reader, &["nodes"]).contains("node-2"));
    assert!(dev.completes_node_2(Some(&reader)));
    assert!(!dev.completed(None).contains("node-2"));
    assert!(run(1, &reader, &["pause", "balance"]).contains("forbidden"));
    run(0, &operator, &["token", "revoke", "grafana"]);
    assert!(run(0, &operator, &["token", "list"]).contains("revoked"));
    run(1, &reader, &["nodes"]);
}

#[test]
fn the_nodes_end_when_dev_is_killed() {
    let script = format!("{}; : the shell stays", example("service").display());
    let mut dev = Dev::run_program(11, 1, &[], None, &["sh", "-c", &script]);
    dev.hear("healthy");
    dev.child.kill().unwrap();
    eventually("the port is free", || {
        TcpListener::bind(dev.address(1)).is_ok()
    });
    std::fs::remove_dir_all(dev.directory()).unwrap();
}
