//! [`Containers`]: the cluster of `deploy/compose.yml`, with an image made of `deploy/Dockerfile`.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use clusterkit_base::net::{BoxStream, Destination, Listener, Network, Proof, TcpNetwork};
use clusterkit_client::{Grant, Token};

use super::build::build_apart;
use crate::workspace;

/// Options that build statically linked binaries.
const STATIC: [&str; 8] = [
    "--package=clusterkit-cli",
    "--package=clusterkit-examples",
    "--target=x86_64-unknown-linux-gnu",
    "--config",
    "build.rustflags=['-C','target-feature=+crt-static']",
    "--config",
    "profile.dev.strip='symbols'",
    "--quiet",
];

/// The template with which `docker inspect` prints the IP address of a container.
const ADDRESS: &str = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";

/// A running cluster. Dropping it saves the log of its containers, and removes them with their
/// networks and disks.
#[derive(Debug)]
pub struct Containers {
    root: PathBuf,
    log: PathBuf,
    project: String,
    token: Token,
}

impl Containers {
    /// Builds the image, and starts three nodes. `directory` is for the files of the image, and for
    /// the log.
    pub fn start(directory: &Path) -> anyhow::Result<Self> {
        let root = workspace::root()?;
        let image = directory.join("image");
        std::fs::create_dir_all(image.join("data"))?;
        for (program, name) in [("kv", "service"), ("clusterkit", "clusterkit")] {
            let built = build_apart(&root, program, &STATIC)?;
            std::fs::copy(built, image.join(name)).context("cannot copy a program")?;
        }
        let containers = Self {
            root,
            log: directory.join("containers.txt"),
            project: format!("clusterkit-test-{}", std::process::id()),
            token: Token::generate(Grant::Join)?,
        };
        let dockerfile = containers.root.join("deploy/Dockerfile");
        for version in ["old", "new"] {
            let mut docker = Command::new("docker");
            docker.args(["build", "--quiet", "--label", version]);
            docker.args(["--tag", &containers.image(version), "--file"]);
            run(docker.args([&dockerfile, &image]))?;
        }
        containers.compose("old", &["up", "--detach"])?;
        Ok(containers)
    }

    fn image(&self, version: &str) -> String {
        format!("{}:{version}", self.project)
    }

    /// Runs `docker-compose` for a cluster of this version.
    pub fn compose(&self, version: &str, args: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new("docker-compose");
        command
            .arg("--file")
            .arg(self.root.join("deploy/compose.yml"))
            .args(["--project-name", &self.project, "--ansi", "never"])
            .args(args)
            .env("IMAGE", self.image(version))
            .env("TOKEN", self.token.to_string());
        run(&mut command)
    }

    /// Runs the command `clusterkit` in the container of `node`.
    pub fn clusterkit(&self, node: &str, args: &[&str]) -> anyhow::Result<String> {
        let exec = ["exec", "-T", node, "/clusterkit"];
        self.compose("old", &[&exec, args].concat())
    }

    /// Runs `docker` with the name of the container of `node` as the last argument.
    pub fn docker(&self, node: &str, args: &[&str]) -> anyhow::Result<String> {
        run(Command::new("docker").args(args).arg(self.container(node)))
    }

    fn container(&self, node: &str) -> String {
        format!("{}_{node}_1", self.project)
    }

    /// Returns the address of `node` in the network between the nodes.
    pub fn address(&self, node: &str) -> anyhow::Result<IpAddr> {
        let address = self.docker(node, &["inspect", "--format", ADDRESS])?;
        Ok(address.trim().parse()?)
    }

    /// Returns the name of the network between the nodes.
    pub fn network(&self) -> String {
        format!("{}_default", self.project)
    }

    /// Returns a network that reaches the nodes from this machine, by their host names.
    pub fn names(&self) -> Arc<dyn Network> {
        Arc::new(Names(self.project.clone()))
    }

    /// Returns a token with which a client may use the data of the cluster.
    pub fn client_token(&self) -> anyhow::Result<Token> {
        let args = ["token", "create", "--role", "data", "--name", "load"];
        let made = self.clusterkit("node-1", &args)?;
        made.trim().parse().context("the command printed no token")
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        let log = self.compose("new", &["--profile", "more", "logs", "--no-color"]);
        if let Err(error) = log.and_then(|log| Ok(std::fs::write(&self.log, log)?)) {
            println!("the log of the containers is lost: {error:#}");
        }
        let down = [
            "--profile",
            "more",
            "down",
            "--volumes",
            "--rmi",
            "all",
            "--timeout",
            "1",
        ];
        if let Err(error) = self.compose("new", &down) {
            println!("containers may be left over: {error:#}");
        }
        let _ = run(Command::new("docker").args(["rmi", &self.image("old")]));
    }
}

pub(super) fn run(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let ended = command.stdin(Stdio::null()).output();
    let Output {
        status,
        stdout,
        stderr,
    } = ended.with_context(|| format!("cannot start {program}"))?;
    let stdout = String::from_utf8_lossy(&stdout);
    let stderr = String::from_utf8_lossy(&stderr);
    // The message leaves out the environment, which contains the token.
    let args: Vec<_> = command
        .get_args()
        .map(|arg| arg.to_string_lossy())
        .collect();
    let args = args.join(" ");
    ensure!(
        status.success(),
        "`{program} {args}` exited with {status}: {stdout}{stderr}"
    );
    Ok(stdout.into_owned())
}

/// Connects to containers by the host names under which they know each other.
#[derive(Debug)]
struct Names(String);

impl Names {
    async fn find(&self, node: &str) -> io::Result<String> {
        let container = format!("{}_{node}_1", self.0);
        let mut docker = tokio::process::Command::new("docker");
        let found = docker.args(["inspect", "--format", ADDRESS, &container]);
        let found = found.output().await?;
        let address = String::from_utf8_lossy(&found.stdout).trim().to_owned();
        if address.is_empty() {
            Err(io::ErrorKind::ConnectionRefused.into())
        } else {
            Ok(address)
        }
    }
}

#[async_trait]
impl Network for Names {
    async fn connect(&self, to: &Destination<'_>) -> io::Result<(BoxStream, Proof)> {
        let host = self.find(to.host).await?;
        let to = Destination { host: &host, ..*to };
        TcpNetwork::default().connect(&to).await
    }

    async fn bind(&self, _: &str, _: u16) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn is_own(&self, _: &str) -> bool {
        false
    }

    fn address_toward(&self, _: &str, _: u16) -> Option<IpAddr> {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    #[test]
    fn the_compose_files_share_no_volume() {
        let volumes = |file: &'static str| -> BTreeSet<&str> {
            let mounts = file.split("volumes: [\"").skip(1);
            mounts.filter_map(|mount| mount.split(':').next()).collect()
        };
        let raft = volumes(include_str!("../../../deploy/compose.yml"));
        let etcd = volumes(include_str!("../../../deploy/compose.etcd.yml"));
        assert!(!raft.is_empty() && !etcd.is_empty());
        assert!(raft.is_disjoint(&etcd), "{raft:?}, {etcd:?}");
    }
}
