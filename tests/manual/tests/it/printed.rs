//! Runs the documentation as it is printed: every Rust program, which `build.rs` extracts from the
//! pages, and the commands with which the README and two pages of the guide run a cluster.
//!
//! Each program is a process in a directory of its own, on the ports that it names. It runs in a
//! network namespace if this machine allows one, otherwise on the loopback of the machine.

use std::env;
use std::fs::Permissions;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use tempfile::TempDir;

use crate::child_process::{ChildProcess, built};

/// A program of the documentation: its page and line, its kind, and the function that runs it.
type Program = (&'static str, usize, Kind, fn() -> ExitCode);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Runs nodes, and ends.
    Node,
    /// Runs until it gets a signal.
    Service,
    /// Needs a running cluster.
    Client,
}

include!(concat!(env!("OUT_DIR"), "/printed.rs"));

const README: &str = include_str!("../../../../README.md");
const START: &str = include_str!("../../../../docs/tutorials/start.md");
const CALLS: &str = include_str!("../../../../docs/guides/replica/typed-calls.md");
/// The command that the README's `cargo xtask dev` runs after its build. The step `examples` of
/// `cargo xtask test` runs `cargo xtask dev` itself.
const DEV: &str = "target/debug/clusterkit dev -- target/debug/kv";
/// The address of the node of a service.
const NODE: &str = "127.0.0.1:8080";
/// A curl command that retries until the node runs.
const CURL: &str = "curl --silent --fail --retry 30 --retry-delay 1 --retry-connrefused";
const TEST: &str = "printed::the_documentation_runs_as_printed";
/// Names the program that this process runs.
const PROGRAM: &str = "CLUSTERKIT_TEST_PROGRAM";
/// Set when this process has a network of its own.
const ISOLATED: &str = "CLUSTERKIT_TEST_ISOLATED";

/// This test starts itself again: once in a network of its own, and there for each of the programs.
#[test]
fn the_documentation_runs_as_printed() {
    if let Ok(number) = env::var(PROGRAM) {
        let (.., run) = PROGRAMS[number.parse::<usize>().unwrap()];
        assert_eq!(run(), ExitCode::SUCCESS);
    } else if env::var_os(ISOLATED).is_some() || !may_isolate() {
        run_programs(|kind| kind != Kind::Client);
        run_cluster();
        // These two checks pair the current pages with their programs, so they are skipped for a
        // released manual.
        if option_env!("RELEASED_MANUAL").is_none() {
            run_first_program();
            run_notes();
        }
    } else {
        let isolated = isolate("exec \"$0\" \"$@\"")
            .arg(env::current_exe().unwrap())
            .args(["--exact", TEST, "--nocapture"])
            .env(ISOLATED, "1")
            .status();
        assert!(isolated.unwrap().success(), "see the failure above");
    }
}

/// Returns a command that runs `script` in a network namespace with only a loopback interface. All
/// processes of the script end with the command.
fn isolate(script: &str) -> Command {
    let mut command = Command::new("unshare");
    let namespaces = ["--user", "--map-root-user", "--net", "--pid", "--fork"];
    command.args(namespaces).args(["--kill-child", "sh", "-c"]);
    command.arg(format!("ip link set lo up && {script}"));
    command
}

fn may_isolate() -> bool {
    let tried = isolate("true").stderr(Stdio::null()).status();
    tried.is_ok_and(|status| status.success())
}

/// Runs all programs of the kinds for which `is_due` returns true.
fn run_programs(is_due: impl Fn(Kind) -> bool) {
    let due = PROGRAMS.iter().enumerate();
    for (number, (page, line, kind, _)) in due.filter(|(_, program)| is_due(program.2)) {
        let dir = tempfile::tempdir().unwrap();
        // Users run a program more than once.
        for time in ["the first", "the second"] {
            let mut program = Command::new(env::current_exe().unwrap());
            program.args(["--exact", TEST, "--nocapture"]);
            program.env(PROGRAM, number.to_string());
            program.envs([("NODE_ID", "node-1"), ("HTTP_ADDR", NODE), ("PORT", "9000")]);
            let mut running = ChildProcess::spawn(program.current_dir(&dir));
            if *kind == Kind::Service {
                let ready = answer(&format!("{CURL} {NODE}/v1/ready"), dir.path());
                assert!(ready.contains("true"), "{page}:{line}: {ready}");
                running.terminate();
            }
            let ended = running.wait().unwrap();
            assert!(ended.success(), "{page}:{line} fails {time} time");
        }
    }
}

/// Returns the commands of the shell blocks of `page`, block by block.
fn shell_blocks(page: &str) -> Vec<Vec<String>> {
    let blocks = page.split("```sh\n").skip(1);
    let blocks = blocks.filter_map(|rest| rest.split("```").next());
    let commands = |block: &str| {
        block
            .replace("\\\n", " ")
            .lines()
            .map(str::to_owned)
            .collect()
    };
    blocks.map(commands).collect()
}

