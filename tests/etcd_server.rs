//! [`EtcdServer`]: a real etcd cluster on loopback ports. The tests of several crates and xtask
//! include it by path.
//!
//! It needs `etcd` and `etcdctl` on `PATH`, and Unix. Every call blocks.
#![allow(dead_code, reason = "no binary uses every method")]

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use tempfile::TempDir;

/// How long a member may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// How often a read is tried while etcd elects a leader. A failed attempt takes up to 10 s.
const READ_ATTEMPTS: usize = 10;

/// The password of the user `root`, after [`EtcdServer::enable_auth`].
pub(crate) const ROOT_PASSWORD: &str = "root-password";

/// An etcd cluster in a temporary directory. Its processes end when it is dropped, or when this
/// process dies.
pub(crate) struct EtcdServer {
    members: Vec<Member>,
    flags: Vec<String>,
    /// The flags that authenticate `etcdctl`.
    etcdctl_flags: Vec<String>,
    scheme: &'static str,
    directory: TempDir,
}

struct Member {
    process: Option<Process>,
    client: Port,
    peer: Port,
}

impl EtcdServer {
    /// Starts `members` members with the additional `flags`, and waits until they are ready.
    pub(crate) fn start(members: usize, flags: &[&str]) -> io::Result<Self> {
        Self::new(members, flags)?.started()
    }

    /// Does the same as [`start`](Self::start), but with TLS for clients, which also need a
    /// certificate from `ca`. The three arguments are in PEM. `certificate` must be valid for
    /// 127.0.0.1, both as a server and as a client.
    pub(crate) fn start_tls(
        members: usize,
        flags: &[&str],
        [ca, certificate, key]: [&str; 3],
    ) -> io::Result<Self> {
        let mut etcd = Self::new(members, flags)?;
        etcd.scheme = "https";
        etcd.flags.push(String::from("--client-cert-auth"));
        for (pem, flag, etcdctl_flag) in [
            (ca, "trusted-ca-file", "cacert"),
            (certificate, "cert-file", "cert"),
            (key, "key-file", "key"),
        ] {
            let path = etcd.directory.path().join(format!("{etcdctl_flag}.pem"));
            fs::write(&path, pem)?;
            etcd.flags.push(format!("--{flag}={}", path.display()));
            let flag = format!("--{etcdctl_flag}={}", path.display());
            etcd.etcdctl_flags.push(flag);
        }
        etcd.started()
    }

    fn new(members: usize, flags: &[&str]) -> io::Result<Self> {
        let member = |_| {
            Ok(Member {
                process: None,
                client: Port::reserve()?,
                peer: Port::reserve()?,
            })
        };
        Ok(Self {
            members: (0..members).map(member).collect::<io::Result<_>>()?,
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            etcdctl_flags: Vec::new(),
            scheme: "http",
            directory: tempfile::Builder::new().prefix("etcd-").tempdir()?,
        })
    }

    fn started(mut self) -> io::Result<Self> {
        self.restart_all()?;
        Ok(self)
    }

    /// Returns the number of members.
    pub(crate) const fn size(&self) -> usize {
        self.members.len()
    }

    /// Returns the client port of `member`, on 127.0.0.1. It stays the same across restarts.
    pub(crate) fn port(&self, member: usize) -> u16 {
        self.members[member].client.number
    }

