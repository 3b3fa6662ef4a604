//! The step `packages` of `cargo xtask test`: uses ClusterKit as a user does, from outside the
//! checkout.
//!
//! An application is built and the CLI is installed twice: once from the unpacked output of
//! `cargo package`, and once from a git URL, which has only the committed files. Each pair of
//! application and CLI then runs three nodes. The CLI from git also generates a service, which is
//! tested.

use std::fs;
use std::path::Path;
use std::process::Command;

use xtask::harness::ControlPlane;
use xtask::workspace::{self, root, run_command};

use crate::dev::check_three_nodes;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CLI: &str = "clusterkit-cli";
/// All builds share this target directory, and with it the third-party crates.
const TARGET: &str = "target/packages";
/// What the application depends on, with the features that need further files or crates. These
/// crates depend on all our other libraries.
const DEPENDENCIES: [(&str, &[&str]); 5] = [
    ("clusterkit", &["etcd", "grpc"]),
    ("clusterkit-etcd", &[]),
    ("clusterkit-replica", &["redb"]),
    ("clusterkit-sim", &[]),
    ("clusterkit-sqlite", &[]),
];

pub(crate) fn check() -> anyhow::Result<()> {
    let root = root()?;
    let outside = tempfile::tempdir()?;
    let unpacked = outside.path().join("crates");
    let git = outside.path().join("git");

    let patches = unpack(&root, &unpacked)?;
    let cli = unpacked.join(format!("{CLI}-{VERSION}"));
    let install = ["--path", &cli.to_string_lossy(), "--config", &patches];
    let source = format!("version = {VERSION:?}");
    use_from(&unpacked, &source, &["--config", &patches], &install)?;

    let url = format!("file://{}", root.display());
    let install = ["--git", &url, "--locked", CLI];
    use_from(&git, &format!("git = {url:?}"), &[], &install)?;
    test_new_service(&git)
}

/// Returns a command that builds in [`TARGET`].
fn cargo(root: &Path, subcommand: &str) -> Command {
    let mut cargo = workspace::cargo();
    // The workspace's profiles do not apply to packages. Debug information and incremental builds
    // would take most of the disk space.
    cargo.envs([("CARGO_PROFILE_DEV_DEBUG", "0"), ("CARGO_INCREMENTAL", "0")]);
    cargo.args([subcommand, "--target-dir"]);
    cargo.arg(root.join(TARGET));
    cargo
}

/// Runs `clusterkit new` with the CLI that is installed in `directory`, and the test of the package
/// that it writes.
fn test_new_service(directory: &Path) -> anyhow::Result<()> {
    let root = root()?;
    let service = directory.join("my-service");
    run_command(
        Command::new(directory.join("bin/clusterkit"))
            .arg("new")
            .arg(&service),
    )?;
    fs::copy(root.join("Cargo.lock"), service.join("Cargo.lock"))?;
    let mut test = cargo(&root, "test");
    run_command(test.arg("--manifest-path").arg(service.join("Cargo.toml")))
}

/// Packages the published crates and unpacks them in `directory`. Returns the path of a Cargo
/// configuration that uses these packages instead of the versions on crates.io.
fn unpack(root: &Path, directory: &Path) -> anyhow::Result<String> {
    // This also builds each package, with its binaries, from its archive.
    let options = "--package clusterkit* --allow-dirty --locked --quiet";
    run_command(cargo(root, "package").args(options.split(' ')))?;
    fs::create_dir_all(directory)?;
    let mut patches = String::from("[patch.crates-io]\n");
    for entry in fs::read_dir(root.join(TARGET).join("package"))? {
        let archive = entry?.path();
        let file = archive.file_name().unwrap_or_default().to_string_lossy();
        let name = file.strip_suffix(&format!("-{VERSION}.crate"));
        let Some(name) = name.filter(|name| name.starts_with("clusterkit")) else {
            continue;
        };
        // `-m` gives the files the current time. In an archive they have a fixed date, so cargo
        // would consider them unchanged.
        let mut tar = Command::new("tar");
        run_command(tar.arg("-xmzf").arg(&archive).arg("-C").arg(directory))?;
        let package = directory.join(format!("{name}-{VERSION}"));
        for file in ["README.md", "LICENSE"] {
            anyhow::ensure!(package.join(file).is_file(), "{name} has no {file}");
        }
        if name != CLI {
            patches += &format!("{name} = {{ path = {package:?} }}\n");
        }
    }
    let config = directory.join("patches.toml");
    fs::write(&config, patches)?;
    Ok(config.to_string_lossy().into_owned())
}

/// Builds an application in `directory` that gets our crates from `source`, installs the CLI there,
/// and runs three nodes.
fn use_from(
    directory: &Path,
    source: &str,
    build_args: &[&str],
    install_args: &[&str],
) -> anyhow::Result<()> {
    let root = root()?;
    let app = directory.join("app");
    let ours = DEPENDENCIES
        .map(|(name, features)| format!("{name} = {{ {source}, features = {features:?} }}\n"));
    let manifest = format!(
        "[package]\nname = \"app\"\nedition = \"2024\"\n\n[dependencies]\n{}tokio = {{ version = \
         \"1\", features = [\"macros\", \"rt-multi-thread\"] }}\ntracing-subscriber = {{ version \
         = \"0.3\", default-features = false, features = [\"fmt\"] }}\n",
        ours.concat()
    );
    fs::create_dir_all(app.join("src"))?;
    fs::write(app.join("Cargo.toml"), manifest)?;
    let service = root.join("clusterkit-cli/examples/service.rs");
    fs::copy(service, app.join("src/main.rs"))?;
    // The application uses the versions of third-party crates that the workspace is tested with.
    fs::copy(root.join("Cargo.lock"), app.join("Cargo.lock"))?;

    let mut build = cargo(&root, "build");
    build.arg("--manifest-path").arg(app.join("Cargo.toml"));
    run_command(build.args(build_args))?;
    let mut install = cargo(&root, "install");
    install.args(["--debug", "--root"]).arg(directory);
    run_command(install.args(install_args))?;

    let cli = directory.join("bin/clusterkit");
    let app = root.join(TARGET).join("debug/app");
    check_three_nodes(
        &cli,
        &mut Command::new(&cli),
        ControlPlane::Raft,
        Some(&app),
    )
}