/// Runs the cluster of the README, sends its requests, and runs the programs that need a cluster.
fn run_cluster() {
    let dir = with_programs(&["clusterkit", "kv"]);
    let blocks = shell_blocks(README);
    let lines = || blocks.iter().flatten();
    assert_eq!(blocks[0], ["cargo xtask dev"]);
    let _cluster = Cluster::start(DEV, dir.path());
    let asks = |line: &&String| line.starts_with("curl ") || line.starts_with("target/");
    let answers: Vec<String> = lines()
        .filter(asks)
        .map(|command| answer(command, dir.path()))
        .collect();
    let expected = ["\"status\"", "\"Jane\"", "user:1 is in partition"];
    assert_eq!(answers.len(), expected.len());
    for (answer, expected) in answers.iter().zip(expected) {
        assert!(answer.contains(expected), "no {expected} in {answers:?}");
    }
    run_programs(|kind| kind == Kind::Client);
}

/// Runs the program of `docs/tutorials/start.md` as a cluster, and sends the requests that the page
/// shows.
fn run_first_program() {
    let shown_at = START
        .lines()
        .position(|line| line.starts_with("$ "))
        .unwrap();
    let is_before = |(page, line, ..): &Program| page.ends_with("start.md") && *line < shown_at;
    let number = PROGRAMS.iter().rposition(is_before).unwrap();
    let this = env::current_exe().unwrap();
    let script = format!(
        "#!/bin/sh\nexport {PROGRAM}={number}\nexec {} --exact {TEST} --nocapture\n",
        this.display()
    );
    let dir = with_programs(&["clusterkit"]);
    let program = dir.path().join("target/debug/my-service");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, Permissions::from_mode(0o700)).unwrap();
    let mut lines = START.lines().skip_while(|line| !line.starts_with("$ "));
    let cluster = lines.next().unwrap().trim_start_matches("$ ");
    let _cluster = Cluster::start(&format!("target/debug/{cluster}"), dir.path());
    let mut count = 0;
    while let Some(request) = lines.next().and_then(|line| line.strip_prefix("$ ")) {
        let expected = lines.next();
        assert_eq!(Some(answer(request, dir.path()).trim_end()), expected);
        count += 1;
    }
    assert_eq!(count, 2);
}

/// Starts the nodes of `docs/guides/replica/typed-calls.md`, each in a shell of its own, and sends
/// the requests that follow there.
fn run_notes() {
    let dir = with_programs(&["examples/notes"]);
    let blocks = shell_blocks(CALLS);
    let (shared, nodes) = blocks[0].split_first().unwrap();
    let mut running = Vec::new();
    for node in nodes {
        let node = node.replace("target/", "exec target/");
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{shared}\n{node}")]);
        running.push(ChildProcess::spawn(shell.current_dir(&dir)));
    }
    assert_eq!(running.len(), 3);
    for port in 8080..=8082 {
        answer(
            &format!("{CURL} --retry-all-errors 127.0.0.1:{port}/v1/ready"),
            dir.path(),
        );
        // The program sets its service a moment later. Until then the response is 503, which curl
        // retries.
        let served = format!("curl --silent --retry 30 --retry-delay 1 127.0.0.1:{port}/");
        answer(&served, dir.path());
    }
    let answers = blocks[1].iter().map(|request| answer(request, dir.path()));
    let answers: Vec<String> = answers.collect();
    assert_eq!(answers.last().unwrap(), "buy milk");
}

/// Returns a directory where `target/debug` has these programs.
fn with_programs(names: &[&str]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for name in names {
        let link = dir.path().join("target/debug").join(name);
        std::fs::create_dir_all(link.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(built(name), link).unwrap();
    }
    dir
}

/// A running `clusterkit dev`, which stops its nodes at the end.
struct Cluster(ChildProcess);

impl Cluster {
    /// Runs `command` in `dir`. Returns when the cluster is healthy.
    fn start(command: &str, dir: &Path) -> Self {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &format!("exec {command}")])
            .current_dir(dir);
        let mut running = ChildProcess::spawn(shell.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut output = BufReader::new(running.stdout.take().unwrap());
        let mut said = String::new();
        while !said.contains("healthy") {
            let read = output.read_line(&mut said).unwrap();
            assert!(read > 0, "`{command}` ended: {said}");
        }
        running.stdout = Some(output.into_inner());
        Self(running)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _ = self.0.stdin.take().map(|mut input| input.write_all(b"q\n"));
        let _ = self.0.wait();
    }
}

fn answer(request: &str, dir: &Path) -> String {
    let mut shell = Command::new("sh");
    let request = shell
        .args(["-ec", request])
        .current_dir(dir)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy_owned(request.stderr);
    assert!(request.status.success(), "{errors}");
    String::from_utf8(request.stdout).unwrap()
}
