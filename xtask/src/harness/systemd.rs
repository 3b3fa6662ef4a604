//! [`SystemdContainer`]: a container with a real systemd, which runs an application with the unit
//! of `deploy/`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use clusterkit_base::clock::Stopwatch;

use super::containers::run;
use crate::workspace;

const BOOT_TIMEOUT: Duration = Duration::from_secs(10);

/// A running container. Its root is an in-memory overlay of this machine's file system. Dropping it
/// stops it.
#[derive(Debug)]
pub struct SystemdContainer {
    root: PathBuf,
    layers: PathBuf,
    boot: Option<Child>,
    /// The process of its systemd.
    init: String,
}

impl SystemdContainer {
    /// Boots a container in which `program` is the service, with these lines in its environment
    /// file.
    pub fn boot(directory: &Path, program: &Path, variables: &str) -> anyhow::Result<Self> {
        let root = directory.join("root");
        let layers = directory.join("layers");
        fs::create_dir_all(&root)?;
        fs::create_dir_all(&layers)?;
        let mut machine = Self {
            root,
            layers,
            boot: None,
            init: String::new(),
        };
        let root = &machine.root;
        let layers = &machine.layers;
        run(Command::new("mount")
            .args(["-t", "tmpfs", "tmpfs"])
            .arg(layers))?;
        for layer in ["changes", "work"] {
            fs::create_dir(layers.join(layer))?;
        }
        let layers = layers.display();
        let options = format!("lowerdir=/,upperdir={layers}/changes,workdir={layers}/work");
        let overlay = ["-t", "overlay", "overlay", "-o", &options];
        run(Command::new("mount").args(overlay).arg(root))?;
        let unit = workspace::root()?.join("deploy/my-service.service");
        fs::copy(unit, root.join("etc/systemd/system/my-service.service"))?;
        fs::copy(program, root.join("usr/local/bin/my-service"))?;
        fs::write(root.join("etc/my-service.env"), variables)?;
        fs::write(root.join("etc/machine-id"), "")?;
        let mut boot = Command::new("systemd-nspawn");
        boot.args(["--quiet", "--register=no", "--keep-unit"])
            .args(["--private-network", "--boot", "--directory"])
            .arg(root)
            .arg("systemd.unit=my-service.service")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let boot = boot
            .spawn()
            .context("install the package systemd-container")?;
        let id = boot.id();
        machine.boot = Some(boot);
        let watch = Stopwatch::start();
        while machine
            .run(&["systemctl", "is-active", "my-service"])
            .is_err()
        {
            ensure!(
                watch.elapsed() < BOOT_TIMEOUT,
                "the container does not boot"
            );
            let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
            let children = children.context("the container has ended")?;
            machine.init = children.trim().to_owned();
        }
        Ok(machine)
    }

    /// Runs a command in the container, and returns its output.
    pub fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.init, "--mount", "--uts", "--ipc"]);
        run(command.args(["--net", "--pid"]).args(args))
    }
}

impl Drop for SystemdContainer {
    fn drop(&mut self) {
        if let Some(mut boot) = self.boot.take() {
            let _ = run(Command::new("kill").arg(boot.id().to_string()));
            let _ = boot.wait();
        }
        for mounted in [&self.root, &self.layers] {
            let _ = run(Command::new("umount").arg(mounted));
        }
    }
}