    /// Returns the client URL of `member`.
    pub(crate) fn endpoint(&self, member: usize) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.port(member))
    }

    /// Returns the client URLs of all members, separated by commas.
    pub(crate) fn endpoints(&self) -> String {
        let urls = (0..self.size()).map(|member| self.endpoint(member));
        urls.collect::<Vec<_>>().join(",")
    }

    /// Returns the process id of `member`, unless it was killed.
    pub(crate) fn pid(&self, member: usize) -> Option<u32> {
        let process = self.members[member].process.as_ref();
        process.map(|process| process.etcd.id())
    }

    /// Returns the file with the output of `member`.
    pub(crate) fn log(&self, member: usize) -> PathBuf {
        self.directory.path().join(format!("etcd-{member}.log"))
    }

    /// Sends SIGKILL to `member`, and waits for its exit.
    pub(crate) fn kill(&mut self, member: usize) {
        self.members[member].process = None;
    }

    /// Sends SIGTERM to `member`, and waits for its exit. A leader transfers its leadership first.
    pub(crate) fn terminate(&mut self, member: usize) -> io::Result<()> {
        self.resume(member)?;
        let process = self.process(member)?;
        process.signal("SIGTERM")?;
        process.etcd.wait()?;
        self.kill(member);
        Ok(())
    }

    /// Freezes `member` with SIGSTOP. Its connections stay open.
    pub(crate) fn pause(&mut self, member: usize) -> io::Result<()> {
        let process = self.process(member)?;
        if !std::mem::replace(&mut process.is_paused, true) {
            process.signal("SIGSTOP")?;
        }
        Ok(())
    }

    /// Ends a [`pause`](Self::pause).
    pub(crate) fn resume(&mut self, member: usize) -> io::Result<()> {
        let process = self.process(member)?;
        process.is_paused = false;
        process.signal("SIGCONT")
    }

    /// Starts `member` again on its data, and waits until it is ready, for which it needs a quorum.
    pub(crate) fn restart(&mut self, member: usize) -> io::Result<()> {
        self.spawn(member)?;
        self.wait_until_ready(member)
    }

    /// Starts every member that is not running, and waits until those are ready.
    pub(crate) fn restart_all(&mut self) -> io::Result<()> {
        let stopped = (0..self.size()).filter(|&member| self.pid(member).is_none());
        let stopped: Vec<_> = stopped.collect();
        stopped.iter().try_for_each(|&member| self.spawn(member))?;
        stopped
            .iter()
            .try_for_each(|&member| self.wait_until_ready(member))
    }

    /// Waits until etcd has a leader, and returns that member.
    pub(crate) fn leader(&self) -> io::Result<usize> {
        for _ in 0..READ_ATTEMPTS {
            // A linearizable read waits for the election.
            self.revision()?;
            for member in self.responsive() {
                let status = ["endpoint", "status", "--write-out=fields"];
                let status = self.etcdctl_at(&self.endpoint(member), &status, b"")?;
                if field(&status, "MemberID")? == field(&status, "Leader")? {
                    return Ok(member);
                }
            }
        }
        Err(io::Error::other("no member of etcd is the leader"))
    }

    /// Waits until etcd has a leader, and returns the current revision.
    pub(crate) fn revision(&self) -> io::Result<u64> {
        let read = || self.etcdctl(&["get", "/", "--write-out=fields"]);
        let found = (1..READ_ATTEMPTS).find_map(|_| read().ok());
        field(&found.map_or_else(read, Ok)?, "Revision")
    }

    /// Sets `key` to `value`.
    pub(crate) fn put(&self, key: &str, value: &[u8]) -> io::Result<()> {
        self.etcdctl_with_input(&["put", key], value).map(drop)
    }

    /// Discards the history before the current revision.
    pub(crate) fn compact(&self) -> io::Result<()> {
        let revision = self.revision()?.to_string();
        self.etcdctl(&["compact", "--physical", &revision])
            .map(drop)
    }

    /// Saves a backup of everything that is committed, and returns its file.
    pub(crate) fn snapshot(&self) -> io::Result<PathBuf> {
        let leader = self.endpoint(self.leader()?);
        let name = format!("snapshot-{}.db", self.revision()?);
        let path = self.directory.path().join(name);
        self.etcdctl_at(&leader, &["snapshot", "save", &path.to_string_lossy()], b"")?;
        Ok(path)
    }

    /// Kills all members, replaces their data by `snapshot`, and starts them again. etcd's cluster
    /// id stays the same.
    pub(crate) fn restore(&mut self, snapshot: &Path) -> io::Result<()> {
        (0..self.size()).for_each(|member| self.kill(member));
        for member in 0..self.size() {
            fs::remove_dir_all(self.data(member))?;
            let snapshot = snapshot.to_string_lossy();
            let identity = self.identity(member);
            let mut arguments = vec!["snapshot", "restore", &snapshot];
            arguments.extend(identity.iter().map(String::as_str));
            self.etcdctl_at(&self.endpoint(member), &arguments, b"")?;
        }
        self.restart_all()
    }

    /// Replaces the members by a single member with the data of `snapshot`. It gets the cluster id
    /// of an etcd that is started without flags, which does not depend on its ports.
    pub(crate) fn restore_with_default_id(&mut self, snapshot: &Path) -> io::Result<()> {
        (0..self.size()).for_each(|member| self.kill(member));
        self.members.truncate(1);
        fs::remove_dir_all(self.data(0))?;
        let data = format!("--data-dir={}", self.data(0).display());
        let arguments = ["snapshot", "restore", &snapshot.to_string_lossy(), &data];
        self.etcdctl_at(&self.endpoint(0), &arguments, b"")?;
        self.restart_all()
    }

    /// Adds a user with a role of the same name, which has `permission` (`read` or `readwrite`)
    /// below `prefix`.
    pub(crate) fn add_user(
        &self,
        name: &str,
        password: &str,
        permission: &str,
        prefix: &str,
    ) -> io::Result<()> {
        self.etcdctl(&["user", "add", &format!("{name}:{password}")])?;
        self.etcdctl(&["role", "add", name])?;
        self.etcdctl(&[
            "role",
            "grant-permission",
            "--prefix",
            name,
            permission,
            prefix,
        ])?;
        self.etcdctl(&["user", "grant-role", name, name]).map(drop)
    }

    /// Adds the user `root`, and makes etcd require a user. The methods of this type act as `root`
    /// from then on.
    pub(crate) fn enable_auth(&mut self) -> io::Result<()> {
        let root = format!("root:{ROOT_PASSWORD}");
        self.etcdctl(&["user", "add", &root])?;
        self.etcdctl(&["auth", "enable"])?;
        self.etcdctl_flags.push(format!("--user={root}"));
        Ok(())
    }

    /// Runs `etcdctl` against the members that are neither killed nor paused, and returns its
    /// output.
    pub(crate) fn etcdctl(&self, arguments: &[&str]) -> io::Result<String> {
        self.etcdctl_with_input(arguments, b"")
    }

    /// Does the same as [`etcdctl`](Self::etcdctl), with `input` on its standard input.
    pub(crate) fn etcdctl_with_input(
        &self,
        arguments: &[&str],
        input: &[u8],
    ) -> io::Result<String> {
        let urls: Vec<_> = self
            .responsive()
            .map(|member| self.endpoint(member))
            .collect();
        if urls.is_empty() {
            // Without endpoints, etcdctl would use the machine's own etcd.
            return Err(io::Error::other("no member of etcd is running"));
        }
        self.etcdctl_at(&urls.join(","), arguments, input)
    }

    fn etcdctl_at(&self, endpoints: &str, arguments: &[&str], input: &[u8]) -> io::Result<String> {
        let mut command = command("etcdctl");
        command.args([
            "--dial-timeout=10s",
            "--command-timeout=10s",
            "--endpoints",
            endpoints,
        ]);
        command.args(&self.etcdctl_flags).args(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn(command.stderr(Stdio::piped()))?;
        let written = child.stdin.take().map(|mut stdin| stdin.write_all(input));
        let output = child.wait_with_output()?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            return Err(io::Error::other(format!("etcdctl {arguments:?}: {error}")));
        }
        written.transpose()?;
        Ok(String::from_utf8_lossy_owned(output.stdout))
    }

    fn responsive(&self) -> impl Iterator<Item = usize> {
        let responds = |process: &Process| !process.is_paused;
        (0..self.size())
            .filter(move |&member| self.members[member].process.as_ref().is_some_and(responds))
    }

    fn process(&mut self, member: usize) -> io::Result<&mut Process> {
        let process = self.members[member].process.as_mut();
        process.ok_or_else(|| io::Error::other(format!("etcd member {member} is not running")))
    }

    fn data(&self, member: usize) -> PathBuf {
        self.directory.path().join(format!("etcd-{member}"))
    }

    fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.members[member].peer.number)
    }

    /// Returns the flags that `etcd` and a restore have in common.
    fn identity(&self, member: usize) -> [String; 4] {
        let peers = (0..self.size()).map(|peer| format!("etcd-{peer}={}", self.peer_url(peer)));
        [
            format!("--name=etcd-{member}"),
            format!("--data-dir={}", self.data(member).display()),
            format!("--initial-advertise-peer-urls={}", self.peer_url(member)),
            format!("--initial-cluster={}", peers.collect::<Vec<_>>().join(",")),
        ]
    }

    fn spawn(&mut self, member: usize) -> io::Result<()> {
        self.kill(member);
        let mut command = command("etcd");
        command.args(self.identity(member)).args([
            format!("--listen-peer-urls={}", self.peer_url(member)),
            format!("--listen-client-urls={}", self.endpoint(member)),
            format!("--advertise-client-urls={}", self.endpoint(member)),
            // Use the lowest bcrypt cost. At the default cost, each login takes a tenth of a second
            // of CPU.
            String::from("--bcrypt-cost=4"),
        ]);
        let log = File::options()
            .append(true)
            .create(true)
            .open(self.log(member))?;
        self.members[member].process = Some(Process::spawn(command.args(&self.flags), log)?);
        Ok(())
    }

    fn wait_until_ready(&mut self, member: usize) -> io::Result<()> {
        let ready = self.process(member)?.ready.recv_timeout(START_TIMEOUT);
        ready.map_err(|_| {
            let log = fs::read_to_string(self.log(member)).unwrap_or_default();
            io::Error::other(format!("etcd member {member} did not become ready:\n{log}"))
        })
    }
}

