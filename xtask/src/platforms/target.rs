//! [`Target`]: runs cargo for this or another platform, with the linker and the standard library
//! that it needs.
//!
//! Zig is the linker for Linux, because it can choose the version of glibc, and for macOS when the
//! build does not run on a Mac. Zig is installed from PyPI.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use xtask::skipped::Skipped;
use xtask::workspace::{cargo, root, run_command};
use xtask_launcher::{command, works};

use crate::clippy_build::deny_warnings;

/// The oldest glibc on which the binaries for Linux run: that of RHEL 8 and Debian 10.
pub(super) const GLIBC_MINOR: u32 = 28;

/// The target directory for these builds, relative to the workspace root. Sharing `target` would
/// make cargo rebuild the macros at each change of the platform.
const TARGET_DIRECTORY: &str = "target/platforms";

/// The variable that names the folder `library` of Rust's sources. A standard library that is not
/// installed is built from that folder.
const RUST_SOURCES: &str = "RUST_SRC_PATH";

const ZIG_PACKAGES: [&str; 2] = ["ziglang>=0.15,<0.16", "cargo-zigbuild>=0.20,<1"];

/// A platform, identified by its Rust target triple.
pub(crate) struct Target(pub(super) String);

impl Target {
    pub(crate) fn named(triple: &str) -> Self {
        Self(triple.trim().to_ascii_lowercase())
    }

    pub(super) fn host() -> anyhow::Result<Self> {
        rustc(&["--print", "host-tuple"]).map(Self)
    }

    pub(super) fn has_glibc(&self) -> bool {
        self.0.ends_with("-linux-gnu")
    }

    fn is_windows(&self) -> bool {
        self.0.contains("-windows-")
    }

    /// Runs clippy on every package, with its tests: all that the two commands of the README build.
    pub(crate) fn check_workspace(&self) -> anyhow::Result<()> {
        let mut clippy = self.cargo("clippy")?;
        if self.0.ends_with("-darwin") && !cfg!(target_os = "macos") {
            // This replaces the build script of mimalloc, whose C code needs headers that only
            // Apple's SDK has.
            clippy.arg(format!(
                "--config=target.{}.mimalloc.rustc-link-lib=[]",
                self.0
            ));
        }
        deny_warnings(clippy.args(["--workspace", "--all-targets"]))
    }

    /// Builds `binaries`, each with its package, and returns their paths.
    pub(super) fn build<const N: usize>(
        &self,
        profile: &str,
        binaries: [(&str, &str); N],
    ) -> anyhow::Result<[PathBuf; N]> {
        let mut build = self.cargo("build")?;
        for (package, binary) in binaries {
            build.args(["--package", package, "--bin", binary]);
        }
        run_command(build.args(["--profile", profile]))?;
        let folder = if profile == "dev" { "debug" } else { profile };
        let built = root()?.join(TARGET_DIRECTORY).join(&self.0).join(folder);
        let suffix = if self.is_windows() { ".exe" } else { "" };
        Ok(binaries.map(|(_, binary)| built.join(format!("{binary}{suffix}"))))
    }

    pub(super) fn cargo(&self, subcommand: &str) -> anyhow::Result<Command> {
        let mut triple = self.0.clone();
        let is_host = self.0 == Self::host()?.0;
        let has_std =
            Path::new(&rustc(&["--print", "target-libdir", "--target", &triple])?).is_dir();
        let sources = env::var_os(RUST_SOURCES).filter(|_| !has_std);
        ensure!(
            has_std || sources.is_some(),
            Skipped(format!(
                "the standard library is missing: run `rustup target add {triple}`, or set \
                 {RUST_SOURCES}"
            ))
        );
        if !is_host && triple == "x86_64-pc-windows-gnu" {
            ensure!(
                works("x86_64-w64-mingw32-gcc --version"),
                Skipped(String::from(
                    "MinGW is missing: on Debian, install gcc-mingw-w64-x86-64-win32"
                ))
            );
        }
        let mut cargo = cargo();
        if self.has_glibc() || (!is_host && triple.ends_with("-darwin")) {
            let tools = python_tools(&ZIG_PACKAGES)?;
            let path = env::var_os("PATH").unwrap_or_default();
            let path = env::join_paths([tools.clone()].into_iter().chain(env::split_paths(&path)))?;
            let mut zig = Command::new(tools.join("cargo-zigbuild"));
            for (name, value) in cargo.get_envs() {
                match value {
                    Some(value) => zig.env(name, value),
                    None => zig.env_remove(name),
                };
            }
            zig.env("PATH", path).arg(if subcommand == "build" {
                "zigbuild"
            } else {
                subcommand
            });
            cargo = zig;
        } else {
            cargo.arg(subcommand);
        }
        if self.has_glibc() {
            triple += &format!(".2.{GLIBC_MINOR}");
        }
        if let Some(sources) = sources {
            // Cargo has no stable way to build the standard library, and without the last variable
            // it looks for the sources only within its toolchain.
            cargo.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
            cargo.env("__CARGO_TESTS_ONLY_SRC_ROOT", sources);
        }
        cargo.args([
            "--locked",
            "--target",
            &triple,
            "--target-dir",
            TARGET_DIRECTORY,
        ]);
        Ok(cargo)
    }
}

fn rustc(args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("rustc")
        .args(args)
        .output()
        .context("cannot run rustc")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Installs `packages` from PyPI below `target`, and returns the directory of their commands.
pub(super) fn python_tools(packages: &[&str]) -> anyhow::Result<PathBuf> {
    let tools = virtual_environment(&root()?.join(TARGET_DIRECTORY).join("python"))?;
    let options = [
        "install",
        "-q",
        "--no-compile",
        "--disable-pip-version-check",
    ];
    run_command(Command::new(tools.join("pip")).args(options).args(packages))?;
    Ok(tools)
}

/// Creates a Python virtual environment in `directory` unless it exists, and returns the directory
/// of its commands.
pub(super) fn virtual_environment(directory: &Path) -> anyhow::Result<PathBuf> {
    let (python, commands) = if cfg!(windows) {
        ("python", "Scripts")
    } else {
        ("python3", "bin")
    };
    if !directory.join(commands).exists() {
        run_command(command(&format!("{python} -m venv")).arg(directory))?;
    }
    Ok(directory.join(commands))
}
