//! [`Process`]: a child process in its own process group, with its output in a log file. Dropping
//! it kills the process.
//!
//! Because of the process group, Ctrl-C in the terminal reaches only xtask, which then kills its
//! processes in order. If `setpriv --pdeathsig` (util-linux) is installed, the kernel kills the
//! process when xtask dies without running any code.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread::JoinHandle;

use anyhow::Context;

use super::log_lines::{LineSender, tee};
use crate::os::{self, Signal};

/// A prefix for a command, which makes the kernel kill the command's process when its parent dies.
pub(super) const DIE_WITH_PARENT: [&str; 4] = ["setpriv", "--pdeathsig", "KILL", "--"];

/// A running process.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    /// The thread that copies the output to the log, if the lines are also sent to a listener.
    listener: Option<JoinHandle<()>>,
}

/// The options for starting a process, besides the binary.
#[derive(Debug)]
pub(super) struct SpawnOptions<'a> {
    pub(super) args: &'a [&'a str],
    pub(super) env: &'a [(&'a str, String)],
    /// The file to which standard output and standard error are appended.
    pub(super) log: &'a Path,
    /// The network namespace of the process, if it has its own.
    pub(super) namespace: Option<&'a str>,
    /// Receives every output line, if set.
    pub(super) line_sender: Option<LineSender>,
}

impl Process {
    /// Starts `binary`.
    pub(super) fn start(binary: &Path, options: SpawnOptions<'_>) -> anyhow::Result<Self> {
        let SpawnOptions {
            args,
            env,
            log,
            namespace,
            line_sender,
        } = options;
        let output = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let mut words: Vec<&OsStr> = Vec::new();
        if has_setpriv() {
            words.extend(DIE_WITH_PARENT.map(OsStr::new));
        }
        if let Some(namespace) = namespace {
            // `ip` replaces itself by the program, so the process id and the parent-death signal
            // are preserved.
            words.extend(["ip", "netns", "exec", namespace].map(OsStr::new));
        }
        words.push(binary.as_os_str());
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        for (name, _) in std::env::vars_os() {
            if is_option_of_a_node(&name.to_string_lossy()) {
                command.env_remove(name);
            }
        }
        os::in_own_process_group(&mut command)
            .args(args)
            .envs(env.iter().map(|(name, value)| (name, value)))
            .env("NO_COLOR", "1")
            // Errors are one line without a backtrace. A panic still shows its location.
            .env("RUST_LIB_BACKTRACE", "0")
            .stdin(Stdio::null());
        let cannot = || format!("cannot start {}", binary.display());
        let Some(line_sender) = line_sender else {
            let errors = output.try_clone().context("cannot share the log")?;
            let child = command.stdout(output).stderr(errors).spawn();
            let child = child.with_context(cannot)?;
            let listener = None;
            return Ok(Self { child, listener });
        };
        let (reader, writer) = std::io::pipe().context("cannot make a pipe")?;
        let errors = writer.try_clone().context("cannot share a pipe")?;
        let child = command.stdout(writer).stderr(errors).spawn();
        // The command holds the writing ends of the pipe, which must close when the process ends.
        drop(command);
        let child = child.with_context(cannot)?;
        let listener = std::thread::spawn(move || tee(reader, output, &line_sender));
        let listener = Some(listener);
        Ok(Self { child, listener })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process and reaps it.
    pub(super) fn kill(&mut self) {
        // Both calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if let Some(listener) = self.listener.take() {
            // If the thread panicked, the panic has been printed.
            let _ = listener.join();
        }
    }

    /// Sends SIGKILL to the only child of the process.
    pub(super) fn kill_child(&self) -> anyhow::Result<()> {
        let pid = self.pid();
        let mut children = String::new();
        for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            // A thread may have ended since.
            children +=
                &std::fs::read_to_string(thread?.path().join("children")).unwrap_or_default();
        }
        let child = children.trim().parse();
        let child =
            child.with_context(|| format!("{pid} has the children `{children}`, not one"))?;
        os::send(child, Signal::Kill)
    }

    pub(super) fn terminate(&self) -> anyhow::Result<()> {
        os::send(self.pid(), Signal::Terminate)
    }

    pub(super) fn pause(&self) -> anyhow::Result<()> {
        os::send(self.pid(), Signal::Stop)
    }

    pub(super) fn resume(&self) -> anyhow::Result<()> {
        os::send(self.pid(), Signal::Continue)
    }

    /// Returns the exit status if the process has exited.
    pub(super) fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        self.child
            .try_wait()
            .context("cannot read the status of a process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the path of an installed program. `package` is the Debian package that the error
/// suggests if the program is missing.
pub fn installed(program: &str, package: &str) -> anyhow::Result<PathBuf> {
    let places = std::env::var_os("PATH").unwrap_or_default();
    let mut places = std::env::split_paths(&places).map(|place| place.join(program));
    places.find(|path| path.is_file()).with_context(|| {
        format!("{program} is missing: on Debian, install it with `apt-get install {package}`")
    })
}

pub(super) fn has_setpriv() -> bool {
    static FOUND: OnceLock<bool> = OnceLock::new();
    *FOUND.get_or_init(|| {
        Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "--", "true"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    })
}

/// The environment variables that the `kv` program and its node read.
const OPTIONS: &[&str] = &[
    "ADVERTISE_ADDR",
    "BOOTSTRAP",
    "CLUSTER_NAME",
    "CONNECTIONS_MAX",
    "DATA_DIR",
    "EXPECT",
    "HASH",
    "HTTP_ADDR",
    "HTTP_PORT",
    "INSECURE_NETWORK",
    "JOIN_ADDR",
    "JOIN_TIMEOUT_MS",
    "KV_ADDR",
    "KV_ADVERTISE_ADDR",
    "KV_PORT",
    "LEAVE_TIMEOUT_MS",
    "LEGACY_ADDRESSES",
    "NODE_ID",
    "NODE_NAME",
    "NO_LEAVE",
    "PARTITIONS",
    "PORT",
    "PROFILE",
    "RAFT_ADDR",
    "REPAIR_DELAY_MS",
    "REPLICATION_FACTOR",
    "SECURE",
    "STORE",
    "TOKEN",
    "TOKEN_FILE",
    "VALUE_MAX_BYTES",
    "WEIGHT",
    "ZONE",
];

/// Returns true if this environment variable of our own process would configure a node.
fn is_option_of_a_node(name: &str) -> bool {
    name.starts_with("CLUSTERKIT_") || OPTIONS.contains(&name)
}

#[cfg(all(test, unix))]
mod tests {
    use nix::sys::signal::kill;
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn a_dropped_process_has_ended() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log.txt");
        let options = SpawnOptions {
            args: &["60"],
            env: &[],
            log: &log,
            namespace: None,
            line_sender: None,
        };
        let process = Process::start(Path::new("/bin/sleep"), options).unwrap();
        let pid = Pid::from_raw(i32::try_from(process.pid()).unwrap());
        assert!(kill(pid, None).is_ok(), "the process runs");
        process.pause().unwrap();
        drop(process);
        assert!(kill(pid, None).is_err(), "a paused process is killed, too");
    }
}