/// One run of a member.
struct Process {
    etcd: Child,
    /// A shell that kills etcd when its standard input closes, which also happens if this process
    /// is killed.
    watchdog: Child,
    /// Copies etcd's output to the log, and signals `ready`.
    reader: Option<JoinHandle<()>>,
    ready: Receiver<()>,
    is_paused: bool,
}

impl Process {
    fn spawn(command: &mut Command, mut log: File) -> io::Result<Self> {
        let mut shell = Command::new("sh");
        // The watchdog and etcd get process groups of their own, so both survive a Ctrl-C until
        // their owner has shut down.
        #[cfg(unix)]
        for command in [&mut shell, &mut *command] {
            std::os::unix::process::CommandExt::process_group(command, 0);
        }
        let mut watchdog = shell
            .args(["-c", "read pid && { read _; kill -9 $pid; }"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let mut etcd = spawn(command.stderr(Stdio::piped())).inspect_err(|_| {
            let _ = watchdog.wait();
        })?;
        let output = BufReader::new(etcd.stderr.take().expect("it is piped"));
        let (is_ready, ready) = channel();
        let reader = thread::spawn(move || {
            for line in output.split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line);
                let _ = writeln!(log, "{line}");
                if line.contains("ready to serve client requests") {
                    let _ = is_ready.send(());
                }
            }
        });
        let process = Self {
            etcd,
            watchdog,
            reader: Some(reader),
            ready,
            is_paused: false,
        };
        let mut input = process.watchdog.stdin.as_ref().expect("it is piped");
        writeln!(input, "{}", process.etcd.id())?;
        Ok(process)
    }

