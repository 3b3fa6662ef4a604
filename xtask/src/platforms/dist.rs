//! `cargo xtask dist`: builds the artifacts that install ClusterKit without Rust, for one platform,
//! in `target/artifacts`.
//!
//! The wheel with the two binaries has no Python code: the binaries are installed as its scripts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use clap::Args;
use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use xtask::workspace::{root, run_command, walk};
use xtask_launcher::command;

use super::notices;
use super::target::{GLIBC_MINOR, Target, python_tools, virtual_environment};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Each package with its binary.
const BINARIES: [(&str, &str); 2] = [
    ("clusterkit-cli", "clusterkit"),
    ("clusterkit-agent", "clusterkit-agent"),
];
const LICENCE: &str = "LICENSE";
const NOTICES: &str = "THIRD-PARTY-NOTICES";

/// Each target, with its platform in the name of the archive and in the tag of the wheel.
const PLATFORMS: [(&str, &str, &str); 6] = [
    (
        "x86_64-unknown-linux-gnu",
        "x86_64-linux",
        "manylinux_2_28_x86_64",
    ),
    (
        "aarch64-unknown-linux-gnu",
        "aarch64-linux",
        "manylinux_2_28_aarch64",
    ),
    ("x86_64-apple-darwin", "x86_64-macos", "macosx_11_0_x86_64"),
    ("aarch64-apple-darwin", "aarch64-macos", "macosx_11_0_arm64"),
    ("x86_64-pc-windows-msvc", "x86_64-windows", "win_amd64"),
    ("x86_64-pc-windows-gnu", "x86_64-windows", "win_amd64"),
];

/// Options of `cargo xtask dist`.
#[derive(Args, Default)]
pub(crate) struct DistArgs {
    /// The platform, such as `aarch64-unknown-linux-gnu`. Default: that of this machine.
    #[arg(long, value_name = "TRIPLE")]
    target: Option<String>,
}

/// Builds the wheels, the archive and their checksums. Returns their directory.
pub(crate) fn run(args: &DistArgs) -> anyhow::Result<PathBuf> {
    let target = args
        .target
        .as_deref()
        .map_or_else(Target::host, |triple| Ok(Target::named(triple)))?;
    let (_, platform, tag) = PLATFORMS
        .iter()
        .find(|(triple, ..)| *triple == target.0)
        .with_context(|| {
            let known = PLATFORMS.map(|(triple, ..)| triple).join(", ");
            format!("--target is `{}`, must be one of {known}", target.0)
        })?;
    // This comes before the long build, so that a missing Python is reported at once.
    let tools = python_tools(&["wheel>=0.45,<1"])?;
    let binaries = target.build("release", BINARIES)?;

    let root = root()?;
    let scratch = tempfile::tempdir()?;
    let out = root.join("target/artifacts");
    let contents = scratch.path().join("archive");
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    fs::create_dir_all(&out)?;
    let licences = [root.join(LICENCE), scratch.path().join(NOTICES)];
    fs::write(
        &licences[1],
        notices::collect(&target, &BINARIES.map(|(package, _)| package))?,
    )?;
    for binary in binaries.iter().filter(|_| target.has_glibc()) {
        let needed = newest_glibc(&fs::read(binary)?);
        ensure!(
            needed <= GLIBC_MINOR,
            "{} needs glibc 2.{needed}, must run on 2.{GLIBC_MINOR}",
            binary.display()
        );
    }

    copy_into(&contents, binaries.iter().chain(&licences))?;
    let archive = out.join(format!("clusterkit-{VERSION}-{platform}.tar.gz"));
    run_command(
        command("tar -czf")
            .arg(archive)
            .arg("-C")
            .arg(&contents)
            .args(walk(&contents)?),
    )?;

    let wheel = scratch.path().join("wheel");
    let info = wheel.join(format!("clusterkit_agent-{VERSION}.dist-info"));
    copy_into(
        &wheel.join(format!("clusterkit_agent-{VERSION}.data/scripts")),
        &binaries,
    )?;
    copy_into(&info.join("licenses"), &licences)?;
    // No `License-Expression`: the bundled crates have other licences than ours.
    let metadata = format!(
        "Metadata-Version: 2.4\nName: clusterkit-agent\nVersion: {VERSION}\nSummary: The commands \
         `clusterkit` and `clusterkit-agent`\nLicense-File: {LICENCE}\nLicense-File: {NOTICES}\n"
    );
    fs::write(info.join("METADATA"), metadata)?;
    let format = format!(
        "Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: py3-none-{tag}\n"
    );
    fs::write(info.join("WHEEL"), format)?;
    run_command(
        Command::new(tools.join("wheel"))
            .arg("pack")
            .arg(wheel)
            .arg("--dest-dir")
            .arg(&out),
    )?;
    let python_package = [
        "wheel",
        "-q",
        "--no-deps",
        "./clients/python",
        "--wheel-dir",
    ];
    run_command(
        Command::new(tools.join("pip"))
            .args(python_package)
            .arg(&out),
    )?;

    let mut sums = String::new();
    for name in walk(&out)? {
        let digest = Sha256::digest(fs::read(out.join(&name))?);
        sums += &format!("{}  {name}\n", HEXLOWER.encode(&digest));
    }
    fs::write(out.join("SHA256SUMS"), &sums)?;
    println!("\n{sums}\nInstall them with:  pip install target/artifacts/*.whl");
    Ok(out)
}

/// Installs the wheels where `PATH` has no rustup, and runs the test of a new Python project.
pub(crate) fn check() -> anyhow::Result<()> {
    const SCRIPT: &str = r#"set -e; cd "$0"; sha256sum -c SHA256SUMS; pip install -q ./*.whl; tar -xzf ./*.tar.gz -C "$1"
        cd "$1"; test -s LICENSE; grep -q "^ring v" THIRD-PARTY-NOTICES; pip show -f clusterkit-agent | grep -q THIRD-PARTY-NOTICES
        ./clusterkit --version; ./clusterkit-agent --version
        clusterkit new --python rooms; cd rooms; pip install -qr requirements.txt; pytest -q"#;
    let artifacts = run(&DistArgs::default())?;
    let scratch = tempfile::tempdir()?;
    let path = format!(
        "{}:/usr/bin:/bin",
        virtual_environment(scratch.path())?.display()
    );
    run_command(
        Command::new("sh")
            .args(["-c", SCRIPT])
            .arg(artifacts)
            .arg(scratch.path())
            .env("PATH", path),
    )
}

fn copy_into<'a>(
    directory: &Path,
    files: impl IntoIterator<Item = &'a PathBuf>,
) -> anyhow::Result<()> {
    fs::create_dir_all(directory)?;
    for file in files {
        fs::copy(
            file,
            directory.join(file.file_name().context("no file name")?),
        )?;
    }
    Ok(())
}

/// Returns the highest N among the symbol versions `GLIBC_2.N` in `binary`.
fn newest_glibc(binary: &[u8]) -> u32 {
    let versions = binary.split(|byte| *byte == 0).filter_map(|name| {
        let version = str::from_utf8(name.strip_prefix(b"GLIBC_2.")?).ok()?;
        version.split('.').next()?.parse().ok()
    });
    versions.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_glibc_are_compared_as_numbers() {
        assert_eq!(
            newest_glibc(b"\0GLIBC_2.3.4\0GLIBC_2.34\0GLIBC_2.9\0GCC_3.0\0"),
            34
        );
    }
}
