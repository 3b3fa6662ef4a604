//! The checkouts of releases, and [`Builds`]: `kv` of the previous release and of this build.
//!
//! A release is checked out below `target`, where its build is also kept.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};

use super::build::{build, build_apart};
use crate::skipped::Skipped;
use crate::ui::headline;
use crate::workspace::root;

/// The commit of the previous release, 0.1.6. Its manual and its nodes must work with this build.
pub const PREVIOUS_RELEASE: &str = "485d4729";
/// The release with format 1. `xtask/migrate/core-f3c2f78/Cargo.toml` has the path of its checkout.
pub const FORMAT_1_RELEASE: &str = "f3c2f78e7e0effaedb2336a9ece22b7c42fc5eca";

/// The two builds of `kv`.
#[derive(Clone, Debug)]
pub struct Builds {
    /// The binary of the previous release.
    pub old: PathBuf,
    /// The binary of this build.
    pub new: PathBuf,
}

impl Builds {
    /// Builds both, with the output of cargo on the terminal. The first build of the release takes
    /// some minutes, because it compiles all dependencies.
    pub fn of_kv() -> anyhow::Result<Self> {
        let checkout = check_out(&root()?, PREVIOUS_RELEASE)?;
        headline("build");
        let new = build(&root()?, "kv", &[])?;
        headline(&format!("build in {}", checkout.display()));
        let options = ["--package=clusterkit-examples", &target_option(&checkout)];
        let old = build_apart(&checkout, "kv", &options)?;
        Ok(Self { old, new })
    }
}

/// Builds `kv` of the commit `release`, in release mode.
pub fn build_released_kv(release: &str) -> anyhow::Result<PathBuf> {
    let checkout = check_out(&root()?, release)?;
    headline(&format!("build in {}", checkout.display()));
    build(&checkout, "kv", &["--release", &target_option(&checkout)])
}

/// Returns the option that keeps the build in `checkout`, whatever target directory is configured.
fn target_option(checkout: &Path) -> String {
    format!("--target-dir={}", checkout.join("target").display())
}

/// Returns [`Skipped`] unless `repository` has `commit`.
pub fn check_history(repository: &Path, commit: &str) -> anyhow::Result<()> {
    let mut find = git(repository);
    find.args(["cat-file", "-e", &format!("{commit}^{{commit}}")]);
    let found = find.stderr(Stdio::null()).status();
    if !found.context("cannot run git")?.success() {
        bail!(Skipped(format!(
            "this clone lacks the commit {commit} of a release: a shallow clone has only the \
             newest commits, and `git fetch --unshallow` gets the others"
        )));
    }
    Ok(())
}

/// Writes the files of `commit` to a directory below `target`, and returns it. Writes only files
/// that are missing or changed there.
pub fn check_out(repository: &Path, commit: &str) -> anyhow::Result<PathBuf> {
    check_history(repository, commit)?;
    let home = repository.join("target/upgrade");
    let checkout = home.join(commit);
    std::fs::create_dir_all(&checkout)
        .with_context(|| format!("cannot create {}", checkout.display()))?;
    // Because it uses a git index of its own, the checkout is not registered anywhere in the
    // repository.
    let status = git(repository)
        .env("GIT_INDEX_FILE", home.join(format!("{commit}.index")))
        .arg("--work-tree")
        .arg(&checkout)
        .args(["checkout", "--quiet", commit, "--", "."])
        .status()
        .context("cannot run git")?;
    ensure!(
        status.success(),
        "`git checkout {commit}` exited with {status}"
    );
    Ok(checkout)
}

fn git(repository: &Path) -> Command {
    let mut git = Command::new("git");
    git.current_dir(repository);
    git
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(git: &mut Command) {
        let ended = git.stdout(Stdio::null()).status().unwrap();
        assert!(ended.success(), "{git:?}");
    }

    #[test]
    fn a_shallow_clone_is_told_how_to_get_the_commit() {
        let directory = tempfile::tempdir().unwrap();
        let full = directory.path().join("full");
        std::fs::create_dir(&full).unwrap();
        run(git(&full).args(["init", "--quiet"]));
        for number in ["1", "2"] {
            std::fs::write(full.join("file"), number).unwrap();
            run(git(&full).args(["add", "file"]));
            let author = ["-c", "user.name=test", "-c", "user.email=test@localhost"];
            run(git(&full)
                .args(author)
                .args(["commit", "--quiet", "-m", number]));
        }
        let first = git(&full).args(["rev-parse", "HEAD~1"]).output().unwrap();
        let first = String::from_utf8(first.stdout).unwrap().trim().to_owned();

        let checkout = check_out(&full, &first).unwrap();
        assert_eq!(std::fs::read_to_string(checkout.join("file")).unwrap(), "1");
        assert_eq!(std::fs::read_to_string(full.join("file")).unwrap(), "2");

        let url = format!("file://{}", full.display());
        run(git(directory.path()).args(["clone", "--quiet", "--depth=1", &url, "shallow"]));
        let refused = check_out(&directory.path().join("shallow"), &first);
        let error = refused
            .unwrap_err()
            .downcast::<Skipped>()
            .unwrap()
            .to_string();
        assert!(error.contains("`git fetch --unshallow`"), "{error}");
    }
}