    /// Sends the signal `name`. After SIGSTOP, waits until the process has stopped.
    #[cfg(unix)]
    fn signal(&self, name: &str) -> io::Result<()> {
        use nix::sys::signal::{Signal, kill};
        use nix::sys::wait::{WaitPidFlag, waitpid};
        let pid = i32::try_from(self.etcd.id()).map_err(io::Error::other)?;
        let pid = nix::unistd::Pid::from_raw(pid);
        let signal = name.parse::<Signal>()?;
        kill(pid, signal)?;
        if signal == Signal::SIGSTOP {
            waitpid(pid, Some(WaitPidFlag::WUNTRACED))?;
        }
        Ok(())
    }

    #[cfg(not(unix))]
    fn signal(&self, name: &str) -> io::Result<()> {
        Err(io::Error::other(format!("{name} needs Unix")))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The watchdog ends first, so that it never signals a process id that was reused.
        for child in [&mut self.watchdog, &mut self.etcd] {
            let _ = child.kill();
            let _ = child.wait();
        }
        let _ = self.reader.take().map(JoinHandle::join);
    }
}

/// A loopback port that the system gives to no other socket, because a connection uses it. A server
/// that sets `SO_REUSEADDR`, as etcd does, can still listen there.
struct Port {
    number: u16,
    _connection: (TcpStream, TcpStream),
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        Ok(Self {
            number: address.port(),
            _connection: (TcpStream::connect(address)?, listener.accept()?.0),
        })
    }
}

/// Returns a command that the user's `ETCD_*` and `ETCDCTL_*` variables do not affect.
fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("ETCD") && text != "ETCD_UNSUPPORTED_ARCH" {
            command.env_remove(&name);
        }
    }
    command
}

fn spawn(command: &mut Command) -> io::Result<Child> {
    command.spawn().map_err(|error| {
        let program = command.get_program().display();
        let message = match error.kind() {
            io::ErrorKind::NotFound => format!(
                "`{program}` is not on PATH. Install it with `apt-get install etcd-server \
                 etcd-client` or `brew install etcd`"
            ),
            _ => format!("cannot run `{program}`: {error}"),
        };
        io::Error::new(error.kind(), message)
    })
}

/// Returns the number `name` in the output of `etcdctl --write-out=fields`.
fn field(output: &str, name: &str) -> io::Result<u64> {
    let start = format!("\"{name}\" : ");
    let value = output.lines().find_map(|line| line.strip_prefix(&start));
    let value = value.and_then(|value| value.parse().ok());
    value.ok_or_else(|| io::Error::other(format!("etcdctl printed no {name}: {output}")))
}
