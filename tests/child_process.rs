//! [`ChildProcess`]: the process guard that the integration tests of several crates include by
//! path.
#![allow(dead_code, reason = "no test binary uses every method")]

use std::fs::File;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};

/// Returns the path of a program that cargo has built beside the tests, such as `kv` or
/// `examples/notes`.
pub(crate) fn built(name: &str) -> PathBuf {
    // Cargo decides how many directories below the programs the test binary lies, so search all its
    // ancestors.
    let test = std::env::current_exe().unwrap();
    let mut paths = test.ancestors().map(|directory| directory.join(name));
    let found = paths.find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("{name} is not built: run the tests with `cargo xtask test`"))
}

/// A child process of a test. Dropping it sends SIGKILL and waits for the exit.
pub(crate) struct ChildProcess(Child);

impl ChildProcess {
    pub(crate) fn spawn(command: &mut Command) -> Self {
        let child = command.spawn();
        Self(child.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}")))
    }

    /// Spawns `command`, and appends its standard output and error to the file `log`.
    pub(crate) fn spawn_logged(command: &mut Command, log: &Path) -> Self {
        let log = File::options().append(true).create(true).open(log).unwrap();
        Self::spawn(command.stdout(log.try_clone().unwrap()).stderr(log))
    }

    /// Sends the signal with this `name`, such as `STOP`.
    pub(crate) fn signal(&self, name: &str) {
        let kill = format!("kill -s {name} {}", self.id());
        let sent = Command::new("sh").args(["-c", &kill]).status();
        assert!(sent.unwrap().success());
    }

    /// Sends SIGTERM and waits for the exit.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait().unwrap()
    }
}

impl Deref for ChildProcess {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.0
    }
}

impl DerefMut for ChildProcess {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.0
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Both fail only if the process is gone already.
        let _ = self.kill();
        let _ = self.wait();
    }
}
